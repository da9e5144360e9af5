"""Describes how a dataset of Ray Data is divided among the ranks. `raylaunch._client` exports `CustomSplit`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, kw_only=True)
class CustomSplit:
    """A value for the `datasets` of `raylaunch.run`, with which `raylaunch.train` divides a dataset in its own way.

    Example:
        Let each rank read the whole dataset::

            whole = CustomSplit(dataset=rows, split=lambda dataset, nodes: [dataset.iterator() for _ in nodes])
            raylaunch.run(train, datasets={"validation": whole}, num_workers=4)

    Attributes:
        dataset: The `ray.data.Dataset`.
        split: A function that takes the dataset and the node id of each rank, and returns a `DataIterator` for each
            rank. An actor on the driver's node calls the function for each generation.
        is_streaming: Whether `split` returns the result of `streaming_split(..., equal=True)`, and reads no data. Only
            such a split is prepared together with the spares, and can be passed to `State.loader`.
        transform: The function of a pair `(dataset, function)`, whose result is split instead of `dataset`. A resumed
            epoch omits its trained rows before this function's steps.
    """

    dataset: Any
    split: Callable[[Any, list[str]], list[Any]]
    is_streaming: bool = False
    transform: Callable[[Any], Any] | None = None

    def transformed(self, rows: Any) -> Any:
        """Return the dataset to split, given `dataset` or a part of it."""
        return rows if self.transform is None else self.transform(rows)


def as_split(source: Any) -> CustomSplit:
    """Return the split for a value of `datasets`."""
    if isinstance(source, CustomSplit):
        return source
    if isinstance(source, tuple) and len(source) == 2 and callable(source[1]):
        return CustomSplit(dataset=source[0], split=_split_evenly, is_streaming=True, transform=source[1])
    return CustomSplit(dataset=source, split=_split_evenly, is_streaming=True)


def _split_evenly(dataset: Any, nodes: list[str]) -> list[Any]:
    return list(dataset.streaming_split(len(nodes), equal=True, locality_hints=nodes))
