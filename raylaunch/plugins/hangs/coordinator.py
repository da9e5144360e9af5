"""Decides whether a generation hangs, which rank is the cause, and whether to end the generation (ADR 25).

The node agents report idle ranks periodically (`agent.py`). An idle rank may be waiting for an active rank, so a
generation hangs only if all ranks that haven't returned are idle.

With `timeouts.hang="auto"` that is only a suspicion: a rank in a client's back-off looks like one that sleeps forever.
The hang is reported. The generation is ended only if a restart is left, and

- there is proof: a rank is stopped, or ranks are in different operations at one sequence number of a group; or
- the timeout of the process groups has passed, and no generation was ended for that at the same step before.

With a number of seconds, the user has asked to end every generation that hangs for that long.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from raylaunch.core.coordinator import failures
from raylaunch.core.coordinator.cluster_state import Worker, WorkerState
from raylaunch.core.coordinator.hooks import CoordinatorHooks
from raylaunch.core.coordinator.root_cause import format_ranks
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol.commands import Level
from raylaunch.errors import Ending, EndKind
from raylaunch.plugins.hangs.commands import KeepStacks
from raylaunch.plugins.hangs.events import RankAbsent, RankActive, RankIdle

#: A message names at most this many places. `stacks.txt` has all.
MAX_PLACES = 6


def hooks() -> CoordinatorHooks[CoordinatorState]:
    """Return this plugin's hooks for the coordinator."""
    return CoordinatorHooks(
        handlers={RankIdle: rank_idle, RankActive: rank_active, RankAbsent: rank_absent},
        rank_returned=rank_returned,
        new_highest_step=new_highest_step,
    )


@dataclass(slots=True, eq=False)
class Idleness:
    """The idle ranks of the live generation."""

    #: The newest report of each idle rank, by worker id.
    reports: dict[int, RankIdle] = field(default_factory=dict)
    #: Where the ranks are, while a hang is reported; otherwise "".
    hang: str = ""


@dataclass(slots=True, eq=False)
class HangHistory:
    """The steps at which generations were restarted without proof of a hang, since the last progress."""

    #: See `Hang.positions`.
    positions: set[str] = field(default_factory=set)
    _last_generation: int = 0

    def add(self, positions: set[str], generation: int) -> None:
        """Record that a generation is restarted because it hangs at this position."""
        self.positions |= positions
        self._last_generation = generation

    def record_progress(self, generation: int) -> None:
        """Clear the history if a generation after the last hang has reached a new highest step."""
        if generation > self._last_generation:
            self.positions.clear()


def rank_returned(state: CoordinatorState) -> None:
    """Discard the idle reports, because the ranks may have been waiting for the rank that has returned."""
    idleness = state.generation.plugins.get(Idleness)
    idleness.reports.clear()
    idleness.hang = ""


def new_highest_step(state: CoordinatorState, generation: int) -> None:
    """Forget the earlier hangs if the run has got past them."""
    state.run.plugins.get(HangHistory).record_progress(generation)


def rank_idle(state: CoordinatorState, event: RankIdle) -> None:
    """Record an idle rank, and report or end the generation if it hangs."""
    worker = state.cluster.workers.get(event.worker)
    if worker is None or worker.state is not WorkerState.RUNNING or event.generation != state.generation.number:
        return state.output.ignore("it has already ended")
    idle = state.generation.plugins.get(Idleness).reports
    idle[event.worker] = event
    if state.phase is not Phase.RUNNING or state.generation.exiting:
        return None
    running = [member for member in state.members() if member.state is WorkerState.RUNNING]
    if all(member.id in idle for member in running):
        _judge(state, Hang({member: idle[member.id] for member in running}))
    return None


def rank_active(state: CoordinatorState, event: RankActive) -> None:
    """Record that a rank is no longer idle."""
    idleness = state.generation.plugins.get(Idleness)
    if event.generation != state.generation.number or event.worker not in idleness.reports:
        return state.output.ignore("it has already ended, or the event is repeated")
    if idleness.hang:
        state.log("the ranks are active again: the run doesn't hang")
    del idleness.reports[event.worker]
    idleness.hang = ""
    return None


def rank_absent(state: CoordinatorState, event: RankAbsent) -> None:
    """Record a rank that was in no collective when its peers failed. If they timed out, it is the cause."""
    incident = next((one for one in state.run.incidents.open if event.worker in one.members), None)
    if incident is None or incident.generation != event.generation:
        return state.output.ignore("the cause is settled")
    if event.worker in incident.failures:  # a function's process looks absent once it has reported its error
        return state.output.ignore("the rank has already failed")
    message = f"in {event.place}, until torch's timeout ended the ranks that waited for it"
    incident.record_absent(event.worker, Ending(EndKind.HUNG, message=message, traceback=event.stack, pid=event.pid))
    return state.output.skip_transitions()


class Hang:
    """The reports of a generation whose running ranks are all idle."""

    def __init__(self, reports: dict[Worker, RankIdle]) -> None:
        self._reports = reports
        self.seconds = min(report.seconds for report in reports.values())
        #: Whether any rank is known to train. Servers are idle between requests.
        self.trains = any(report.trains or report.stopped for report in reports.values())
        self.timeout = max((report.timeout for report in reports.values() if report.timeout), default=None)
        #: Why the ranks can never continue, or "".
        self.proof, self.suspects = self._prove()
        places: dict[tuple[str, bool], list[Worker]] = defaultdict(list)
        for worker, report in reports.items():
            places[report.place, report.waits].append(worker)
        # Ranks that aren't in a collective hold up the others.
        self.suspects = self.suspects or [one for one, report in reports.items() if not report.waits] or list(reports)
        suspects = set(self.suspects)
        # The place with the fewest suspects is named as the cause.
        self._places = sorted(places.values(), key=lambda workers: (suspects.isdisjoint(workers), len(workers)))
        self.cause = next(worker for worker in self._places[0] if worker in suspects)
        #: What identifies the step. A program that reports none counts from 0 again after it has resumed.
        step, since = max((report.step, report.since) for report in reports.values())
        self.positions = {f"{step}+{since}"} | ({reports[self.cause].place} if step < 0 else set())

    def _prove(self) -> tuple[str, list[Worker]]:
        if stopped := [worker for worker, report in self._reports.items() if report.stopped]:
            return "a stopped rank doesn't continue by itself", stopped
        calls: dict[tuple[str, int], dict[str, list[Worker]]] = defaultdict(lambda: defaultdict(list))
        for worker, report in self._reports.items():
            for collective in report.collectives:
                if collective.sequence is not None:
                    calls[collective.group, collective.sequence][collective.operation].append(worker)
        for (_, sequence), operations in calls.items():
            if len(operations) > 1:
                fewest = min(map(len, operations.values()))
                called = " and ".join(f"{name} on {_ranks(workers)}" for name, workers in operations.items())
                suspects = [worker for workers in operations.values() if len(workers) == fewest for worker in workers]
                tie = ", and either may be wrong" if len(suspects) > fewest else ""
                return f"collective {sequence} of their group is {called}{tie}", suspects
        return "", []

    def describe(self) -> str:
        """Return where the ranks are, the cause first."""
        where = []
        for workers in self._places[:MAX_PLACES]:
            report = self._reports[workers[0]]
            where.append(f"{_ranks(workers)} {'waiting in' if report.waits else 'in'} {report.place}")
        where += ["..."] if len(self._places) > MAX_PLACES else []
        return f"nothing has moved for {self.seconds:.0f} s: {'; '.join(filter(None, [*where, self.proof]))}"

    def ending(self, worker: Worker) -> Ending:
        """Return the ending of one of the suspects."""
        return Ending(EndKind.HUNG, message=self.describe(), traceback=self.stacks(), pid=self._reports[worker].pid)

    def stacks(self) -> str:
        """Return the stack of one rank for each place."""
        reports = [(workers, self._reports[workers[0]]) for workers in self._places]
        return "\n\n".join(f"{_ranks(workers)}:\n{report.stack or report.place}" for workers, report in reports)


def _judge(state: CoordinatorState, hang: Hang) -> None:
    automatic = state.spec.timeouts.hang == "auto"
    if automatic and not hang.trains:
        return
    if automatic and (why := _why_not_ended(state, hang)):
        idleness = state.generation.plugins.get(Idleness)
        if not idleness.hang:
            state.log(f"the run may hang: {hang.describe()}. {why}", Level.WARNING)
            state.output.add(KeepStacks(generation=state.generation.number, text=hang.stacks()))
        idleness.hang = hang.describe()
        return
    if not hang.proof:
        state.run.plugins.get(HangHistory).add(hang.positions, state.generation.number)
    state.output.add(KeepStacks(generation=state.generation.number, text=hang.stacks()))
    failures.fail(state, hang.cause, hang.ending(hang.cause), ago=hang.seconds)
    # No node is blamed for an incident with primary failures on several nodes.
    if elsewhere := next((worker for worker in hang.suspects if worker.node != hang.cause.node), None):
        failures.record_late_failure(state, elsewhere.id, hang.ending(elsewhere))


def _why_not_ended(state: CoordinatorState, hang: Hang) -> str:
    """Return why a hung generation is only reported, or "" if it is to be ended."""
    if state.run.restarts.refusal(promoted_at=state.generation.promoted_at) is not None:
        return "It isn't ended, because no restart is left"
    if hang.proof:
        return ""
    if hang.positions & state.run.plugins.get(HangHistory).positions:
        return "It isn't ended, because the last restart at this step didn't help"
    advice = "To end hangs sooner, set Timeouts(hang=SECONDS) or --hang-timeout"
    if hang.timeout is None:
        return f"It isn't ended, because no timeout of a process group is known. {advice}"
    if hang.seconds < hang.timeout:
        return f"It may only be waiting, so it is restarted after its process group's {hang.timeout:g} s. {advice}"
    return ""


def _ranks(workers: list[Worker]) -> str:
    return format_ranks([worker.rank for worker in workers if worker.rank is not None])
