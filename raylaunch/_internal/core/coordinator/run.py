"""The part of the coordinator's state that records the run's progress, restarts, incidents and outcome.

Much of this module tracks training steps, which the agents report in `StepReached` events. A step number either comes
from the program itself, or raylaunch infers it by observing the optimizer (see `StepSource`). Inferred numbers can be
misleading, so there are two records:

- `Progress.highest_step` counts only the steps that the program has reported. Decisions about restarts rely on it.
- `StepStatistics` uses all sources, to show the user how much work the failures have cost.

A program may have several loops, such as pretraining and fine-tuning, whose step numbers each begin at 0. So "highest"
compares the number of the loop first. See `StepStatistics.continues_previous_generation` for programs that skip their
finished loops after a restart.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from raylaunch._internal.core.coordinator.generation import Deadline
from raylaunch._internal.core.coordinator.hooks import PluginState
from raylaunch._internal.core.coordinator.ranks import Layout
from raylaunch._internal.core.coordinator.restart_policy import RestartPolicy
from raylaunch._internal.core.coordinator.root_cause import Incident, Incidents, RecoveryRecord
from raylaunch._internal.core.coordinator.state_history import StateHistory
from raylaunch._internal.core.protocol.events import Match, StepReached, StepSource, StopSource
from raylaunch._internal.core.protocol.facts import Saved as Saved  # noqa: PLC0414 - the status uses it
from raylaunch._result import Costs, Recovery

#: A save request expires this many seconds after its first delivery. Until then, it is sent to every new generation,
#: because the previous generation may have failed before it could save.
SAVE_SECONDS = 600.0
#: The highest step of a run that hasn't made any step. It compares lower than every real step.
NO_STEP = -1


class StepTotals(NamedTuple):
    """How the training time divides into steps that were repeated after a restart, new steps, and outages."""

    repeated_steps: int = 0
    repeated_seconds: float = 0.0
    new_seconds: float = 0.0
    outage_seconds: float = 0.0


class StepStatistics:
    """Measures how much work was repeated. A step is repeated if an earlier generation had already reached it."""

    def __init__(self) -> None:
        #: The event that supersedes all others so far. See `StepReached.is_beyond`.
        self.latest: StepReached | None = None
        #: The final event of the last generation before `latest.generation` that has reported a step.
        self._previous_final_event: StepReached | None = None
        #: The highest step at which a generation before `latest.generation` has ended.
        self.earlier_highest = NO_STEP
        #: Whether the step numbers of those generations are absolute. `StepSource.COUNT` starts at 0 on every restart,
        #: and each further loop of a program has its own numbers.
        self._earlier_are_absolute = True
        self._earlier_totals = StepTotals()
        #: The sums of `SaveProgress.blocked` and `SaveProgress.seconds` over those generations.
        self._earlier_blocked_seconds = 0.0
        self._earlier_loop_seconds = 0.0
        #: The start and the end of each generation's outages, in seconds since that generation's first step.
        self._outages: dict[int, list[tuple[float, float]]] = {}

    def record_outage(self, generation: int, *, start: float, end: float) -> None:
        """Record that a node with ranks has been silent. Repeated events and simultaneous outages count once."""
        outages = self._outages.setdefault(generation, [])
        while outages and start <= outages[-1][1]:
            earlier_start, _ = outages.pop()
            start = min(start, earlier_start)
        outages.append((start, end))

    def record(self, event: StepReached) -> bool:
        """Record an event, and return whether it contained anything new. Several nodes report the same steps."""
        previous_event = self.latest
        if previous_event is not None:
            if previous_event.source is StepSource.PROGRAM and event.source is not StepSource.PROGRAM:
                return False  # The program may count in other units than its optimizer does.
            if not event.is_beyond(previous_event):
                return False
            if event.generation > previous_event.generation:
                self._close_generation(previous_event)
        self.latest = event
        return True

    def _close_generation(self, final_event: StepReached) -> None:
        """Add the final event of a generation to the figures of the earlier generations."""
        self._earlier_totals = self.totals()
        self._outages.pop(final_event.generation, None)
        self.earlier_highest = self.highest
        self._previous_final_event = final_event
        if final_event.source is StepSource.COUNT or final_event.loop > 0:
            self._earlier_are_absolute = False
        if final_event.saved is not None:
            self._earlier_blocked_seconds += final_event.saved.blocked
            self._earlier_loop_seconds += final_event.saved.seconds

    def continues_previous_generation(self) -> bool:
        """Return whether the latest generation has ended beyond the previous one, whatever the numbers of their loops.

        A restarted program may skip its finished loops, which lowers the numbers of the remaining loops. The final
        steps of the generations still show its progress. Earlier events don't, because they may come from a loop that
        the program merely replays.
        """
        event = self.latest
        previous_event = self._previous_final_event
        if event is None or previous_event is None or event.step <= previous_event.step:
            return False
        has_resumed_later = (event.loaded or 0) > max(0, previous_event.loaded or 0)
        has_trained = event.step > (event.loaded or 0)
        return has_trained and (has_resumed_later or event.step > self.earlier_highest)

    @property
    def highest(self) -> int:
        """The highest step so far, or `NO_STEP`."""
        if self.latest is None:
            return self.earlier_highest
        return max(self.earlier_highest, self.latest.step)

    @property
    def is_relative(self) -> bool:
        """Whether the latest event counts only the steps since a restart, so that the absolute step is unknown."""
        return self.latest is not None and self.latest.source is StepSource.COUNT and self.earlier_highest != NO_STEP

    @property
    def known(self) -> bool:
        """Whether steps have been reported, and their numbers show which steps were repeated."""
        is_in_first_loop = self.latest is not None and self.latest.loop == 0
        return is_in_first_loop and self._earlier_are_absolute and not self.is_relative

    @property
    def repeated_in_latest_generation(self) -> int:
        """The number of steps that the generation of `latest` has repeated."""
        event = self.latest
        if event is None or self.earlier_highest == NO_STEP:
            return 0
        initial_step = event.first if event.loaded is None else event.loaded
        last_repeated_step = min(event.step, self.earlier_highest)
        return max(0, last_repeated_step - initial_step)

    @property
    def is_only_in_memory(self) -> bool:
        """Whether the program uses `State`, and has no checkpoint yet."""
        saved = self.saved()
        return saved is not None and saved.checkpoint_step is None

    def saved(self) -> Saved | None:
        """Return a summary of the program's snapshots and checkpoints, or None if the program doesn't use `State`."""
        if self.latest is None or self.latest.saved is None:
            return None
        save_progress = self.latest.saved
        checkpoint_step = max(0, save_progress.checkpoint)
        last_saved_step = max(checkpoint_step, save_progress.snapshot)
        blocked_seconds = self._earlier_blocked_seconds + save_progress.blocked
        loop_seconds = self._earlier_loop_seconds + save_progress.seconds
        return Saved(
            snapshot_step=None if save_progress.snapshot < 0 else save_progress.snapshot,
            checkpoint_step=None if save_progress.checkpoint < 0 else save_progress.checkpoint,
            # These differences can be negative, because a step may be saved just before it is reported.
            steps_at_risk=max(0, self.latest.step - last_saved_step),
            steps_since_checkpoint=max(0, self.latest.step - checkpoint_step),
            overhead=blocked_seconds / loop_seconds if loop_seconds else None,
        )

    def totals(self) -> StepTotals:
        """Return the totals of all generations, assuming that the steps within a generation take equally long."""
        repeated_steps, repeated_seconds, new_seconds, outage_seconds = self._earlier_totals
        repeated_steps += self.repeated_in_latest_generation
        event = self.latest
        if event is not None and event.step > event.first:
            last_repeated_step = min(event.step, self.earlier_highest)
            repeated_fraction = max(0, last_repeated_step - event.first) / (event.step - event.first)
            # An outage after the generation's last step belongs to the next recovery.
            outages = self._outages.get(event.generation, [])
            waited_seconds = sum(min(end, event.seconds) - start for start, end in outages if start < event.seconds)
            training_seconds = event.seconds - waited_seconds
            outage_seconds += waited_seconds
            repeated_seconds += training_seconds * repeated_fraction
            new_seconds += training_seconds * (1 - repeated_fraction)
        return StepTotals(repeated_steps, repeated_seconds, new_seconds, outage_seconds)


@dataclass(slots=True, eq=False)
class Progress:
    """How far training has come."""

    #: The highest step that the program itself has reported in its furthest loop, and the number of that loop.
    highest_step: int = NO_STEP
    highest_loop: int = 0
    #: The number of steps that the program plans to make, or 0 if it hasn't reported that number.
    total_steps: int = 0
    #: The program's latest event. After a restart, its step may be lower than `highest_step`.
    last_event: StepReached | None = None
    steps: StepStatistics = field(default_factory=StepStatistics)
    #: Whether raylaunch has observed a step in any generation.
    makes_steps: bool = False
    #: Whether a State has ever saved a trained step, or a program without State has reported a step.
    can_resume: bool = False
    #: Whether a rank has ever saved and exited because of a notice.
    exits_on_notice: bool = False
    #: The user is warned if training starts over at step 0. This is the last generation that caused a warning, if any.
    started_over_in: int | None = None

    def record(self, event: StepReached, *, from_latest_generation: bool) -> bool:
        """Record a step that the program has reported, and return whether it is a new highest step."""
        if from_latest_generation:
            self.last_event = event
        return (event.loop, event.step) > (self.highest_loop, self.highest_step)

    def record_highest(self, event: StepReached) -> None:
        """Record the step that training must pass to make further progress."""
        self.highest_loop = event.loop
        self.highest_step = event.step
        self.total_steps = event.total

    def record_first_step(self) -> None:
        """Record that raylaunch can observe the program's steps."""
        self.makes_steps = True

    def record_exit_on_notice(self) -> None:
        """Record that the program saves and exits when a notice asks for that."""
        self.exits_on_notice = True

    def record_start_over(self, generation: int) -> None:
        """Record that a generation has begun at step 0 after a restart."""
        self.started_over_in = generation


@dataclass(slots=True, eq=False)
class SaveRequest:
    """A request that the ranks save a checkpoint and continue."""

    reason: str
    expires_at: float = math.inf

    def record_delivery(self, now: float) -> None:
        """Record that the request was sent to the ranks. It expires `SAVE_SECONDS` after the first delivery."""
        self.expires_at = min(self.expires_at, now + SAVE_SECONDS)


@dataclass(slots=True, eq=False, kw_only=True)
class Stop:
    """The state of a stop, from its first request. `decisions/stopping.py` creates the object, and modifies it."""

    reason: str
    #: The signal that the ranks receive if they ignore the request to exit.
    signal: int
    deadline: Deadline
    #: The sources of all requests so far.
    sources: set[StopSource] = field(default_factory=set)
    #: Whether a request has ended the wait for the ranks.
    kills_at_once: bool = False


@dataclass(slots=True, eq=False)
class CheckpointChoice:
    """The paths that `decisions/latest_checkpoint.py` has chosen last, and how often training has failed with them."""

    #: The chosen path for each placeholder, or None if nothing matched.
    paths: tuple[str | None, ...] = ()
    #: The generation that received these paths.
    generation: int = 0
    #: The number of generations that have failed before their first step since training last made progress.
    failures: int = 0
    #: Whether the coordinator has already tried to fall back because of these failures.
    has_fallen_back: bool = False
    #: The checkpoints that are suspected of being half-written.
    skipped: set[Match] = field(default_factory=set)
    #: The result of the first search, which this run hasn't written. None before that search.
    initial_matches: set[Match] | None = None

    def choose(self, paths: tuple[str | None, ...], generation: int) -> None:
        self.paths = paths
        self.generation = generation

    def count_failure(self) -> None:
        """Count a generation that has failed before its first step."""
        self.failures += 1

    def clear_failures(self) -> None:
        """Forget the failures, because training has made progress."""
        self.failures = 0
        self.has_fallen_back = False

    def fall_back(self, skipped: list[Match]) -> None:
        """Skip these matches from now on."""
        self.skipped.update(skipped)
        self.has_fallen_back = True


@dataclass(slots=True, eq=False)
class SizeHistory:
    """The world sizes with which the program has trained or failed. `decisions/failures.py` modifies the fields."""

    #: The sizes that have trained, and the layout of the latest generation that has trained.
    working: set[int] = field(default_factory=set)
    working_layout: Layout = field(default_factory=dict)
    #: The size of that generation, or 0 if no generation has ended after training.
    latest_working: int = 0
    #: The sizes that the run doesn't try again.
    failed: set[int] = field(default_factory=set)
    #: The latest generation that has begun because the run gave resources back. `decisions/scaling.py` sets the field.
    shrunk_generation: int = 0
    #: Why the program needs one size, if it has said so. `decisions/handlers.py` sets the field.
    reason_for_fixed_size: str = ""
    #: The incident that has ended a resized generation before its first step, until its root cause is known.
    undecided: Incident | None = None


@dataclass(slots=True, eq=False)
class Run:
    """The state of one run, from the `RunRequested` event to the `Finish` command."""

    requested_at: float = 0.0
    #: See `RunRequested.seed`.
    seed: int = 0
    state_history: StateHistory = field(default_factory=StateHistory)
    progress: Progress = field(default_factory=Progress)
    restarts: RestartPolicy = field(default_factory=RestartPolicy)
    incidents: Incidents = field(default_factory=Incidents)
    #: The times of the recent incidents that each node has caused, by node id. See `decisions/exclusion.py`.
    blame: dict[str, list[float]] = field(default_factory=dict)
    sizes: SizeHistory = field(default_factory=SizeHistory)
    checkpoint_choice: CheckpointChoice = field(default_factory=CheckpointChoice)
    plugins: PluginState = field(default_factory=PluginState)
    save_request: SaveRequest | None = None
    #: Whether a node has run out of memory. No spare then waits beside a rank. See `decisions/spares.py`.
    lacks_memory: bool = False
    #: The largest micro-batch that may still fit into a GPU, if one has failed. See `decisions/gpu_memory.py`.
    micro_batch_limit: int | None = None
    #: The newest log messages with their times, for the run's status.
    messages: deque[tuple[float, str]] = field(default_factory=lambda: deque(maxlen=10))
    #: Why the run isn't restarted, once it has failed.
    end_reason: str = ""
    stop: Stop | None = None
    _warned_topics: set[str] = field(default_factory=set)

    def first_warning(self, topic: str) -> bool:
        """Record a warning on the given topic, and return whether it is the first such warning in this run."""
        is_first = topic not in self._warned_topics
        self._warned_topics.add(topic)
        return is_first

    def record_step(self, event: StepReached, *, from_latest_generation: bool) -> bool:
        """Record a step from any source, and return whether the program itself has reported progress."""
        # Step 0 of the first loop precedes all training. A later loop, however, begins with trained values.
        first_trained_step = 0 if event.loop else 1
        if event.saved is None:
            self.progress.can_resume |= event.source is StepSource.PROGRAM
        else:
            self.progress.can_resume |= max(event.saved.snapshot, event.saved.checkpoint) >= first_trained_step
        steps = self.progress.steps
        is_new = steps.record(event)
        if is_new:
            repeated_steps = steps.repeated_in_latest_generation if steps.known else None
            self.incidents.record_repeated_steps(event.generation, repeated_steps)

        if event.source is not StepSource.PROGRAM:
            return False
        is_highest = self.progress.record(event, from_latest_generation=from_latest_generation)
        return is_highest and self._record_highest_step(event)

    def record_final_step(self, generation: int) -> None:
        """Record that a generation has ended. Its final step may show progress that `record_step` couldn't see."""
        progress = self.progress
        event = progress.steps.latest
        if event is None or event.generation != generation or event.source is not StepSource.PROGRAM:
            return
        may_have_skipped_loops = (event.loop, event.step) < (progress.highest_loop, progress.highest_step)
        if may_have_skipped_loops and progress.steps.continues_previous_generation():
            self._record_highest_step(event)

    def _record_highest_step(self, event: StepReached) -> bool:
        self.progress.record_highest(event)
        return self.restarts.record_highest_step(event)

    def seed_of(self, generation: int) -> int:
        """Return the seed for the ranks of a new generation.

        State's loop restores the generators, so a repeated seed only repeats the set-up. Any other program needs a new
        seed, or it would draw the same batches again.
        """
        return self.seed + (self.state_history.first_generation or generation)

    def request_save(self, reason: str) -> None:
        self.save_request = SaveRequest(reason)

    def fail(self, reason: str) -> None:
        """Record that the run fails. `reason` explains why it isn't restarted."""
        self.end_reason = reason

    def recovery(self, record: RecoveryRecord, now: float) -> Recovery:
        """Return the user-facing summary of a recovery, with its costs up to now."""
        reforming_seconds = record.formed_at - record.failed_at
        setup_seconds = self._setup_seconds(record, now)
        reached_step = record.first_step_generation is not None
        return Recovery(
            generation=record.generation,
            cause=record.describe(),
            total_seconds=reforming_seconds + (setup_seconds or 0.0),
            world_size=record.world_size,
            reforming_seconds=reforming_seconds,
            setup_seconds=setup_seconds if reached_step else None,
            repeated_steps=record.repeated_steps,
        )

    def _setup_seconds(self, record: RecoveryRecord, now: float) -> float | None:
        """Return the seconds from the formation of the new process group to the end of the recovery.

        Return None if raylaunch can't observe the program's steps, or if the run has ended without another step. In
        both cases, setup time can't be distinguished from useful work.
        """
        if not self.progress.makes_steps:
            return None
        if record.until is not None:
            return record.until - record.formed_at
        if self.incidents.run_has_ended:
            return None
        return now - record.formed_at

    def costs(self, now: float) -> Costs:
        """Return the run's duration so far, and the time that it has lost to failures."""
        run_seconds = now - self.requested_at
        records = [*self.incidents.recoveries, *self.incidents.pending_recoveries(now)]
        reforming_seconds = sum((record.formed_at - record.failed_at for record in records), 0.0)
        setup_times = [self._setup_seconds(record, now) for record in records]
        known_setup_seconds = sum((seconds for seconds in setup_times if seconds is not None), 0.0)
        totals = self.progress.steps.totals()
        costs = Costs(
            elapsed_seconds=run_seconds,
            recovery_count=len(records),
            recovery_seconds=reforming_seconds + known_setup_seconds,
            reforming_seconds=reforming_seconds,
            setup_seconds=None if None in setup_times else known_setup_seconds,
            outage_seconds=totals.outage_seconds,
        )
        if not self.progress.steps.known or not run_seconds:
            return costs

        return replace(
            costs,
            repeated_steps=totals.repeated_steps,
            repeated_seconds=totals.repeated_seconds,
            goodput=min(1.0, totals.new_seconds / run_seconds),
        )
