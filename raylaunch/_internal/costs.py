"""A run's cost accounting: elapsed time, recoveries, repeated steps and goodput (ADR 30).

The coordinator computes these figures for messages, the status and `RunResult`. They never affect a decision.
"""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch._internal.text import duration, plural


@dataclass(frozen=True)
class Recovery:
    """The cost of recovering from one failure.

    Attributes:
        generation: The generation that was formed after the failure.
        cause: A description of the failure.
        seconds: The time from the failure to the next completed step, or to the next failure if that came first. If no
            step was observed, as in a program without a torch optimizer, this equals `reforming_seconds`.
        world_size: The number of ranks in the new generation.
        reforming_seconds: The time from the failure until all new ranks had started. It includes the wait for the old
            ranks to exit.
        setup_seconds: The time from the start of the new ranks to the end of their first step, which is spent on
            imports, loading and compiling. None if no step was observed.
        repeated_steps: The number of steps that had to be repeated because they hadn't been saved. None if the number
            is unknown.

    Example:
        Print the cost of each failure in a run::

            result = raylaunch.run(train, num_workers=4, max_restarts=3)
            for recovery in result.recoveries:
                print(f"{recovery.cause}: {recovery.seconds:.1f} s")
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
    """The elapsed time of a run, and how much of that time was lost to failures.

    Attributes:
        elapsed_seconds: The time since the run was requested, including Ray's startup if the run has started Ray.
        recoveries: The number of recoveries, including a recovery that is still in progress.
        recovery_seconds: The total duration of the recoveries. This is a lower bound if `setup_seconds` is None.
        reforming_seconds: The part of `recovery_seconds` that passed before the new ranks had started.
        setup_seconds: The rest of `recovery_seconds`, in which the program prepared and ran its first step. None if no
            step was observed after a recovery.
        repeated_steps: The number of steps that were repeated after restarts, or None if it is unknown.
        repeated_seconds: The time spent on repeated steps, or None if it is unknown.
        goodput: The fraction of the elapsed time that was spent on new steps, from 0 to 1, or None if it is unknown.
        outage_seconds: The time during training in which one of the ranks' nodes was unreachable, for example because
            of a network outage. An outage that has caused a restart is a part of `recovery_seconds` instead.

    Example:
        Print a summary after a run::

            result = raylaunch.run(train, num_workers=4, max_restarts=3)
            print(result.costs.describe())
    """

    elapsed_seconds: float = 0.0
    recoveries: int = 0
    recovery_seconds: float = 0.0
    reforming_seconds: float = 0.0
    setup_seconds: float | None = 0.0
    repeated_steps: int | None = None
    repeated_seconds: float | None = None
    goodput: float | None = None
    outage_seconds: float = 0.0

    def with_time(self) -> str:
        """Return the elapsed time followed by `describe()`, for example `6 h 12 min; 3 recoveries cost ...`."""
        elapsed_time = duration(self.elapsed_seconds)
        summary = self.describe()
        return f"{elapsed_time}; {summary}" if summary else elapsed_time

    def describe(self) -> str:
        """Return a summary such as `1 recovery cost 9 s (re-forming 1 s, set-up 8 s); goodput 99.2 %`.

        The summary is empty if the run had no recovery and no outage, and repeated no step.
        """
        parts = []
        if self.recoveries:
            recoveries = plural(self.recoveries, "recovery", "recoveries")
            total = duration(self.recovery_seconds)
            if self.setup_seconds is None:
                total = f"at least {total}"
            breakdown = describe_parts(self.reforming_seconds, self.setup_seconds)
            parts.append(f"{recoveries} cost {total} ({breakdown})")

        if self.repeated_steps:
            steps = plural(self.repeated_steps, "repeated step")
            if self.repeated_seconds:
                parts.append(f"{steps} cost {duration(self.repeated_seconds)}")
            else:  # The time of a generation's first step counts as setup time.
                parts.append(f"{steps} during the set-up")

        if self.outage_seconds:
            parts.append(f"outages cost {duration(self.outage_seconds)}")

        has_lost_time = self.recoveries or self.outage_seconds
        if self.goodput is None and self.recoveries:
            parts.append("repeated steps and goodput unknown")
        elif self.repeated_steps or (has_lost_time and self.goodput):
            percent = 100 * (self.goodput or 0.0)
            parts.append(f"goodput {percent:.1f} %")
        return "; ".join(parts)


@dataclass(frozen=True)
class Saved:
    """Describes how much of a run's progress `raylaunch.State` had saved at the last reported step."""

    #: The step of the last committed snapshot, or None if there is no snapshot.
    snapshot_step: int | None
    #: The step of the last committed checkpoint, or None if there is no checkpoint.
    checkpoint_step: int | None
    #: The number of completed steps that would have to be repeated after a failure.
    steps_at_risk: int
    #: The number of completed steps that would have to be repeated if the snapshots were lost too.
    steps_since_checkpoint: int
    #: The measured fraction of the training loop's time that was blocked by saving, over all generations. None before
    #: the first step.
    overhead: float | None


def describe_parts(reforming: float, setup: float | None) -> str:
    """Format the two parts of a recovery's duration, for example as `re-forming 1 s, set-up 8 s`."""
    setup_text = "unknown" if setup is None else duration(setup)
    return f"re-forming {duration(reforming)}, set-up {setup_text}"
