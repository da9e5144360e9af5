"""The values that the caller of a run receives: a `Report` during the run, and a `RunResult` at the end."""

from __future__ import annotations

import html
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar, overload

from raylaunch._internal.costs import Costs, Recovery

# The default lets an annotation omit the type argument. At run time, it would need Python 3.13.
if TYPE_CHECKING:
    import typing_extensions

    Value_co = typing_extensions.TypeVar("Value_co", covariant=True, default=Any)
else:
    Value_co = TypeVar("Value_co", covariant=True)


@dataclass(frozen=True, repr=False)
class RunResult(Sequence[Value_co]):
    """The result of a successful run. It is a sequence of the return values of `train_fn`, indexed by rank.

    If `train_fn` returns a float, the type of the result is `RunResult[float]`. A notebook displays the result as a
    table that summarizes the run.

    Example:
        Print the return value of rank 0 and the number of restarts::

            result = raylaunch.run(train, num_workers=4)
            print(result[0], result.restarts)

        Plot a loss that the ranks have passed to `Context.report`::

            pandas.DataFrame(result.history).plot(x="step", y="loss")

    Attributes:
        values: The return values, one for each rank. Any tensors in them are on the CPU.
        run_id: The id of the run.
        world_size: The number of ranks in the last generation.
        generation: The number of the last generation, which is 1 if the process group was never re-formed.
        restarts: The total number of restarts after failures. It can exceed `max_restarts`, which limits only the
            restarts without progress.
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
    restarts: int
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
        return f"<RunResult of {self.run_id}: values of {len(self.values)} rank(s), restarts={self.restarts}>"

    def _repr_html_(self) -> str:
        """Return a summary table for a notebook. The table omits the return values, which may be large."""
        rows = [
            ("Run", self.run_id),
            ("World size", str(self.world_size)),
            ("Restarts", str(self.restarts)),
            ("Time", self.costs.with_time()),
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
