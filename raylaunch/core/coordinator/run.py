"""State that lasts for one run. A launcher creates a new `Run` for each of its runs."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field, replace

from raylaunch.core.coordinator.hooks import PluginState
from raylaunch.core.coordinator.restart_policy import RestartPolicy
from raylaunch.core.coordinator.root_cause import Incidents, Recovered
from raylaunch.core.protocol.commands import Outcome
from raylaunch.core.protocol.costs import Costs, Recovery, Saved
from raylaunch.core.protocol.events import StepReached, StepSource
from raylaunch.errors import SIGTERM

#: A generation that fails within this long of a save request may not have saved, so the next one gets the request too.
SAVE_SECONDS = 600.0


class StepCount:
    """Tells the steps that were repeated from the new ones."""

    def __init__(self) -> None:
        #: The furthest report of the newest generation that has sent one.
        self.report: StepReached | None = None
        #: The highest step of the generations before that one; -1: they made none.
        self.highest_before = -1
        #: Whether all generations number their steps alike. Not so if one of several only counts its own.
        self.comparable = True
        self._repeated, self._repeated_seconds, self._new_seconds = 0, 0.0, 0.0
        #: The sums of the earlier generations' `StateReport`s.
        self._blocked, self._loop_seconds = 0.0, 0.0

    def record(self, report: StepReached) -> bool:
        """Record a report, and return whether it is news. Several nodes report the same steps."""
        last = self.report
        if last is not None:
            if last.source is StepSource.PROGRAM and report.source is not StepSource.PROGRAM:
                return False  # a program may count in other units than its optimizer
            if not report.is_beyond(last):
                return False
            if report.generation > last.generation:
                self._repeated, self._repeated_seconds, self._new_seconds = self.totals()
                self.highest_before = self.highest
                self.comparable &= last.source is not StepSource.COUNT
                if last.saved is not None:
                    self._blocked += last.saved.blocked
                    self._loop_seconds += last.saved.seconds
        self.report = report
        return True

    @property
    def highest(self) -> int:
        """The highest step so far; -1: none."""
        return max(self.highest_before, -1 if self.report is None else self.report.step)

    @property
    def is_relative(self) -> bool:
        """Whether the newest report counts from a restart, at a step that isn't known."""
        return self.report is not None and self.report.source is StepSource.COUNT and self.highest_before >= 0

    @property
    def known(self) -> bool:
        """Whether there are steps, and it is known which of them were repeated."""
        return self.report is not None and self.comparable and not self.is_relative

    @property
    def repeated_last(self) -> int:
        """The number of steps that the newest generation has repeated."""
        report = self.report
        if report is None or self.highest_before < 0:
            return 0
        return max(
            0, min(report.step, self.highest_before) - (report.first if report.loaded is None else report.loaded)
        )

    def saved(self) -> Saved | None:
        """Return what the program's `State` has saved, or None if it has none."""
        if self.report is None or (last := self.report.saved) is None:
            return None
        step, seconds = self.report.step, self._loop_seconds + last.seconds
        return Saved(
            snapshot_step=None if last.snapshot < 0 else last.snapshot,
            checkpoint_step=None if last.checkpoint < 0 else last.checkpoint,
            # A step may be saved just before it is reported.
            steps_at_risk=max(0, step - max(0, last.snapshot, last.checkpoint)),
            steps_since_checkpoint=max(0, step - max(0, last.checkpoint)),
            overhead=(self._blocked + last.blocked) / seconds if seconds else None,
        )

    def totals(self) -> tuple[int, float, float]:
        """Return the number of repeated steps, the seconds spent on them, and the seconds spent on new ones."""
        report, again, new = self.report, 0.0, 0.0
        if report is not None and report.step > report.first:
            share = max(0, min(report.step, self.highest_before) - report.first) / (report.step - report.first)
            again, new = report.seconds * share, report.seconds * (1 - share)
        return self._repeated + self.repeated_last, self._repeated_seconds + again, self._new_seconds + new


@dataclass(slots=True, eq=False)
class Progress:
    """The training's progress, and the nodes that have failed since it last advanced."""

    #: -1: the program has reported no step.
    highest_step: int = -1
    total_steps: int = 0
    #: The program's newest report. After a restart its step may be lower than `highest_step`.
    last_report: StepReached | None = None
    #: For the costs. It also has the steps that were only counted, on which no decision may rest.
    steps: StepCount = field(default_factory=StepCount)
    #: Whether a generation has made a step, and whether one has begun at step 0 again.
    makes_steps: bool = False
    #: The last generation that has begun at step 0 after a restart; 0: none.
    begun_again_in: int = 0
    #: The node of each root cause since the last progress.
    blamed_nodes: list[str] = field(default_factory=list)

    def record(self, report: StepReached, *, current: bool) -> bool:
        """Record a report, and return whether it has a new highest step. `current`: the newest generation sent it."""
        if current:
            self.last_report = report
        if report.step <= self.highest_step:
            return False
        self.highest_step, self.total_steps = report.step, report.total
        return True

    def record_first_step(self) -> None:
        """Record that the program's steps can be seen."""
        self.makes_steps = True

    def record_begun_again(self, generation: int) -> None:
        """Record that a generation has begun at step 0 after a restart."""
        self.begun_again_in = generation

    def clear_all_blame(self) -> None:
        """Reset the counts of all nodes."""
        self.blamed_nodes = []

    def blame(self, node: str) -> int:
        """Count a root cause against a node, and return its count."""
        self.blamed_nodes.append(node)
        return self.blamed_nodes.count(node)

    def clear_blame(self, node: str) -> None:
        """Reset a node's count."""
        self.blamed_nodes = [other for other in self.blamed_nodes if other != node]


@dataclass(slots=True, eq=False)
class SaveRequest:
    """A request that the ranks save a checkpoint and continue."""

    reason: str
    expires_at: float = math.inf

    def deliver(self, now: float) -> bool:
        """Return whether to send the request to the live generation. It expires `SAVE_SECONDS` after the first send."""
        self.expires_at = min(self.expires_at, now + SAVE_SECONDS)
        return now < self.expires_at


@dataclass(slots=True, eq=False)
class Run:
    """One run, from its request to `Finish`."""

    requested_at: float = 0.0
    #: The number of its first generation. In a launcher, the numbers continue from run to run.
    first_generation: int = 1
    progress: Progress = field(default_factory=Progress)
    restarts: RestartPolicy = field(default_factory=RestartPolicy)
    incidents: Incidents = field(default_factory=Incidents)
    plugins: PluginState = field(default_factory=PluginState)
    save_request: SaveRequest | None = None
    #: The newest log messages with their times, for the run's status.
    messages: deque[tuple[float, str]] = field(default_factory=lambda: deque(maxlen=10))
    #: Why and how the run ends, once that is decided.
    end_reason: str = ""
    outcome: Outcome = Outcome.FAILED
    #: When the ranks of a stopped run are killed.
    stop_deadline: float = 0.0
    #: The signal for ranks that have to leave and ignore notices.
    stop_signal: int = SIGTERM
    #: The topics of the warnings that appear only once in a run, and have appeared.
    _warned: set[str] = field(default_factory=set)

    def first_warning(self, topic: str) -> bool:
        """Record a warning on this topic, and return whether it is the run's first."""
        is_first = topic not in self._warned
        self._warned.add(topic)
        return is_first

    def record_step(self, report: StepReached, *, current: bool) -> bool:
        """Record a reported step, and return whether it is the highest. `current`: the newest generation sent it."""
        steps = self.progress.steps
        if steps.record(report):
            self.incidents.record_repeated(report.generation, steps.repeated_last if steps.known else None)
        is_highest = report.source is StepSource.PROGRAM and self.progress.record(report, current=current)
        if is_highest:
            self.restarts.record_highest_step(report)
            self._record_progress()
        return is_highest

    def record_running_time(self, *, formed_at: float, now: float) -> None:
        """Record the end of a generation that has run since `formed_at`, which may count as progress."""
        if self.restarts.record_running_time(formed_at=formed_at, now=now):
            self._record_progress()

    def _record_progress(self) -> None:
        self.progress.clear_all_blame()
        self.outcome = Outcome.FAILED  # a late report refutes NO_PROGRESS, although the run still fails

    def request_save(self, reason: str) -> None:
        """Record that the ranks should save a checkpoint."""
        self.save_request = SaveRequest(reason)

    def stop(self, reason: str, deadline: float, signal: int) -> None:
        """Record that the run is being stopped."""
        self.end_reason, self.stop_deadline, self.stop_signal = reason, deadline, signal

    def fail(self, reason: str, outcome: Outcome) -> None:
        """Record that the run fails, and why no restart follows."""
        self.end_reason, self.outcome = reason, outcome

    def recovery(self, one: Recovered, now: float) -> Recovery:
        """Return what a recovery has cost so far."""
        reforming, setup = one.formed_at - one.failed_at, self._setup_seconds(one, now)
        parts = reforming, setup if one.stepped_in else None, one.repeated_steps
        return Recovery(one.generation, one.describe(), reforming + (setup or 0.0), one.world_size, *parts)

    def _setup_seconds(self, one: Recovered, now: float) -> float | None:
        """Return the time between a recovery's new group and its end. None: the program may have worked meanwhile."""
        if not self.progress.makes_steps or (one.until is None and self.incidents.run_has_ended):
            return None
        return (now if one.until is None else one.until) - one.formed_at

    def costs(self, now: float) -> Costs:
        """Return what the run has cost so far."""
        seconds, steps = now - self.requested_at, self.progress.steps
        recoveries = [*self.incidents.recoveries, *self.incidents.unformed(now)]
        reforming = sum([one.formed_at - one.failed_at for one in recoveries], 0.0)
        setups = [self._setup_seconds(one, now) for one in recoveries]
        setup = sum(filter(None, setups), 0.0)
        costs = Costs(seconds, len(recoveries), reforming + setup, reforming, None if None in setups else setup)
        if not steps.known or not seconds:
            return costs
        repeated, again, new = steps.totals()
        return replace(costs, repeated_steps=repeated, repeated_seconds=again, goodput=min(1.0, new / seconds))
