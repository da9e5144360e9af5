"""The values that the caller of a run receives: a `Report` during the run, and a `RunResult` at the end.

The coordinator computes the `Costs` of a run also for messages and the status. They never affect a decision (ADR 30).
"""

from __future__ import annotations

import html
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar, overload

from raylaunch._internal.text import describe_recovery_parts, duration, plural

# The default lets an annotation omit the type argument. At run time, it would need Python 3.13.
if TYPE_CHECKING:
    import typing_extensions

    Value_co = typing_extensions.TypeVar("Value_co", covariant=True, default=Any)
else:
    Value_co = TypeVar("Value_co", covariant=True)


@dataclass(frozen=True)
class Recovery:
    """The cost of recovering from one failure.

    Attributes:
        generation: The generation that was formed after the failure.
        cause: A description of the failure.
        total_seconds: The time from the failure to the next completed step, or to the next failure if that came first.
            If no step was observed, as in a program without a torch optimizer, this equals `reforming_seconds`.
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
                print(f"{recovery.cause}: {recovery.total_seconds:.1f} s")
    """

    generation: int
    cause: str
    total_seconds: float
    world_size: int
    reforming_seconds: float = 0.0
    setup_seconds: float | None = None
    repeated_steps: int | None = None


@dataclass(frozen=True)
class Costs:
    """The elapsed time of a run, and how much of that time was lost to failures.

    Attributes:
        elapsed_seconds: The time since the run was requested, including Ray's startup if the run has started Ray.
        recovery_count: The number of recoveries, including a recovery that is still in progress.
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
    recovery_count: int = 0
    recovery_seconds: float = 0.0
    reforming_seconds: float = 0.0
    setup_seconds: float | None = 0.0
    repeated_steps: int | None = None
    repeated_seconds: float | None = None
    goodput: float | None = None
    outage_seconds: float = 0.0

    def _with_time(self) -> str:
        """Return the elapsed time followed by `describe()`, for example `6 h 12 min; 3 recoveries cost ...`."""
        elapsed_time = duration(self.elapsed_seconds)
        summary = self.describe()
        return f"{elapsed_time}; {summary}" if summary else elapsed_time

    def describe(self) -> str:
        """Return a summary such as `1 recovery cost 9 s (re-forming 1 s, set-up 8 s); goodput 99.2 %`.

        The summary is empty if the run had no recovery and no outage, and repeated no step.
        """
        parts = []
        if self.recovery_count:
            recoveries = plural(self.recovery_count, "recovery", "recoveries")
            total = duration(self.recovery_seconds)
            if self.setup_seconds is None:
                total = f"at least {total}"
            breakdown = describe_recovery_parts(self.reforming_seconds, self.setup_seconds)
            parts.append(f"{recoveries} cost {total} ({breakdown})")

        if self.repeated_steps:
            steps = plural(self.repeated_steps, "repeated step")
            if self.repeated_seconds:
                parts.append(f"{steps} cost {duration(self.repeated_seconds)}")
            else:  # The time of a generation's first step counts as setup time.
                parts.append(f"{steps}, whose time is part of the set-up")

        if self.outage_seconds:
            parts.append(f"outages cost {duration(self.outage_seconds)}")

        has_lost_time = self.recovery_count or self.outage_seconds
        if self.goodput is None and self.recovery_count:
            parts.append("repeated steps and goodput unknown")
        elif self.repeated_steps or (has_lost_time and self.goodput):
            percent = 100 * (self.goodput or 0.0)
            parts.append(f"goodput {percent:.1f} %")
        return "; ".join(parts)


@dataclass(frozen=True, repr=False)
class RunResult(Sequence[Value_co]):
    """The result of a successful run. It is a sequence of the return values of `train_fn`, indexed by rank.

    If `train_fn` returns a float, the type of the result is `RunResult[float]`. A notebook displays the result as a
    table that summarizes the run.

    Example:
        Print the return value of rank 0 and the number of restarts::

            result = raylaunch.run(train, num_workers=4)
            print(result[0], result.restart_count)

        Plot a loss that the ranks have passed to `Context.report`::

            pandas.DataFrame(result.history).plot(x="step", y="loss")

    Attributes:
        values (tuple): The return values, one for each rank. Any tensors in them are on the CPU.
        run_id: The id of the run.
        world_size: The number of ranks in the last generation.
        generation: The number of the last generation, which is 1 if the process group was never re-formed.
        restart_count: The total number of restarts after failures. It can exceed `max_restarts`, which limits only
            the restarts without progress.
        journal: The path of the journal, the file that records the events of the run.
        recoveries: The cause and the cost of each recovery from a failure.
        costs: The duration of the run, the total cost of its recoveries, and its goodput.
        metrics: The metrics of rank 0's last call of `Context.report` in this run, or an empty dict without a call.
        history: A dict for each call of `Context.report` on rank 0 in this run, with the keys "step" and "generation"
            and the reported metrics. If steps are repeated after a restart, their new reports replace their old
            reports. Reports without a step aren't replaced. When the history exceeds about 100,000 reports (32 MiB),
            frequent reports, such as the loss of each step, are downsampled to leave room for rare reports, such as
            validation results.
    """

    values: tuple[Value_co, ...]
    run_id: str
    world_size: int
    generation: int
    restart_count: int
    journal: str
    recoveries: tuple[Recovery, ...] = field(default=())
    costs: Costs = field(default_factory=Costs)
    metrics: dict[str, Any] = field(default_factory=dict, hash=False)
    history: list[dict[str, Any]] = field(default_factory=list, hash=False)

    @overload
    def __getitem__(self, rank: int) -> Value_co: ...
    @overload
    def __getitem__(self, rank: slice) -> tuple[Value_co, ...]: ...
    def __getitem__(self, rank: int | slice) -> Value_co | tuple[Value_co, ...]:
        return self.values[rank]

    def __repr__(self) -> str:
        return f"<RunResult of {self.run_id}: values of {len(self.values)} rank(s), restart_count={self.restart_count}>"

    def _repr_html_(self) -> str:
        """Return a summary table for a notebook. The table omits the return values, which may be large."""
        rows = [
            ("Run", self.run_id),
            ("World size", str(self.world_size)),
            ("Restarts", str(self.restart_count)),
            ("Time", self.costs._with_time()),
        ]
        if self.recoveries:
            rows.append(("Last failure", self.recoveries[-1].cause))
        rows.append(("Full report", f"raylaunch report {shlex.quote(self.journal)}"))

        html_rows = [f"<tr><th>{name}</th><td>{html.escape(value)}</td></tr>" for name, value in rows]
        return f"<table>{''.join(html_rows)}</table>"

    def __len__(self) -> int:
        return len(self.values)

    def __iter__(self) -> Iterator[Value_co]:
        return iter(self.values)


@dataclass(frozen=True)
class Report:
    """The metrics from one call of `Context.report`. The `on_report` callback receives this object.

    Example:
        Print each reported loss in the driver::

            def print_loss(report):
                print(report.rank, report.step, report.metrics["loss"])

            raylaunch.run(train, num_workers=4, on_report=print_loss)

    Attributes:
        metrics: The reported values, by name. Tensors, NumPy values and tuples arrive as Python numbers and lists.
        rank: The rank that sent the report.
        generation: The generation of that rank. After a failure, the next generation repeats the steps that weren't
            saved, and so reports them again.
        step: The latest step that the rank had recorded through `State.steps`, `Context.between_steps` or
            `Context.progress`, or None if it hadn't recorded a step.
    """

    metrics: dict[str, Any]
    rank: int
    generation: int
    step: int | None
