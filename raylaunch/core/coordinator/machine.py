"""The coordinator: a pure state machine with events as input and commands as output.

It controls one run or, for a launcher, several runs that follow one another on the same placement groups.

`TABLE` at the end of this file has a row for each phase, with the function that decides in this phase and the phases
that may follow. It has no column for events, because an event is a fact, and facts can occur in every phase. The only
exceptions are the two requests that begin a launcher or a run. `Coordinator.handle` processes an event in three steps:

1. If the event is impossible, raise `InternalError` and change nothing.
2. Call the event's function in `handlers.py` or in a plugin (`hooks.py`), which records the event in the state.
3. Unless the event was late, call the phase's function in `transitions.py`, which may change the phase. Repeat until
   the phase is stable.

The state machine must not use ray, torch, clocks, random numbers, environment variables, threads or async code. So
tests can simulate ten thousand failure schedules in a minute, and a user's run can be replayed from its journal.

To add a kind of failure, add an `EndKind` and its strength in `root_cause.py`. If it needs a new event, add the
event's handler to `HANDLERS`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import pairwise

from raylaunch.core.coordinator import handlers, recovery, transitions
from raylaunch.core.coordinator.hooks import Handler
from raylaunch.core.coordinator.state import CoordinatorState, Output, Phase
from raylaunch.core.protocol import events as e
from raylaunch.core.protocol.commands import Command, WakeAt
from raylaunch.errors import InternalError


@dataclass
class Decision:
    """The coordinator's output for one event."""

    commands: tuple[Command, ...]
    reason: str
    before: Phase
    after: Phase
    generation: int
    #: The event was invalid and has changed nothing. This is a bug in raylaunch.
    refused: bool = False

    def is_empty(self) -> bool:
        """Return whether the event had no effect: no commands, no reason, and the same phase."""
        return not self.commands and not self.reason and self.before is self.after


class Coordinator(CoordinatorState):
    """Controls a run, or the runs of a launcher. The module's docstring describes how."""

    #: The time of the last `WakeAt`.
    _timer = -math.inf

    def handle(self, event: e.Event) -> Decision:
        """Process one event. An invalid event raises `InternalError` and changes nothing."""
        handler = self._handler_of(event)
        self._check(event)
        before = self.phase
        self.now = event.at
        self.output = output = Output()
        if before is Phase.DONE:
            output.ignore("the run is over")
        else:
            handler(self, event)
        for _ in range(0 if output.skips_transitions else len(Phase)):  # one event leads to each phase at most once
            phase = self.phase
            TABLE[phase].decide(self)
            if self.phase is phase:
                break
        for phase, following in pairwise((before, *output.phases)):
            assert following in TABLE[phase].leads_to, f"phase {following.value!r} can't follow {phase.value!r}"
        if self.phase is not Phase.DONE and output.timer is not None and not self.now < self._timer <= output.timer:
            self._timer = output.timer
            output.add(WakeAt(at=output.timer))
        return Decision(tuple(output.commands), "; ".join(output.reasons), before, self.phase, self.generation.number)

    def refuse(self, error: InternalError) -> Decision:
        """Return the decision to journal for an event that `handle` has rejected. It has a reason and no commands."""
        reason = f"InternalError, please report it: {error}"
        return Decision((), reason, self.phase, self.phase, self.generation.number, refused=True)

    def _handler_of(self, event: e.Event) -> Handler[CoordinatorState]:
        event_type = type(event)
        if event_type in HANDLERS:
            return HANDLERS[event_type]
        for hooks in self.hooks:
            if event_type in hooks.handlers:
                return hooks.handlers[event_type]
        raise InternalError(f"{event_type.__name__} has no handler in the core or in the run's plugins")

    def _accepts(self, event: e.Event) -> bool:
        """Return whether the event can happen in the current phase."""
        if isinstance(event, e.HoldRequested):
            return self.phase is Phase.NEW
        if isinstance(event, e.RunRequested):
            return self.phase in (Phase.NEW, Phase.HELD)
        return self.phase is not Phase.NEW

    def _check(self, event: e.Event) -> None:
        if not self._accepts(event):
            raise InternalError(f"{type(event).__name__} can't happen in phase {self.phase.value!r}")
        if event.at < self.now:
            raise InternalError(f"time runs backwards: {event.at} after {self.now}")
        if isinstance(event, e.RunRequested) and self.phase is Phase.HELD:
            own = replace(event.spec, run_id=self.spec.run_id, max_restarts=self.spec.max_restarts)
            if own != self.spec:
                raise InternalError("a launcher's run must have the launcher's spec")
        worker, group = getattr(event, "worker", None), getattr(event, "group", None)
        if worker is not None and not 1 <= worker <= self.cluster.last_worker:
            raise InternalError(f"{type(event).__name__}: no worker {worker} was ever started")
        if group is not None and not 1 <= group <= self.cluster.last_group:
            raise InternalError(f"{type(event).__name__}: no group {group} was ever requested")
        if isinstance(event, e.BundlesPlaced):
            known = self.cluster.groups.get(event.group)
            if known is not None and len(event.nodes) != len(known.bundles):
                raise InternalError(f"group {event.group} has {len(known.bundles)} bundles, not {len(event.nodes)}")


@dataclass(frozen=True, slots=True)
class Row:
    """A phase's function in `transitions.py`, and the phases that may follow the phase."""

    decide: Callable[[CoordinatorState], None]
    leads_to: frozenset[Phase]


#: The handler of each of the core's events. In `Phase.DONE` none is called: every event is late.
HANDLERS: dict[type[e.Event], Handler[CoordinatorState]] = {
    e.HoldRequested: handlers.hold_requested,
    e.RunRequested: handlers.run_requested,
    e.BundlesPlaced: handlers.bundles_placed,
    e.BundlesLost: handlers.bundles_lost,
    e.WorkerStarted: handlers.worker_started,
    e.WorkerReady: handlers.worker_ready,
    e.WorkerAnswered: handlers.worker_answered,
    e.WorkerJoined: handlers.worker_joined,
    e.WorkerReturned: handlers.worker_returned,
    e.ResultCollected: handlers.result_collected,
    e.WorkerFailed: handlers.worker_failed,
    e.WorkerLost: handlers.worker_lost,
    e.DomainsFound: handlers.domains_found,
    e.NodeLost: handlers.node_lost,
    e.NodeUnreachable: handlers.node_unreachable,
    e.NodeDraining: handlers.node_draining,
    e.PreemptionAnnounced: handlers.preemption_announced,
    e.NoticeIgnored: handlers.notice_ignored,
    e.OthersWaiting: handlers.others_waiting,
    e.ClusterMeasured: handlers.cluster_measured,
    e.HeartbeatMissed: handlers.heartbeat_missed,
    e.FirstStep: handlers.first_step,
    e.EarlierRanksRemain: recovery.earlier_ranks_remain,
    e.StepReached: handlers.step_reached,
    e.StopRequested: handlers.stop_requested,
    e.ReleaseRequested: handlers.release_requested,
    e.Tick: handlers.tick,
}


_ENDS = frozenset({Phase.SETTLING, Phase.HELD, Phase.DONE})

TABLE: dict[Phase, Row] = {
    Phase.NEW: Row(transitions.nothing, frozenset({Phase.HELD, Phase.RENDEZVOUS})),
    Phase.HELD: Row(transitions.held, frozenset({Phase.RENDEZVOUS, Phase.PINGING, Phase.DONE})),
    Phase.RENDEZVOUS: Row(transitions.rendezvous, _ENDS | {Phase.FORMING}),
    Phase.PINGING: Row(transitions.pinging, _ENDS | {Phase.RENDEZVOUS}),
    Phase.FORMING: Row(
        transitions.forming,
        _ENDS | {Phase.RUNNING, Phase.PINGING, Phase.RENDEZVOUS, Phase.STOPPING},
    ),
    Phase.RUNNING: Row(transitions.running, _ENDS | {Phase.PINGING, Phase.RENDEZVOUS, Phase.STOPPING}),
    Phase.SETTLING: Row(transitions.settling, frozenset({Phase.HELD, Phase.DONE})),
    Phase.STOPPING: Row(transitions.stopping, frozenset({Phase.HELD, Phase.DONE})),
    Phase.DONE: Row(transitions.nothing, frozenset()),
}
