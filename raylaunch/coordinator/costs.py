"""A run's cost accounting: elapsed time, recoveries, repeated steps and goodput."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raylaunch.coordinator.events import StepReached


@dataclass(frozen=True)
class Recovery:
    """One re-formation after a failure."""

    generation: int  # the generation that the recovery formed
    cause: str
    #: From the first event of the failure until every rank of the new generation had joined.
    seconds: float
    world_size: int


@dataclass(frozen=True)
class Costs:
    """What a run has cost so far."""

    #: Since the run was requested.
    seconds: float = 0.0
    #: The number of recoveries, and their total duration.
    recoveries: int = 0
    recovery_seconds: float = 0.0
    #: The number of steps that were repeated, because they came after the last checkpoint.
    repeated_steps: int = 0
    #: The share of the time spent on steps, without repeated ones, from 0 to 1. None: the program reports no steps.
    goodput: float | None = None

    def with_time(self) -> str:
        """Return the elapsed time followed by `describe()`: `6 h 12 min; 3 recoveries cost ...`."""
        return "; ".join(filter(None, (duration(self.seconds), self.describe())))

    def describe(self) -> str:
        """Return a clause such as `3 recoveries cost 4 s and 312 repeated steps; goodput 99.2 %`, or ""."""
        parts = []
        if self.recoveries:
            steps = f" and {self.repeated_steps} repeated steps" if self.repeated_steps else ""
            recoveries = f"{self.recoveries} recoveries" if self.recoveries > 1 else "1 recovery"
            parts.append(f"{recoveries} cost {duration(self.recovery_seconds)}{steps}")
        if self.goodput:  # 0 if the program has reported only one step
            parts.append(f"goodput {100 * self.goodput:.1f} %")
        return "; ".join(parts)


class StepCount:
    """Counts repeated steps, and the seconds spent on new ones."""

    def __init__(self) -> None:
        self.repeated, self.productive = 0, 0.0
        self._generation = 0
        #: `repeated`, `productive` and the highest step before the current generation.
        self._before = 0, 0.0, 0

    def reached(self, event: StepReached, highest: int) -> None:
        """Record a step report. `highest` is the run's highest step before this report."""
        if event.generation > self._generation:
            self._generation, self._before = event.generation, (self.repeated, self.productive, highest)
        repeated, productive, highest = self._before
        made = event.step - event.first
        if event.generation == self._generation and made > 0:
            again = max(0, min(event.step, highest) - event.first)
            self.repeated = repeated + again
            self.productive = productive + event.seconds * (made - again) / made


def duration(seconds: float) -> str:
    """Return a duration as text, such as `6 h 12 min` or `0.3 s`."""
    if seconds < 59.5:
        return f"{round(seconds, 1 if seconds < 9.95 else 0):g} s"
    for unit, name, smaller, smaller_name in ((86400, "d", 3600, "h"), (3600, "h", 60, "min"), (60, "min", 1, "s")):
        whole, rest = divmod(round(seconds / smaller), unit // smaller)
        if whole:
            return f"{whole} {name} {rest} {smaller_name}" if rest else f"{whole} {name}"
    raise AssertionError(seconds)
