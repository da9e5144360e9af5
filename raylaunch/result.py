"""The values that a run gives to its caller: a `RunResult` at its end, and each `Report` while it runs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, overload

from raylaunch.core.protocol.costs import Costs, Recovery


@dataclass(frozen=True, repr=False)
class RunResult(Sequence[Any]):
    """The result of a run: a sequence of train_fn's return values by rank, with information about the run.

    Attributes:
        values: the return values, by rank. Their tensors are on the CPU.
        run_id: the run's id.
        world_size: the number of workers in the last generation.
        generation: the number of the last generation; 1 if the group was never re-formed. In a launcher the numbers
            continue from run to run.
        restarts: the number of restarts after failures. It can exceed `max_restarts`, which progress renews.
        journal: path of the journal, which the runs of a launcher share.
        recoveries: the cause and the costs of each recovery from a failure.
        costs: the run's time, the totals of its recoveries, and its goodput.
    """

    values: tuple[Any, ...]
    run_id: str
    world_size: int
    generation: int
    restarts: int
    journal: str
    recoveries: tuple[Recovery, ...] = field(default=())
    costs: Costs = field(default_factory=Costs)

    @overload
    def __getitem__(self, rank: int) -> Any: ...
    @overload
    def __getitem__(self, rank: slice) -> tuple[Any, ...]: ...
    def __getitem__(self, rank: int | slice) -> Any:
        return self.values[rank]

    def __repr__(self) -> str:
        return f"<RunResult of {self.run_id}: values of {len(self.values)} rank(s), restarts={self.restarts}>"

    def _repr_html_(self) -> str | None:
        """Return the run's report for a notebook, or None if it can't be rendered on this machine."""
        from raylaunch.cli.report import framed

        return framed(self.journal)

    def __len__(self) -> int:
        return len(self.values)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.values)


@dataclass(frozen=True)
class Report:
    """The metrics of one call of `Context.report`, as `on_report` gets them.

    Attributes:
        metrics: the values by name. Tensors and numpy's scalars have become Python's numbers, and tuples lists.
        rank: the rank that has reported them.
        generation: its generation. After a failure, the steps since the last checkpoint are reported again.
        step: the rank's last step from `State.steps`, `Context.between_steps` or `Context.progress`. None: it had none.
    """

    metrics: dict[str, Any]
    rank: int
    generation: int
    step: int | None
