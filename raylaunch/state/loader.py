"""`Loader`: the public face of the batches that `State.loader` returns."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from raylaunch.state.data import BatchSource
from raylaunch.state.loop import Loop


class Loader:
    """The batches of a training, whose position is saved by its State. `State.loader` creates it.

    Inside of a loop over `State.epochs`, iterate the loader itself. It yields the index of each batch in its epoch, and
    the batch. After a resume, the index continues where it was, whereas `enumerate` would begin at 0.

        for epoch in state.epochs(90):
            for index, batch in loader:
                train_step(batch)

    `len(loader)` is the number of batches in a whole epoch. An epoch drops its incomplete last step.

    Attributes:
        dataset: The data set.
    """

    def __init__(self, source: BatchSource, loop: Loop) -> None:
        self.dataset = source.dataset
        self._order = source.order
        self._loop = loop

    def __len__(self) -> int:
        return self._order.batches_left(0)

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        # A generator begins only at its first batch. `tqdm.auto` creates an iterator that it never uses.
        yield from self._loop.epoch_batches()

    def endless(self) -> Iterator[Any]:
        """Return an iterator of the batches of all epochs, for a loop over `State.steps`.

            batches = state.loader(dataset, global_batch_size=128).endless()
            for step in state.steps(100_000):
                train_step(next(batches))

        A step may take any number of batches, but all ranks must take the same number. No sample is dropped: the last
        batch of an epoch is filled from the next epoch.

        Raises:
            StateUsageError: The iterator raises this error if a batch is taken outside of the loop.
        """
        self._loop.raise_planned_exit_again()
        return _EndlessBatches(self._loop)


class _EndlessBatches:
    """Unlike a generator, this iterator can still be used after the program has caught one of its exceptions."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop

    def __iter__(self) -> _EndlessBatches:
        return self

    def __next__(self) -> Any:
        return self._loop.next_batch()
