"""Arranges the facts in a run's journals as one history, for the HTML report.

Each submission of a run id has its own journal. The history numbers the generations of all submissions consecutively.
All points in time are in seconds since the epoch.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from raylaunch._internal.cli.report import old_formats
from raylaunch._internal.core.protocol import facts, record
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.core.protocol.facts import Saved, Stage
from raylaunch._internal.core.protocol.record import Header
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.plugins.reports.curves import Summary, decode_summary, summary_path
from raylaunch._result import Costs, Recovery


@dataclass
class Submission:
    """The settings, the duration and the outcome of one submission."""

    path: str
    header: Header
    began: float
    ended: float
    options: dict[str, Any] = field(default_factory=dict)
    costs: Costs = field(default_factory=Costs)
    #: None if the journal stops before the run's end.
    finish: facts.RunEnded | None = None
    #: The step from which the submission has resumed, or None if it has reported no step.
    loaded: int | None = None
    #: The highest step, or -1 if it is unknown. `total_steps` is 0 if it is unknown.
    step: int = -1
    total_steps: int = 0
    #: The latest snapshot and checkpoint, or None if the program uses no `State`.
    saved: Saved | None = None
    #: None if an earlier release has written the journal.
    identity: facts.Identified | None = None


@dataclass
class GenerationRecord:
    """One generation, from the beginning of its rendezvous."""

    number: int
    #: The name under which the logs know the generation, such as "submission 2, generation 1".
    name: str
    began: float
    ended: float
    #: When all ranks had joined, or 0 if the generation never formed.
    formed: float = 0.0
    #: When the program's set-up finished. This equals `formed` if raylaunch observed no step in the submission.
    training_began: float = 0.0
    #: The time in each stage, in seconds.
    spent: dict[Stage, float] = field(default_factory=lambda: dict.fromkeys(Stage, 0.0))
    world_size: int = 0
    #: The last step that the generation reported, or -1 if it reported no step.
    step: int = -1
    #: The reason for the planned change that ended the generation. It is empty if there was no such change.
    planned: str = ""


@dataclass(frozen=True, kw_only=True)
class FailureRecord(facts.Failed):
    """A failure with its recoveries. It usually has a single recovery, or none if the run didn't restart."""

    submission: Submission
    recoveries: Sequence[Recovery]


@dataclass
class Exclusion:
    """A period in which the run didn't use a node."""

    node: str
    began: float
    reason: str
    ended: float | None = None


class History:
    """The history in some journals, oldest first. If none can be read, OSError or ValueError is raised."""

    def __init__(self, *paths: str) -> None:
        self.submissions: list[Submission] = []
        self.generations: list[GenerationRecord] = []
        self.failures: list[FailureRecord] = []
        self.exclusions: list[Exclusion] = []
        self.warnings: list[facts.Warned] = []
        #: The last state of each node that the run has used, by node id.
        self.nodes: dict[str, facts.NodeChanged] = {}
        #: The reported steps, as pairs of a time and a step.
        self.curve: list[tuple[float, int]] = []
        #: The metrics from `Context.report`.
        self.metrics = Summary()
        #: The error message if a metrics file can't be read.
        self.metrics_error = ""
        #: The errors of the journals that have been left out, by their paths.
        self.unreadable: dict[str, OSError | ValueError] = {}

        for path in paths:
            try:
                self._read(path, prefix=f"submission {len(self.submissions) + 1}, " if len(paths) > 1 else "")
            except (OSError, ValueError) as error:
                self.unreadable[path] = error
        if not self.submissions:
            empty = ValueError(f"{paths[-1]}: the journal is empty, or no run was requested")
            raise next(reversed(self.unreadable.values()), empty)

        #: The latest submission.
        self.run = self.submissions[-1]
        self.header = self.run.header
        self.began = self.submissions[0].began
        self.ended = max(submission.ended for submission in self.submissions)

    def _read(self, path: str, *, prefix: str) -> None:
        """Add the submission of a journal, unless the journal is empty. Raises OSError or ValueError."""
        header = record.read_header(path)
        if header is None:
            return
        try:
            if stated := list(old_formats.convert(path) if header.format is None else record.read_facts(path)):
                reader = _SubmissionReader(self, Submission(path, header, began=header.time, ended=0.0))
                reader.read(stated, prefix=prefix)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise ValueError(f"{path}: the journal is damaged: {error!r}") from error

    @property
    def spent(self) -> dict[Stage, float]:
        """The time that the run was in each stage, in seconds."""
        return {stage: sum(generation.spent[stage] for generation in self.generations) for stage in Stage}

    @property
    def gaps(self) -> list[tuple[float, float]]:
        """The beginning and the end of the time between each two submissions."""
        pairs = zip(self.submissions, self.submissions[1:], strict=False)
        return [(earlier.ended, max(earlier.ended, later.began)) for earlier, later in pairs]

    @property
    def costs(self) -> Costs:
        """The costs of all submissions, without the time between them.

        A step also counts as repeated if the previous submission had reached it, unless that submission has
        succeeded. This assumes steps of equal length.
        """
        parts = [submission.costs for submission in self.submissions]
        setups = [part.setup_seconds for part in parts]
        costs = Costs(
            elapsed_seconds=sum(part.elapsed_seconds for part in parts),
            recovery_count=sum(part.recovery_count for part in parts),
            recovery_seconds=sum(part.recovery_seconds for part in parts),
            reforming_seconds=sum(part.reforming_seconds for part in parts),
            setup_seconds=None if None in setups else sum(filter(None, setups)),
            outage_seconds=sum(part.outage_seconds for part in parts),
        )
        trained = [submission for submission in self.submissions if submission.loaded is not None]
        if not trained or any(submission.costs.goodput is None for submission in trained):
            return costs

        repeated_steps = reached = 0
        repeated_seconds = new_seconds = 0.0
        for submission in trained:
            part = submission.costs
            loaded = submission.loaded or 0
            seconds = (part.goodput or 0.0) * part.elapsed_seconds
            overlap = max(0, min(reached, submission.step) - loaded)
            overlap_seconds = seconds * overlap / max(1, submission.step - loaded)
            repeated_steps += (part.repeated_steps or 0) + overlap
            repeated_seconds += (part.repeated_seconds or 0.0) + overlap_seconds
            new_seconds += seconds - overlap_seconds
            has_succeeded = submission.finish is not None and submission.finish.outcome is Outcome.SUCCEEDED
            reached = 0 if has_succeeded else submission.step
        goodput = new_seconds / costs.elapsed_seconds
        return replace(costs, repeated_steps=repeated_steps, repeated_seconds=repeated_seconds, goodput=goodput)


class _SubmissionReader:
    """Adds one submission to a history."""

    def __init__(self, history: History, submission: Submission) -> None:
        self._history = history
        self._submission = submission
        #: The number of generations in the earlier submissions.
        self._offset = history.generations[-1].number if history.generations else 0
        self._generations: dict[int, GenerationRecord] = {}
        self._current: tuple[GenerationRecord, Stage] | None = None
        self._ray_start_seconds = 0.0
        self._failures: dict[int, facts.Failed] = {}
        self._recoveries: dict[int, facts.Recovered] = {}
        self._open_exclusions: dict[str, Exclusion] = {}

    def read(self, stated: Sequence[facts.Fact], *, prefix: str) -> None:
        """Add the facts. `prefix` precedes the names of the generations."""
        history = self._history
        submission = self._submission
        for fact in stated:
            at = fact.at + submission.header.time - submission.header.clock
            submission.ended = max(submission.ended, at)
            self._add(replace(fact, at=at), prefix)
        self._end_stage(submission.ended)
        for exclusion in self._open_exclusions.values():
            exclusion.ended = submission.ended

        makes_steps = any(generation.training_began for generation in self._generations.values())
        for generation in self._generations.values():
            if generation.formed:
                _separate_setup(generation, makes_steps=makes_steps)
        recoveries: dict[int, list[Recovery]] = {}
        for item in self._recoveries.values():
            recoveries.setdefault(item.failed_generation, []).append(item.recovery)
        for failure in sorted(self._failures.values(), key=lambda failure: failure.at):
            fields = vars(failure) | {"generation": failure.generation and failure.generation + self._offset}
            own_recoveries = recoveries.pop(failure.generation, [])
            history.failures.append(FailureRecord(**fields, submission=submission, recoveries=own_recoveries))
        history.generations.extend(self._generations.values())
        history.submissions.append(submission)
        self._read_metrics()

    def _add(self, fact: facts.Fact, prefix: str) -> None:
        submission = self._submission
        if isinstance(fact, facts.RunBegan):
            submission.began = fact.at - fact.ray_start_seconds
            submission.options = fact.options
            self._ray_start_seconds = fact.ray_start_seconds
        elif isinstance(fact, facts.Identified):
            submission.identity = fact
        elif isinstance(fact, facts.Warned):
            self._history.warnings.append(fact)
        elif isinstance(fact, facts.StageBegan):
            self._begin_stage(fact, prefix)
        elif isinstance(fact, facts.TrainingBegan):
            self._begin_training(fact)
        elif isinstance(fact, facts.Stepped):
            self._add_step(fact)
        elif isinstance(fact, facts.Replanned):
            self._generations[fact.generation].planned = fact.reason
        elif isinstance(fact, facts.Failed):
            self._failures[fact.number] = fact
        elif isinstance(fact, facts.Recovered):
            self._recoveries[fact.number] = fact
        elif isinstance(fact, facts.NodeChanged):
            self._change_node(fact)
        elif isinstance(fact, facts.Totaled):
            submission.costs = fact.costs
        elif isinstance(fact, facts.RunEnded):
            submission.finish = fact

    def _end_stage(self, now: float) -> None:
        if self._current is not None:
            generation, stage = self._current
            generation.spent[stage] += now - generation.ended
            generation.ended = now

    def _begin_stage(self, fact: facts.StageBegan, prefix: str) -> None:
        self._end_stage(fact.at)
        if fact.stage is Stage.ENDING and self._current is not None:  # A run may also end during a rendezvous.
            self._current = self._current[0], fact.stage
            return
        if fact.generation not in self._generations:
            # The time that Ray took to start counts toward the first generation's stage "starting workers".
            head_start = 0.0 if self._generations else self._ray_start_seconds
            name = f"{prefix}generation {fact.generation}"
            generation = GenerationRecord(fact.generation + self._offset, name, fact.at - head_start, fact.at)
            generation.spent[Stage.STARTING] = head_start
            self._generations[fact.generation] = generation
        generation = self._generations[fact.generation]
        generation.world_size = fact.world_size or generation.world_size
        if fact.stage is Stage.TRAINING:
            generation.formed = fact.at
        self._current = generation, fact.stage

    def _begin_training(self, fact: facts.TrainingBegan) -> None:
        generation = self._generations.get(fact.generation)
        curve = self._history.curve
        if generation is not None and not generation.training_began:
            generation.training_began = fact.at
            if curve and curve[-1][0] < fact.at:  # The curve stays flat during the restart.
                curve.append((fact.at, curve[-1][1]))

    def _add_step(self, fact: facts.Stepped) -> None:
        submission = self._submission
        submission.step = fact.highest
        submission.total_steps = fact.total
        submission.saved = fact.saved
        if submission.loaded is None:
            submission.loaded = fact.loaded
        if fact.generation in self._generations:
            self._generations[fact.generation].step = fact.step
            self._history.curve.append((fact.at, fact.step))

    def _change_node(self, fact: facts.NodeChanged) -> None:
        self._history.nodes[fact.node] = fact
        if fact.exclusion and fact.node not in self._open_exclusions:
            self._open_exclusions[fact.node] = Exclusion(fact.node, fact.at, fact.exclusion)
            self._history.exclusions.append(self._open_exclusions[fact.node])
        elif not fact.exclusion and fact.node in self._open_exclusions:
            self._open_exclusions.pop(fact.node).ended = fact.at

    def _read_metrics(self) -> None:
        path = os.path.realpath(self._submission.path)
        try:
            data = shared_folders.read_bytes(summary_path(path), owners=[os.stat(path).st_uid])
            summary = decode_summary(data, self._submission.header.time)
        except FileNotFoundError:  # The program has reported no metrics.
            return
        except (OSError, ValueError) as error:
            self._history.metrics_error = f"{summary_path(path)} can't be read: {error}"
            return
        self._history.metrics.extend(summary, earlier_generations=self._offset)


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
