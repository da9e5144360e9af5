"""Decides which of torchrun's agents are in which round (`torchrun --rdzv-backend=ray`). Pure.

It works like a run's coordinator, but is not a part of it. It only processes events, each with its time, and never
reads a clock or waits.

Every `Report` (see `messages.py`) holds an agent's complete state, and is repeated. So reports may be late, duplicated
or lost, and after a restart of the actor they restore the current round.

A round is live until a member asks for the next one, a member is lost, or there is room for a waiting agent. Then its
members are asked to re-form, and the next round forms.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from raylaunch.rendezvous.messages import (
    Answer,
    Closing,
    GroupPlace,
    Refusal,
    RendezvousSettings,
    Report,
    ReportReceived,
    RoundsDecision,
    RoundsTick,
)

#: Seconds to wait for the last round's members to rejoin, once the minimum has joined. torch 2.13 gives
#: workers 30 s after SIGTERM, and waits 30 s more for those that SIGKILL doesn't end at once.
REJOIN_TIMEOUT = 60.0
#: After a restart of the actor, wait this many keep-alive intervals for the agents to report again.
RESTORE_INTERVALS = 3


@dataclass(slots=True, eq=False)
class _Agent:
    report: Report
    order: int  # the order of arrival
    last_report_at: float
    since: float  # when its latest join request arrived
    served: int = 0  # the last join request that got a place
    timeout_reason: str = ""  # why its join request has timed out

    @property
    def is_waiting(self) -> bool:
        join_request = self.report.join_request
        return join_request is not None and join_request.number > self.served and not self.timeout_reason


@dataclass(slots=True, eq=False)
class AgentRendezvous:
    """The rounds of one job (`--rdzv-id`). `handle` processes events; `answer` returns the answer for one agent."""

    job: str
    now: float = float("-inf")
    settings: RendezvousSettings | None = None  # from the first agent
    closed: Closing | None = None
    #: The number of the newest round, its size, and the places of its members, without those that are lost.
    round: int = 0
    size: int = 0
    places: dict[str, GroupPlace] = field(default_factory=dict)
    #: Why the newest round has ended; empty while it is live.
    end_reason: str = "no round has formed yet"
    formed: bool = False
    _store: tuple[str, int] = ("", 0)  # address of the newest round's store
    _agents: dict[str, _Agent] = field(default_factory=dict)
    _arrivals: int = 0
    _gathering_since: float = float("-inf")
    _minimum_since: float | None = None
    _restored_at: float = float("-inf")  # when the live round was restored after a restart
    _reasons: list[str] = field(default_factory=list)
    _wake: float = float("inf")

    @property
    def abandoned(self) -> bool:
        """Whether there have been agents, and all of them have left."""
        return self.settings is not None and not self._agents

    def handle(self, event: ReportReceived | RoundsTick) -> RoundsDecision:
        """Process one event."""
        self._advance_clock(event.at)
        self._reasons = []
        if isinstance(event, ReportReceived) and not self._record_report(event.report):
            return RoundsDecision(changed=False, reason="", wake_at=self._wake)
        assert self.settings is not None, "the first event is a report"
        self._wake = self.now + self.settings.keep_alive_timeout / 4
        if isinstance(event, RoundsTick):
            for agent in [
                a for a in self._agents.values() if self.now - a.last_report_at >= self.settings.keep_alive_timeout
            ]:
                self._remove(agent, f"no report for {self.settings.keep_alive_timeout:g} s")
        self._decide()
        return RoundsDecision(changed=True, reason="; ".join(self._reasons), wake_at=self._wake)

    def answer(self, report: Report) -> Answer:
        """Return the current answer to an agent's report."""
        number, closed = report.number, self.closed is not None
        if self.settings not in (None, report.settings):
            return Answer(
                number, closed=closed, refusal=Refusal.SETTINGS_DIFFER, reason=self._settings_mismatch(report.settings)
            )
        agent = self._agents.get(report.agent)
        if agent is None:
            return Answer(number, closed=closed)
        if report.place is not None:
            return self._answer_member(report, report.place)
        if agent.timeout_reason:
            return Answer(number, closed=closed, refusal=Refusal.TIMEOUT, reason=agent.timeout_reason)
        if agent.is_waiting and self.closed is not None:
            return Answer(number, closed=True, refusal=Refusal.CLOSED, reason=self.closed.reason)
        place = None if agent.is_waiting or self.end_reason else self.places.get(report.agent)
        return Answer(number, place=place, closed=closed)

    def _answer_member(self, report: Report, place: GroupPlace) -> Answer:
        number = report.number
        if self.closed is not None and (self.end_reason or not self.formed):
            return Answer(number, reform=True, closed=True, refusal=Refusal.CLOSED, reason=self.closed.reason)
        if self.closed is not None:  # the last round may finish
            return Answer(number, formed=True, reform=self.closed.at_once, closed=True, reason=self.closed.reason)
        if self.end_reason or self.places.get(report.agent) != place:
            return Answer(number, reform=True, reason=self.end_reason or "another round has formed")
        return Answer(number, formed=self.formed)

    # -- reports -----------------------------------------------------------------------------------------------------

    def _advance_clock(self, at: float) -> None:
        """Advance the time. A long pause of this process doesn't count towards the agents' timeouts."""
        assert at >= self.now, f"time runs backwards: {at} after {self.now}"
        if self.settings is not None and at - self.now > self.settings.keep_alive_timeout / 2:
            for agent in self._agents.values():
                agent.last_report_at += at - self.now
        self.now = at

    def _record_report(self, report: Report) -> bool:
        """Store a report. Returns whether it is new."""
        if self.settings is None and not report.leaving:
            self.settings = report.settings
        if report.settings != self.settings:
            return False
        agent = self._agents.get(report.agent)
        if agent is None:
            if report.leaving:
                return False
            self._arrivals += 1
            agent = self._agents[report.agent] = _Agent(report, self._arrivals, self.now, self.now)
        else:
            agent.last_report_at = self.now
            if report.number <= agent.report.number:
                return False
            if report.join_request is not None and report.join_request != agent.report.join_request:
                agent.since = self.now
            agent.report = report
        if report.closing is not None and self.closed is None:
            self.closed = Closing(f"{report.name} {report.closing.reason}", report.closing.at_once)
            self._reasons.append(f"closed: {self.closed.reason}")
        if report.leaving:
            self._remove(agent, report.leaving)
        elif report.place is not None:
            self._record_place(report.agent, report.place)
        elif report.join_request is not None and report.join_request.after > self.round:
            self._restore_round(report.join_request.after, f"{report.name} restarts its workers")
        return True

    def _restore_round(self, number: int, end_reason: str) -> None:
        """Restore a round after a restart of the actor. Its members are added as they report."""
        self.round, self.size, self.places, self.end_reason = number, 0, {}, end_reason
        self._restored_at = self._gathering_since = self.now
        self._reasons.append(f"round {number} was restored from an agent's report")
        self._withdraw_places()

    def _record_place(self, agent: str, place: GroupPlace) -> None:
        """Store the place that an agent has taken."""
        if place.round > self.round:
            self._restore_round(place.round, "")
        if place.round == self.round and self.size == 0:
            self.size, self._store = place.size, (place.host, place.port)
        same = (place.round, place.size, place.host, place.port) == (self.round, self.size, *self._store)
        if same and agent not in self.places and all(place.rank != other.rank for other in self.places.values()):
            self.places[agent] = place

    def _remove(self, agent: _Agent, reason: str) -> None:
        """Remove an agent."""
        name = agent.report.agent
        del self._agents[name]
        self._reasons.append(f"{agent.report.name} has left: {reason}")
        if self.places.pop(name, None) is not None and not self.end_reason and self.closed is None:
            self._end_round(f"{agent.report.name} has left: {reason}")

    # -- decisions ---------------------------------------------------------------------------------------------------

    def _decide(self) -> None:
        assert self.settings is not None
        if self.closed is not None:
            return
        if not self.end_reason:
            self._check_round(self.settings)
        if self.end_reason:
            self._gather(self.settings)
        members = [self._agents[name].report.place == place for name, place in self.places.items()]
        self.formed = not self.end_reason and len(members) == self.size and all(members)

    def _check_round(self, settings: RendezvousSettings) -> None:
        """End the live round if another one must form."""
        waiting = self._waiting()
        again = [agent for agent in waiting if agent.report.agent in self.places]
        if again:
            self._end_round(f"{again[0].report.name} restarts its workers")
        elif waiting and self.size < settings.max_agents:
            self._end_round(f"{waiting[0].report.name} has joined")
        elif len(self.places) < self.size:  # restored after a restart: the other members may still report
            if self.now - self._restored_at >= settings.keep_alive_timeout:
                self._end_round(f"{self.size - len(self.places)} of its {self.size} nodes have not reported")
            else:
                self._wake_at(self._restored_at + settings.keep_alive_timeout)

    def _end_round(self, reason: str) -> None:
        self.end_reason = reason
        self._gathering_since, self._minimum_since = self.now, None
        self._reasons.append(f"round {self.round} has ended: {reason}")
        self._withdraw_places()

    def _withdraw_places(self) -> None:
        """Withdraw the places that have not been taken yet: their agents wait again."""
        for agent in self._agents.values():
            if agent.report.join_request is not None:
                agent.served = min(agent.served, agent.report.join_request.number - 1)

    def _gather(self, settings: RendezvousSettings) -> None:
        """Form the next round, or wait for more agents."""
        waiting = self._waiting()
        if len(waiting) < settings.min_agents:
            self._minimum_since = None
            missing = self._missing_agents()
            for agent in waiting:
                if self._deadline(agent) <= self.now:
                    agent.timeout_reason = missing
                    self._reasons.append(f"{agent.report.name} has reached its join_timeout: {missing}")
                else:
                    self._wake_at(self._deadline(agent))
            return
        if self._minimum_since is None:
            self._minimum_since = self.now
        until = self.now
        if len(waiting) < settings.max_agents:
            if self.round == 0:  # it is unknown how many agents will come
                until = self._minimum_since + settings.last_call
            elif self._not_rejoined():  # members that are still stopping their workers
                until = self._gathering_since + max(REJOIN_TIMEOUT, settings.last_call)
            until = max(until, self._restored_at + RESTORE_INTERVALS * settings.keep_alive)
            until = min([until, *map(self._deadline, waiting)])
        if self.now < until:
            self._wake_at(until)
        else:
            self._form(waiting[: settings.max_agents])

    def _form(self, chosen: list[_Agent]) -> None:
        first = chosen[0].report.join_request
        assert first is not None
        self.round, self.size, self.end_reason, self.places = self.round + 1, len(chosen), "", {}
        self._store, self._minimum_since = (first.host, first.port), None
        for rank, agent in enumerate(chosen):
            assert agent.report.join_request is not None
            agent.served = agent.report.join_request.number
            self.places[agent.report.agent] = GroupPlace(self.round, rank, self.size, first.host, first.port)
        self._reasons.append(f"round {self.round}: {', '.join(agent.report.name for agent in chosen)}")

    def _waiting(self) -> list[_Agent]:
        """Return the agents that wait for the next round: the last round's members by rank, then others by arrival."""

        def position(agent: _Agent) -> tuple[int, int]:
            place = self.places.get(agent.report.agent)
            return (self.size if place is None else place.rank, agent.order)

        return sorted((agent for agent in self._agents.values() if agent.is_waiting), key=position)

    def _not_rejoined(self) -> list[_Agent]:
        """Return the members of the last round that have not rejoined yet, but still may."""
        members = [self._agents[name] for name in self.places]
        return [agent for agent in members if not agent.is_waiting and not agent.timeout_reason]

    def _deadline(self, agent: _Agent) -> float:
        """Return when an agent's join request times out. Spares of a full round wait without a limit."""
        assert agent.report.join_request is not None
        return max(agent.since, self._gathering_since) + agent.report.join_request.timeout

    def _wake_at(self, at: float) -> None:
        self._wake = min(self._wake, at)

    # -- messages ----------------------------------------------------------------------------------------------------

    def _missing_agents(self) -> str:
        """Return which agents are missing for the next round."""
        assert self.settings is not None
        waiting = self._waiting()
        names = ", ".join(agent.report.name for agent in waiting[:8])
        absent = [agent.report.name for agent in self._not_rejoined()]
        text = f"{len(waiting)} of at least {self.settings.min_agents} nodes have joined: {names}"
        return f"{text}; not back from round {self.round}: {', '.join(absent[:8])}" if absent else text

    def _settings_mismatch(self, other: RendezvousSettings) -> str:
        assert self.settings is not None
        names = ("min_agents", "max_agents", "last_call", "keep_alive", "keep_alive_timeout")
        ours, theirs = self.settings, other
        differ = [
            f"{name}={getattr(theirs, name):g} instead of {getattr(ours, name):g}"
            for name in names
            if getattr(theirs, name) != getattr(ours, name)
        ]
        return f"this node's settings differ from those of the other nodes: {'; '.join(differ)}"
