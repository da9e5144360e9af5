"""Decides whether a generation hangs, which rank is the cause, and whether to kill the ranks (ADR 25).

This module runs in the coordinator, and handles the events that the agents emit about idle ranks (`agent.py`). An idle
rank may be waiting for an active rank, so a generation hangs only if all ranks that are still running are idle.
Ranks that wait because of an outage don't hang, because an outage has a limit of its own.

If `timeouts.hang` is a number of seconds, the user has asked to treat every hang of that length as a failure.

With `timeouts.hang="auto"`, a hang is only a suspicion, because a rank that backs off before retrying a request looks
like a rank that sleeps forever. The coordinator therefore logs a warning. It kills the ranks only if the run is still
allowed to restart, and one of these conditions holds:

- There is proof that the ranks cannot continue. Either a signal has stopped a rank, or the ranks of a process group
  have called mismatched collectives, such as `all_reduce` on one rank and `broadcast` on another.
- The process group's timeout has expired, and the run has not already been restarted for a hang at the same step.
  If one restart didn't help, the program is probably waiting on purpose, and further restarts wouldn't help either.

The agents' first events arrive before the hang timeout, which is long during the first steps. Until that timeout, only
mismatched collectives end the generation, and each line of code causes at most one warning.

A stop doesn't wait for the save of ranks whose hang has been reported. But a mere suspicion doesn't end the wait once
a rank has begun to save, because ranks that write to slow storage are idle too.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace

from raylaunch._internal.core.coordinator.cluster_state import Worker, WorkerState
from raylaunch._internal.core.coordinator.decisions import failures, outages
from raylaunch._internal.core.coordinator.hooks import CoordinatorHooks
from raylaunch._internal.core.coordinator.root_cause import format_ranks
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import Level
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.plugins.hangs.commands import KeepStacks
from raylaunch._internal.plugins.hangs.events import RankAbsent, RankActive, RankIdle

#: The maximum number of places in a message about a hang. The file `stacks.txt` lists all places.
MAX_PLACES = 6


def hooks() -> CoordinatorHooks[CoordinatorState]:
    return CoordinatorHooks(
        handlers={RankIdle: rank_idle, RankActive: rank_active, RankAbsent: rank_absent},
        rank_returned=rank_returned,
        new_highest_step=new_highest_step,
    )


@dataclass(slots=True, eq=False)
class Idleness:
    """The idle ranks of the live generation."""

    #: The latest `RankIdle` event of each idle rank, by worker id.
    idle_events: dict[int, RankIdle] = field(default_factory=dict)
    #: The description of the hang that the user has been warned about. It is empty if there is no such hang.
    hang: str = ""
    #: The places of the ranks that were blamed in warnings.
    warned_places: set[str] = field(default_factory=set)


@dataclass(slots=True, eq=False)
class HangHistory:
    """Remembers where the run was restarted for an unproven hang, so that it isn't restarted there again."""

    #: The `Hang.positions` of all such hangs since the run last made progress.
    positions: set[str] = field(default_factory=set)
    _last_generation: int = 0

    def add(self, positions: set[str], generation: int) -> None:
        """Record that a generation is being restarted because of a hang at these positions."""
        self.positions |= positions
        self._last_generation = generation

    def record_progress(self, generation: int) -> None:
        """Clear the history if the generation that made progress started after the last hang."""
        if generation > self._last_generation:
            self.positions.clear()


def rank_returned(state: CoordinatorState) -> None:
    """Forget which ranks are idle, because they may have been waiting for the rank that has just returned."""
    idleness = state.generation.plugins.get(Idleness)
    idleness.idle_events.clear()
    state.generation.is_hung = False
    idleness.hang = ""


def new_highest_step(state: CoordinatorState, generation: int) -> None:
    """Forget earlier hangs once the run has advanced past them."""
    state.run.plugins.get(HangHistory).record_progress(generation)


def rank_idle(state: CoordinatorState, event: RankIdle) -> None:
    """Record an idle rank. If all running ranks are now idle, handle the hang."""
    worker = state.cluster.workers.get(event.worker)
    is_running = worker is not None and worker.state is WorkerState.RUNNING
    if not is_running or event.generation != state.generation.number:
        state.output.ignore("the rank is no longer running")
        return
    idle_events = state.generation.plugins.get(Idleness).idle_events
    idle_events[event.worker] = event

    if state.phase not in (Phase.RUNNING, Phase.STOPPING):
        return
    running_members = [member for member in state.members() if member.state is WorkerState.RUNNING]
    if all(member.id in idle_events for member in running_members):
        hang = Hang({member: idle_events[member.id] for member in running_members})
        _handle_hang(state, hang)


def rank_active(state: CoordinatorState, event: RankActive) -> None:
    idleness = state.generation.plugins.get(Idleness)
    if event.generation != state.generation.number or event.worker not in idleness.idle_events:
        state.output.ignore("the rank isn't recorded as idle")
        return
    if idleness.hang:
        state.log("ranks are active again: the run is not hanging")
    del idleness.idle_events[event.worker]
    state.generation.is_hung = False
    idleness.hang = ""


def rank_absent(state: CoordinatorState, event: RankAbsent) -> None:
    """Record a rank that was outside any collective when its peers failed.

    If the peers turn out to have failed with a timeout, this rank becomes the root cause of the incident.
    """
    incident = next((incident for incident in state.run.incidents.open if event.worker in incident.members), None)
    if incident is None or incident.generation != event.generation:
        state.output.ignore("the root cause is already settled")
        return
    # After a training function has raised an exception, its process stays alive outside any collective. Such a rank
    # looks absent, but it isn't hanging.
    if event.worker in incident.failures:
        state.output.ignore("the rank has already failed")
        return

    message = f"in {event.place}, until the ranks that waited for it reached torch's timeout"
    incident.record_absent(event.worker, Ending(EndKind.HUNG, message=message, traceback=event.stack, pid=event.pid))
    state.output.skip_transitions()


@dataclass(frozen=True)
class HangProof:
    """Evidence that the ranks can never continue, and the ranks that may be at fault."""

    explanation: str
    suspects: list[Worker]


class Hang:
    """The analysis of a generation whose running ranks are all idle."""

    def __init__(self, idle_events: dict[Worker, RankIdle]) -> None:
        self._idle_events = idle_events
        #: The time for which all ranks have been idle.
        self.seconds = min(event.seconds for event in idle_events.values())
        #: Whether the program may be a server, for which it is normal to be idle between requests.
        self.may_be_server = not any(event.trains or event.stopped for event in idle_events.values())
        #: The longest timeout of any process group in seconds, or None if no timeout is known.
        self.timeout = max((event.timeout for event in idle_events.values() if event.timeout), default=None)
        #: The longest hang timeout of any rank, in seconds.
        self.hang_timeout = max(event.hang_timeout for event in idle_events.values())
        self.is_early = any(event.seconds < event.hang_timeout for event in idle_events.values())
        self.is_saving = any(event.is_saving for event in idle_events.values())
        self.proof = self._find_stopped_ranks() or self._find_mismatched_collectives()
        self.suspects = self._find_suspects()

        suspects = set(self.suspects)
        self._place_groups = self._group_by_place(suspects)
        #: The suspect that is reported as the root cause.
        self.main_suspect = next(worker for worker in self._place_groups[0] if worker in suspects)
        self.place = idle_events[self.main_suspect].place

    def _find_stopped_ranks(self) -> HangProof | None:
        """Return a proof if a signal such as SIGSTOP has stopped any rank."""
        stopped_workers = [worker for worker, event in self._idle_events.items() if event.stopped]
        if not stopped_workers or self.is_early:
            return None
        return HangProof("a stopped rank doesn't continue by itself", stopped_workers)

    def _find_mismatched_collectives(self) -> HangProof | None:
        """Return a proof if ranks have called different operations at the same sequence number of a process group."""
        # For each process group and sequence number, collect the workers that have called each operation.
        calls: dict[tuple[str, int], dict[str, list[Worker]]] = defaultdict(lambda: defaultdict(list))
        for worker, event in self._idle_events.items():
            for collective in event.collectives:
                if collective.sequence is not None:
                    calls[collective.group, collective.sequence][collective.operation].append(worker)

        for (_, sequence), callers in calls.items():
            if len(callers) > 1:
                return _explain_mismatch(sequence, callers)
        return None

    def _find_suspects(self) -> list[Worker]:
        if self.proof is not None:
            return self.proof.suspects
        # The ranks inside a collective are waiting for the ranks that haven't reached it.
        late_workers = [worker for worker, event in self._idle_events.items() if not event.waits]
        return late_workers or list(self._idle_events)

    def _group_by_place(self, suspects: set[Worker]) -> list[list[Worker]]:
        """Group the workers that are at the same place, and put the likeliest cause first.

        The likeliest cause is the smallest group that contains a suspect.
        """
        groups: dict[tuple[str, bool], list[Worker]] = defaultdict(list)
        for worker, event in self._idle_events.items():
            groups[event.place, event.waits].append(worker)
        return sorted(groups.values(), key=lambda workers: (suspects.isdisjoint(workers), len(workers)))

    @property
    def positions(self) -> set[str]:
        """Strings that identify how far training had advanced. Two hangs that share a position count as the same.

        For example, the position "100+3" means three optimizer steps after the program reported step 100.
        """
        program_step, steps_since_update = max((event.step, event.since) for event in self._idle_events.values())
        positions = {f"{program_step}+{steps_since_update}"}
        if program_step < 0:
            # The program reports no step numbers, so the count restarts at 0 in every generation, and the same hang
            # may recur at a different count. Therefore two hangs on the same line of code also count as the same.
            positions.add(self.place)
        return positions

    def describe(self) -> str:
        """Return a line that tells the user where the ranks are, starting with the cause."""
        parts = []
        for workers in self._place_groups[:MAX_PLACES]:
            event = self._idle_events[workers[0]]
            relation = "waiting in" if event.waits else "in"
            parts.append(f"{_format_ranks(workers)} {relation} {event.place}")
        if len(self._place_groups) > MAX_PLACES:
            parts.append("...")
        if self.proof is not None:
            parts.append(self.proof.explanation)
        return f"all ranks idle for at least {self.seconds:.0f} s: {'; '.join(parts)}"

    def ending(self, worker: Worker) -> Ending:
        return Ending(EndKind.HUNG, message=self.describe(), traceback=self.stacks(), pid=self._idle_events[worker].pid)

    def stacks(self) -> str:
        """Return a text with one representative stack for each place."""
        sections = []
        for workers in self._place_groups:
            event = self._idle_events[workers[0]]
            sections.append(f"{_format_ranks(workers)}:\n{event.stack or event.place}")
        return "\n\n".join(sections)


def _explain_mismatch(sequence: int, callers: dict[str, list[Worker]]) -> HangProof:
    """Describe a mismatched collective, and blame the minority. `callers` maps each operation to its callers."""
    minority_size = min(len(workers) for workers in callers.values())
    suspects = []
    for workers in callers.values():
        if len(workers) == minority_size:
            suspects.extend(workers)

    operations = " and ".join(f"{name} on {_format_ranks(workers)}" for name, workers in callers.items())
    explanation = f"collective {sequence} of their process group is {operations}"
    is_tie = len(suspects) > minority_size
    if is_tie:
        explanation += ", and either may be wrong"
    return HangProof(f"{explanation}; all ranks must call the same collectives in the same order", suspects)


def _handle_hang(state: CoordinatorState, hang: Hang) -> None:
    """Ignore a hang, warn about it, or fail the generation, by the rules at the top of this module."""
    if outages.may_explain_wait(state, hang.seconds):
        return  # The agents repeat their events if the ranks stay idle.
    if state.phase is Phase.STOPPING or state.generation.exiting:
        _warn_once(state, hang, "The ranks may be unable to save")
        state.generation.is_hung = _prevents_save(state, hang)
        return
    if state.spec.timeouts.hang == "auto":
        if hang.may_be_server:
            return
        reason = _reason_to_keep_waiting(state, hang)
        if reason is not None:
            _warn_once(state, hang, reason)
            state.generation.is_hung = _prevents_save(state, hang)
            return
    _fail_generation(state, hang)


def _prevents_save(state: CoordinatorState, hang: Hang) -> bool:
    is_certain = hang.proof is not None or state.spec.timeouts.hang != "auto"
    is_reported = bool(state.generation.plugins.get(Idleness).hang)
    return is_certain or (is_reported and not hang.is_saving)


def _reason_to_keep_waiting(state: CoordinatorState, hang: Hang) -> str | None:
    """Return a sentence that explains why the ranks are left running, or None if they should be killed."""
    if state.run.restarts.refusal() is not None:
        return "The ranks keep running, because no restart is left"
    if hang.proof is not None:
        return None
    if hang.positions & state.run.plugins.get(HangHistory).positions:
        return "The ranks keep running, because the last restart at this step didn't help"

    advice = "To restart sooner, set Timeouts(hang=SECONDS) or --hang-timeout"
    if hang.timeout is None:
        return f"The ranks keep running, because the process group's timeout is unknown. {advice}"
    if hang.is_early and hang.timeout < hang.hang_timeout:
        return f"The ranks will be restarted after {hang.hang_timeout:.0f} s. {advice}"
    if hang.seconds < hang.timeout:
        return f"The ranks will be restarted after the process group's timeout of {hang.timeout:g} s. {advice}"
    return None


def _warn_once(state: CoordinatorState, hang: Hang, reason: str) -> None:
    """Log a warning and save the stacks if the hang is new. In any case, update its description for the status."""
    idleness = state.generation.plugins.get(Idleness)
    if not idleness.hang:
        if hang.is_early and hang.place in idleness.warned_places:
            return  # The ranks have continued from this place before.
        idleness.warned_places.add(hang.place)
        state.log(f"possible hang: {hang.describe()}. {reason}", Level.WARNING)
        _keep_stacks(state, hang)
    idleness.hang = hang.describe()


def _keep_stacks(state: CoordinatorState, hang: Hang) -> None:
    nodes = tuple(sorted({member.node for member in state.members()}))
    state.output.add(KeepStacks(generation=state.generation.number, text=hang.stacks(), nodes=nodes))


def _fail_generation(state: CoordinatorState, hang: Hang) -> None:
    """Save the stacks, and treat the hang as a failure of the rank that caused it."""
    if hang.proof is None:
        state.run.plugins.get(HangHistory).add(hang.positions, state.generation.number)
    _keep_stacks(state, hang)
    ending = hang.ending(hang.main_suspect)
    has_reached_group_timeout = hang.proof is None and state.spec.timeouts.hang == "auto"
    if has_reached_group_timeout:
        ending = replace(ending, message=f"{ending.message}; {state.spec.collective_advice}")
    failures.fail(state, hang.main_suspect, ending, ago=hang.seconds)

    # If the suspects are spread over several nodes, no single node should be blamed. To keep the core from blaming
    # the node of the main suspect, also record the failure of a suspect on another node.
    remote_suspect = next((worker for worker in hang.suspects if worker.node != hang.main_suspect.node), None)
    if remote_suspect is not None:
        failures.record_late_failure(state, remote_suspect.id, hang.ending(remote_suspect))


def _format_ranks(workers: list[Worker]) -> str:
    return format_ranks([worker.rank for worker in workers if worker.rank is not None])
