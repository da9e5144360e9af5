"""Reconstructs the history of a run from its journal, for the HTML report.

The coordinator is deterministic. So this module feeds the journal's events to a new coordinator, and observes its state
after each event. All points in time are in seconds since the epoch.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Sequence
from dataclasses import dataclass, field

from raylaunch._internal.core.coordinator import journal
from raylaunch._internal.core.coordinator.cluster_state import Node
from raylaunch._internal.core.coordinator.generation import Shortage
from raylaunch._internal.core.coordinator.machine import Coordinator, Decision
from raylaunch._internal.core.coordinator.root_cause import Incident
from raylaunch._internal.core.coordinator.run import Saved
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol.commands import Finish, Promote
from raylaunch._internal.core.protocol.events import (
    Event,
    FirstStep,
    NodesFound,
    RunRequested,
    StepReached,
    WorkerStarted,
)
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.failures.endings import Failure
from raylaunch._internal.failures.errors import InternalError
from raylaunch._internal.options.run_options import RunSpec
from raylaunch._internal.plugins.reports.curves import Summary, decode_summary, summary_path
from raylaunch._result import Costs, Recovery


class Stage(str, enum.Enum):
    """The stages into which the HTML report divides the time of a run."""

    WAITING = "waiting for resources"
    STARTING = "starting workers"
    FORMING = "forming the group"
    SETUP = "the program's set-up"
    TRAINING = "training"
    ENDING = "ending"


_STAGES = {
    Phase.RENDEZVOUS: Stage.STARTING,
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
    #: When all ranks had joined, or 0 if the generation never formed.
    formed: float = 0.0
    #: When the program's set-up finished. This equals `formed` if raylaunch observed no step in the run.
    training_began: float = 0.0
    #: The time in each stage, in seconds.
    spent: dict[Stage, float] = field(default_factory=lambda: dict.fromkeys(Stage, 0.0))
    world_size: int = 0
    #: The last step that the generation reported, or -1 if it reported no step.
    step: int = -1
    #: The reason for the planned change that ended the generation. It is empty if there was no such change.
    planned: str = ""


@dataclass
class FailureRecord:
    """An incident, with its root cause and its recoveries."""

    at: float
    #: The generation that failed, or 0 if no generation had formed yet.
    generation: int
    root_cause: Failure
    #: A sentence about the root cause.
    text: str
    #: An incident usually has a single recovery. It has no recovery if the run didn't restart.
    recoveries: Sequence[Recovery] = ()


@dataclass
class Exclusion:
    """A period in which the run didn't use a node."""

    node: str
    began: float
    reason: str
    ended: float | None = None


@dataclass
class RunRecord:
    """The settings, the duration and the outcome of the run."""

    spec: RunSpec
    began: float
    ended: float
    costs: Costs = field(default_factory=Costs)
    #: The command that finished the run, or None if the journal stops before that.
    finish: Finish | None = None
    #: The highest step, or -1 if it is unknown. `total_steps` is 0 if it is unknown.
    step: int = -1
    total_steps: int = 0
    #: The latest snapshot and checkpoint, or None if the program uses no `State`.
    saved: Saved | None = None


class History:
    """The history of the run in a journal. The constructor raises OSError or ValueError for an unreadable journal."""

    #: The first event of the journal sets this attribute.
    run: RunRecord

    def __init__(self, path: str) -> None:
        header = journal.read_header(path)
        if header is None:
            raise ValueError(f"{path}: the journal is empty")
        self.path = path
        self.header = header
        self.generations: list[GenerationRecord] = []
        self.failures: list[FailureRecord] = []
        self.exclusions: list[Exclusion] = []
        #: The nodes' names and addresses, by node id.
        self.node_names: dict[str, str] = {}
        self.hosts: dict[str, str] = {}
        #: The reported steps, as pairs of a time and a step.
        self.curve: list[tuple[float, int]] = []
        #: The metrics from `Context.report`.
        self.metrics = Summary()
        #: The error message if the metrics file can't be read.
        self.metrics_error = ""
        self._read_metrics()
        self.began = 0.0
        #: The time of the last replayed event. During the replay, it therefore serves as the current time.
        self.ended = 0.0
        #: Adding this offset converts the time of an event to seconds since the epoch.
        self._clock_offset = header.time - header.clock
        self._coordinator = Coordinator()
        self._stage: Stage | None = None
        self._open_incidents: dict[int, Incident] = {}
        self._open_exclusions: dict[str, Exclusion] = {}
        #: Maps the number of each failed generation to the recoveries from that failure.
        self._recoveries: dict[int, list[Recovery]] = {}

        for entry in journal.read(path):
            if entry.event is not None:
                self._replay(entry.event)
        if self._coordinator.phase is Phase.NEW:
            raise ValueError(f"{path}: no run was requested")

        # The journal may stop in the middle of an incident or a run.
        for incident in self._open_incidents.values():
            self._add_failure(incident)
        if self.run.finish is None:
            self._end_run()
        self.failures.sort(key=lambda failure: failure.at)
        for failure in self.failures:
            failure.recoveries = self._recoveries.pop(failure.generation, ())

    @property
    def nodes(self) -> list[Node]:
        """All nodes that the run has used, in the order of their first use."""
        return list(self._coordinator.cluster.nodes.values())

    @property
    def spent(self) -> dict[Stage, float]:
        """The time that the run was in each stage, in seconds."""
        return {stage: sum(generation.spent[stage] for generation in self.generations) for stage in Stage}

    def _read_metrics(self) -> None:
        try:
            journal_owner = os.stat(self.path).st_uid
            data = shared_folders.read_bytes(summary_path(self.path), owners=[journal_owner])
            self.metrics = decode_summary(data, self.header.time)
        except FileNotFoundError:  # The program has reported no metrics.
            return
        except (OSError, ValueError) as error:
            self.metrics_error = f"{summary_path(self.path)} can't be read: {error}"

    def _replay(self, event: Event) -> None:
        coordinator = self._coordinator
        exit_request = coordinator.generation.exit_request
        try:
            decision = coordinator.handle(event)
        except InternalError:  # The original run also continued after this error.
            return

        # The time since the previous event belongs to the previous stage.
        now = event.at + self._clock_offset
        if self._stage is not None:
            self.generations[-1].spent[self._stage] += now - self.ended
            self.generations[-1].ended = now
        self.ended = now

        if isinstance(event, RunRequested):
            self.began = now - event.ray_start_seconds
            self.run = RunRecord(event.spec, self.began, now)
        elif isinstance(event, NodesFound):
            self.node_names.update(event.names)
        elif isinstance(event, WorkerStarted):
            self.hosts[event.node] = event.host
        elif isinstance(event, StepReached):
            self._add_steps(event)
        self._update_generation(decision, "" if exit_request is None else exit_request.reason)
        if isinstance(event, RunRequested) and self._stage is not None:
            # The time that Ray took to start counts toward the stage "starting workers".
            self.generations[-1].began -= event.ray_start_seconds
            self.generations[-1].spent[Stage.STARTING] += event.ray_start_seconds
        if isinstance(event, FirstStep):
            self._add_first_step(event)

        if self.run.finish is None:
            self.run.ended = now
        for command in decision.commands:
            if isinstance(command, Finish):
                self.run.finish = command
                self._end_run()
        self._watch_failures()
        self._watch_exclusions()

    def _update_generation(self, decision: Decision, exit_reason: str) -> None:
        coordinator = self._coordinator
        self._stage = _STAGES.get(coordinator.phase)
        if self._stage is None:
            return
        if coordinator.phase is Phase.RENDEZVOUS and coordinator.rendezvous.shortage is Shortage.CAPACITY:
            self._stage = Stage.WAITING
        number = coordinator.generation.number
        if coordinator.phase is Phase.RENDEZVOUS:
            number += 1  # This phase prepares the next generation.
        if not self.generations or self.generations[-1].number != number:
            incident = coordinator.run.incidents.newest
            failed = incident is not None and incident.generation == number - 1
            if self.generations and exit_reason and not failed:
                self.generations[-1].planned = exit_reason
            self.generations.append(GenerationRecord(number, self.ended, self.ended))
        generation = self.generations[-1]
        for command in decision.commands:
            if isinstance(command, Promote):
                generation.world_size = coordinator.generation.world_size
        if Phase.RUNNING in coordinator.output.phases:
            generation.formed = self.ended

    def _add_first_step(self, event: FirstStep) -> None:
        generation = next((record for record in reversed(self.generations) if record.number == event.generation), None)
        if generation is not None and not generation.training_began:
            generation.training_began = self.ended - event.ago
            if self.curve and self.curve[-1][0] < generation.training_began:  # The curve stays flat during the restart.
                _, last_step = self.curve[-1]
                self.curve.append((generation.training_began, last_step))

    def _add_steps(self, event: StepReached) -> None:
        progress = self._coordinator.run.progress
        generation = self.generations[-1]
        self.run.step = progress.steps.highest if progress.steps.known else -1
        self.run.total_steps = progress.total_steps
        self.run.saved = progress.steps.saved()
        is_accepted = progress.steps.latest is event  # The coordinator ignores some events, such as outdated steps.
        if event.generation == generation.number and is_accepted:
            generation.step = event.step
            self.curve.append((self.ended, event.step))

    def _watch_failures(self) -> None:
        """Record each incident as soon as its root cause is settled."""
        for incident in self._coordinator.run.incidents.open:
            self._open_incidents[id(incident)] = incident
        for key, incident in list(self._open_incidents.items()):
            if incident.settled:
                self._add_failure(self._open_incidents.pop(key))

    def _add_failure(self, incident: Incident) -> None:
        at = incident.failed_at + self._clock_offset
        _, root_cause = incident.root_cause()
        self.failures.append(FailureRecord(at, incident.generation, root_cause, incident.describe()))

    def _watch_exclusions(self) -> None:
        cluster = self._coordinator.cluster
        for node in cluster.unhealthy_nodes - self._open_exclusions.keys():
            self._open_exclusions[node] = Exclusion(node, self.ended, cluster.nodes[node].unhealthy_reason or "")
            self.exclusions.append(self._open_exclusions[node])
        for node in self._open_exclusions.keys() - cluster.unhealthy_nodes:
            self._open_exclusions.pop(node).ended = self.ended

    def _end_run(self) -> None:
        """Take the costs from the coordinator, and split each generation's time into set-up and training."""
        run = self._coordinator.run
        now = self._coordinator.now
        self.run.costs = run.costs(now)
        for record in (*run.incidents.recoveries, *run.incidents.pending_recoveries(now)):
            self._recoveries.setdefault(record.failed_generation, []).append(run.recovery(record, now))
        for generation in self.generations:
            if generation.formed:
                _separate_setup(generation, makes_steps=run.progress.makes_steps)


def _separate_setup(generation: GenerationRecord, *, makes_steps: bool) -> None:
    """Move the time before a generation's first step from the training stage to the set-up stage."""
    if generation.training_began:
        training_began = generation.training_began
    elif makes_steps:  # The generation never reached its first step.
        training_began = generation.ended
    else:  # No step was observed in the run, so the whole time counts as training.
        training_began = generation.formed
    generation.training_began = min(max(training_began, generation.formed), generation.ended)

    setup_seconds = min(generation.training_began - generation.formed, generation.spent[Stage.TRAINING])
    generation.spent[Stage.SETUP] = setup_seconds
    generation.spent[Stage.TRAINING] -= setup_seconds
