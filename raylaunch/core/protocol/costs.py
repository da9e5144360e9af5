"""A run's cost accounting: elapsed time, recoveries, repeated steps and goodput (ADR 30).

Nothing here affects a decision. What isn't known is None.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Recovery:
    """What one failure has cost.

    Attributes:
        generation: the generation that was formed after it.
        cause: what failed, and why.
        seconds: from the failure to the next finished step, or to the next failure if that came first. If no step was
            seen, as in a program without a torch optimizer, this is only `reforming_seconds`.
        world_size: the number of ranks of that generation.
        reforming_seconds: from the failure until all new ranks had started, including the wait for the old ones.
        setup_seconds: from then until the first step had finished: imports, loading, compiling. None: there was none.
        repeated_steps: the steps that were made again, because they came after the last checkpoint. None: unknown.
    """

    generation: int
    cause: str
    seconds: float
    world_size: int
    reforming_seconds: float = 0.0
    setup_seconds: float | None = None
    repeated_steps: int | None = None


@dataclass(frozen=True)
class Costs:
    """What a run has cost so far.

    Attributes:
        seconds: the time since the run was requested, including Ray's start if raylaunch has started Ray for the run.
        recoveries: the number of recoveries, including one that is going on.
        recovery_seconds: their total duration. A lower bound if `setup_seconds` is None.
        reforming_seconds: the part of it until the new ranks had started.
        setup_seconds: the rest, in which the program set itself up. None: unknown, because no step followed.
        repeated_steps: the steps that were made again after restarts. None: unknown.
        repeated_seconds: the time that they took. None: unknown.
        goodput: the share of the time that was spent on new steps, from 0 to 1. None: unknown.
    """

    seconds: float = 0.0
    recoveries: int = 0
    recovery_seconds: float = 0.0
    reforming_seconds: float = 0.0
    setup_seconds: float | None = 0.0
    repeated_steps: int | None = None
    repeated_seconds: float | None = None
    goodput: float | None = None

    def with_time(self) -> str:
        """Return the elapsed time followed by `describe()`: `6 h 12 min; 3 recoveries cost ...`."""
        return "; ".join(filter(None, (duration(self.seconds), self.describe())))

    def describe(self) -> str:
        """Return a clause such as `1 recovery cost 9 s (re-forming 1 s, set-up 8 s); goodput 99.2 %`, or ""."""
        parts = []
        if self.recoveries:
            recoveries = f"{self.recoveries} recoveries" if self.recoveries > 1 else "1 recovery"
            total = f"{'at least ' if self.setup_seconds is None else ''}{duration(self.recovery_seconds)}"
            parts.append(f"{recoveries} cost {total} ({describe_parts(self.reforming_seconds, self.setup_seconds)})")
        if self.repeated_steps:
            steps = f"{self.repeated_steps} repeated step{'s'[: self.repeated_steps != 1]}"
            seconds = self.repeated_seconds  # a generation's first step is part of its set-up
            parts.append(f"{steps} cost {duration(seconds)}" if seconds else f"{steps} during the set-up")
        if self.goodput is None and self.recoveries:
            parts.append("repeated steps and goodput unknown")
        elif self.goodput or self.repeated_steps:  # otherwise there was only one step
            parts.append(f"goodput {100 * (self.goodput or 0.0):.1f} %")
        return "; ".join(parts)


@dataclass(frozen=True)
class Saved:
    """What a run's `raylaunch.State` has saved, at the last reported step."""

    #: The steps of the last committed snapshot and checkpoint; None: there is none.
    snapshot_step: int | None
    checkpoint_step: int | None
    #: The finished steps that a failure would cost, and those that it would cost if the snapshots were lost too.
    steps_at_risk: int
    steps_since_checkpoint: int
    #: The measured share of its loop's time for which it has blocked training, in all generations. None: no step yet.
    overhead: float | None


def describe_parts(reforming: float, setup: float | None) -> str:
    """Return the parts of a recovery as text."""
    return f"re-forming {duration(reforming)}, set-up {'unknown' if setup is None else duration(setup)}"


def duration(seconds: float) -> str:
    """Return a duration as text, such as `6 h 12 min` or `0.3 s`."""
    if seconds < 59.5:
        return f"{round(seconds, 1 if seconds < 9.95 else 0):g} s"
    for unit, name, smaller, smaller_name in ((86400, "d", 3600, "h"), (3600, "h", 60, "min"), (60, "min", 1, "s")):
        whole, rest = divmod(round(seconds / smaller), unit // smaller)
        if whole:
            return f"{whole} {name} {rest} {smaller_name}" if rest else f"{whole} {name}"
    raise AssertionError(seconds)
