"""The history of a run, built from its journal.

The events are replayed with the coordinator, so the history shows its state and decisions at each moment. Times are in
seconds since the epoch.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Sequence
from dataclasses import dataclass, field

from raylaunch.core.coordinator import journal
from raylaunch.core.coordinator.generation import Shortage
from raylaunch.core.coordinator.machine import Coordinator, Decision
from raylaunch.core.coordinator.root_cause import Incident
from raylaunch.core.coordinator.state import Phase
from raylaunch.core.protocol import events as e
from raylaunch.core.protocol.commands import Finish, Promote
from raylaunch.core.protocol.costs import Costs, Recovery, Saved
from raylaunch.core.system import shared_folders
from raylaunch.errors import Failure, InternalError
from raylaunch.options import RunSpec
from raylaunch.plugins.reports.curves import Summary, decode_summary, summary_path

#: The largest number of points in the curve of steps.
CURVE_POINTS = 2000


class Stage(str, enum.Enum):
    """What a run is doing, as reports show it."""

    WAITING = "waiting for room"
    STARTING = "starting workers"
    FORMING = "forming the group"
    SETUP = "the program's set-up"
    TRAINING = "training"
    ENDING = "ending"


_STAGES = {
    Phase.RENDEZVOUS: Stage.STARTING,
    Phase.PINGING: Stage.STARTING,
    Phase.FORMING: Stage.FORMING,
    Phase.RUNNING: Stage.TRAINING,
    Phase.STOPPING: Stage.ENDING,
    Phase.SETTLING: Stage.ENDING,
}


@dataclass
class GenerationRecord:
    """One generation, from the beginning of its rendezvous."""

    number: int
    began: float
    ended: float
    #: When all of its ranks had joined; 0: never.
    formed: float = 0.0
    #: When its set-up was over; `formed` if the run's steps can't be seen, and 0 if it never formed.
    trains: float = 0.0
    #: The time in each stage, in seconds.
    spent: dict[Stage, float] = field(default_factory=lambda: dict.fromkeys(Stage, 0.0))
    world_size: int = 0
    #: The last step that it has reported; -1: none.
    step: int = -1
    #: The planned change that ended it; "": it ended with a failure or with the run.
    planned: str = ""


@dataclass
class FailureRecord:
    """Failures that belong together, and what they cost."""

    at: float
    #: The generation that they ended; 0: none had been formed.
    generation: int
    cause: Failure
    #: A sentence about the cause.
    text: str
    #: Usually one; none if the run didn't restart.
    recoveries: Sequence[Recovery] = ()


@dataclass
class Exclusion:
    """A period in which the run didn't use a node."""

    node: str
    began: float
    why: str
    ended: float | None = None


@dataclass
class NodeRecord:
    """A node that the run has used."""

    id: str
    host: str
    lost: bool
    drained: bool


@dataclass
class RunRecord:
    """One run. A launcher's journal has several."""

    spec: RunSpec
    began: float
    ended: float
    costs: Costs = field(default_factory=Costs)
    #: None: the journal has no end of the run.
    finish: Finish | None = None
    #: The highest step, and the total number that the program has reported; -1 and 0: not known.
    step: int = -1
    total_steps: int = 0
    #: None: the program has no `State`.
    saved: Saved | None = None


class History:
    """The history of the run or launcher in a journal. Raises OSError, ValueError."""

    def __init__(self, path: str) -> None:
        header = journal.read_header(path)
        if header is None:
            raise ValueError(f"{path}: the journal is empty")
        self.path = path
        self.header = header
        self.runs: list[RunRecord] = []
        self.generations: list[GenerationRecord] = []
        self.failures: list[FailureRecord] = []
        self.exclusions: list[Exclusion] = []
        #: The steps that were reported, with their times. Not all of them.
        self.curve: list[tuple[float, int]] = []
        #: The metrics from `Context.report`, and why they are missing if their file can't be read.
        self.metrics = Summary()
        self.metrics_error = ""
        self._read_metrics()
        self.began = self.ended = 0.0
        self._epoch = header.time - header.clock
        self._coordinator = Coordinator()
        self._hosts: dict[str, str] = {}
        self._stage: Stage | None = None
        self._open: dict[int, Incident] = {}
        self._excluded: set[str] = set()
        #: The recoveries by the generation that failed.
        self._recoveries: dict[int, list[Recovery]] = {}
        for entry in journal.read(path):
            if entry.event is not None:
                self._replay(entry.event)
        if not self.runs:
            raise ValueError(f"{path}: no run was requested")
        for incident in self._open.values():
            self._add_failure(incident)
        if self.runs[-1].finish is None:
            self._end_run()
        self.failures.sort(key=lambda failure: failure.at)
        for failure in self.failures:
            failure.recoveries = self._recoveries.pop(failure.generation, ())

    @property
    def nodes(self) -> list[NodeRecord]:
        """All nodes that the run has used, in this order."""
        nodes = self._coordinator.cluster.nodes.values()
        return [NodeRecord(one.id, self._hosts.get(one.id, ""), one.lost, one.draining) for one in nodes]

    @property
    def spent(self) -> dict[Stage, float]:
        """The time that the run was in each stage, in seconds."""
        return {stage: sum(generation.spent[stage] for generation in self.generations) for stage in Stage}

    def run_at(self, at: float) -> RunRecord:
        """Return the run that was active at this time."""
        return next((run for run in reversed(self.runs) if run.began <= at), self.runs[0])

    def _read_metrics(self) -> None:
        try:
            journal_owner = os.stat(self.path).st_uid
            data = shared_folders.read_bytes(summary_path(self.path), owners=[journal_owner])
            self.metrics = decode_summary(data, self.header.time)
        except FileNotFoundError:  # The program has reported no metrics.
            return
        except (OSError, ValueError) as error:
            self.metrics_error = f"{summary_path(self.path)} can't be read: {error}"

    def _replay(self, event: e.Event) -> None:
        state = self._coordinator
        leaving = state.generation.exit_request
        try:
            decision = state.handle(event)
        except InternalError:  # the driver has reported it, and the run has gone on
            return
        now = event.at + self._epoch
        self.began = self.began or now
        if self._stage is not None:
            self.generations[-1].spent[self._stage] += now - self.ended
            self.generations[-1].ended = now
        self.ended = now
        if isinstance(event, e.RunRequested):
            began = now - event.ray_start_seconds
            self.began = min(self.began, began)
            self.runs.append(RunRecord(event.spec, began, now))
        elif isinstance(event, e.WorkerStarted):
            self._hosts[event.node] = event.host
        elif isinstance(event, e.StepReached):
            self._add_steps(event)
        self._update_generation(decision, "" if leaving is None else leaving.reason)
        if isinstance(event, e.RunRequested) and self._stage is not None:  # Ray's start is part of the workers' start.
            self.generations[-1].began -= event.ray_start_seconds
            self.generations[-1].spent[Stage.STARTING] += event.ray_start_seconds
        if isinstance(event, e.FirstStep):
            self._add_first_step(event)
        if self.runs and self.runs[-1].finish is None:
            self.runs[-1].ended = now
        for command in decision.commands:
            if isinstance(command, Finish):
                self.runs[-1].finish = command
                self._end_run()
        self._watch_failures()
        self._watch_exclusions()

    def _update_generation(self, decision: Decision, leaving: str) -> None:
        """Update the current generation after a decision, or begin the next one."""
        state = self._coordinator
        self._stage = _STAGES.get(state.phase)
        if self._stage is None:
            return
        if state.phase is Phase.RENDEZVOUS and state.rendezvous.shortage is Shortage.CAPACITY:
            self._stage = Stage.WAITING
        number = state.generation.number + (state.phase in (Phase.RENDEZVOUS, Phase.PINGING))
        if not self.generations or self.generations[-1].number != number:
            failed = state.run.incidents.newest is not None and state.run.incidents.newest.generation == number - 1
            if self.generations and leaving and not failed and decision.before is not Phase.HELD:
                self.generations[-1].planned = leaving
            self.generations.append(GenerationRecord(number, self.ended, self.ended))
        generation = self.generations[-1]
        for command in decision.commands:
            if isinstance(command, Promote):
                generation.world_size = state.generation.world_size
        if Phase.RUNNING in state.output.phases:
            generation.formed = self.ended

    def _add_first_step(self, event: e.FirstStep) -> None:
        generation = next((one for one in reversed(self.generations) if one.number == event.generation), None)
        if generation is not None and not generation.trains:
            generation.trains = self.ended - event.ago
            if self.curve and self.curve[-1][0] < generation.trains:  # The curve stays flat during the restart.
                _, last_step = self.curve[-1]
                self.curve.append((generation.trains, last_step))

    def _add_steps(self, event: e.StepReached) -> None:
        progress, generation = self._coordinator.run.progress, self.generations[-1]
        self.runs[-1].step = progress.steps.highest if progress.steps.known else -1
        self.runs[-1].total_steps = progress.total_steps
        self.runs[-1].saved = progress.steps.saved()
        if event.generation == generation.number and progress.steps.report is event:
            generation.step = event.step
            self.curve.append((self.ended, event.step))
            if len(self.curve) > CURVE_POINTS:
                del self.curve[1::2]

    def _watch_failures(self) -> None:
        for incident in self._coordinator.run.incidents.open:
            self._open[id(incident)] = incident
        for key, incident in list(self._open.items()):
            if incident.settled:
                self._add_failure(self._open.pop(key))

    def _add_failure(self, incident: Incident) -> None:
        at, (_, cause) = incident.failed_at + self._epoch, incident.cause()
        self.failures.append(FailureRecord(at, incident.generation, cause, incident.describe()))

    def _watch_exclusions(self) -> None:
        cluster = self._coordinator.cluster
        if cluster.unhealthy_nodes == self._excluded:
            return
        self._excluded = set(cluster.unhealthy_nodes)
        active = {one.node: one for one in self.exclusions if one.ended is None}
        for node in cluster.unhealthy_nodes - active.keys():
            self.exclusions.append(Exclusion(node, self.ended, cluster.nodes[node].unhealthy_reason or ""))
        for node in active.keys() - cluster.unhealthy_nodes:
            active[node].ended = self.ended

    def _end_run(self) -> None:
        """Take the costs from the coordinator, and tell each generation's set-up from its training."""
        run, now = self._coordinator.run, self._coordinator.now
        self.runs[-1].costs = run.costs(now)
        for one in (*run.incidents.recoveries, *run.incidents.pending_recoveries(now)):
            self._recoveries.setdefault(one.failed_generation, []).append(run.recovery(one, now))
        for generation in self.generations:
            if generation.number >= run.first_generation and generation.formed:
                trains = generation.trains or (generation.ended if run.progress.makes_steps else 0.0)
                generation.trains = min(max(trains, generation.formed), generation.ended)
                setup = min(generation.trains - generation.formed, generation.spent[Stage.TRAINING])
                generation.spent[Stage.SETUP] = setup
                generation.spent[Stage.TRAINING] -= setup
