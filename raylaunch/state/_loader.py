"""The public class `Loader`. It delegates to `_loop/`, which tracks the position and takes batches from `_data/`."""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader

from raylaunch._internal.failures.errors import StateError
from raylaunch._public import set_public_module
from raylaunch.state._loop.iteration import TrainingLoop
from raylaunch.state._steps import Steps

if TYPE_CHECKING:
    from raylaunch.state._loop.loaders import Source


class Loader:
    """A data loader whose position is saved and restored by a State. Create it with `State.loader`.

    For a gradient that is the same at any world size, take the batches from `steps`. The loader itself yields batches
    without weights.

    Inside a loop over `State.epochs`, iterate over the loader once per epoch. It yields `(index, batch)` pairs, where
    `index` is the batch's position in the epoch. After a resume, the index continues from the saved position, whereas
    `enumerate` would restart at 0. In a loop over `State.steps`, use `endless` instead.

    Each batch is a slice of a global batch, which holds the samples of one optimizer step. With the default
    `collate_fn`, its tensors have the shape `(global_batch_size / (world_size * batches_per_step), ...)`. `len(loader)`
    is the number of batches in a full epoch, and `len(loader) // loader.batches_per_step` is the number of steps.
    Samples at the end of an epoch that don't fill a whole step are dropped. The loader of a shard of Ray Data has no
    length, and its last batch of an epoch may be short.

    If a State has several loaders, the loader that was created first defines the epochs and the steps. To read a second
    loader alongside the first, either take batches from `second.endless()` inside the loop, or iterate over
    `zip(first, second)`, in this order.

    Example:
        ::

            loader = state.loader(dataset, global_batch_size=512)
            for epoch in state.epochs(90):
                for index, batch in loader:
                    train_step(batch)

    Attributes:
        dataset: The data set that was passed to `State.loader`. The program may change its contents between epochs.
        sampler: The `sampler` argument, or None.
        batch_sampler: The `batch_sampler` argument, or None.
    """

    def __init__(self, source: Source, loop: TrainingLoop, *, is_pipeline: bool) -> None:
        self.dataset = source.dataset
        self.sampler = source.sampler if source.order.sampler == "sampler" else None
        self.batch_sampler = source.sampler if source.order.sampler == "batch_sampler" else None
        self._source = source
        self._is_pipeline = is_pipeline
        self._loop = loop

    @property
    def batches_per_step(self) -> int:
        """The number of batches into which each rank's share of a global batch is divided.

        This is the smallest number that keeps the batches within `micro_batch_size`, and 1 without that argument. It is
        the same on all ranks, and changes with the world size. A further loader of a State has at least the number of
        the first loader, so that the program can take one batch from each loader in turn.
        """
        self._loop.checks.unprepared_sources.discard(self._source)
        return self._source.batches_per_step

    def __setattr__(self, name: str, value: Any) -> None:
        """Raise `StateError` for an assignment such as `loader.dataset = other`, which would have no effect."""
        is_initialized = "_loop" in vars(self)
        is_argument = name in (
            "global_batch_size",
            "micro_batch_size",
            *inspect.signature(DataLoader.__init__).parameters,
        )
        if is_initialized and is_argument:
            raise StateError(
                f"loader.{name} can't be assigned. Change the object that you have passed to state.loader, such as the"
                " indices of a Subset or the batch_size of a BatchSampler"
            )
        super().__setattr__(name, value)

    def __len__(self) -> int:
        """Return the number of batches in a full epoch of the present data, regardless of the current position.

        Raises:
            TypeError: The sampler has no length, or the loader reads a shard of Ray Data.
        """
        return len(Steps(self._source, self._loop, count=None, no_sync=())) * self._source.batches_per_step

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        """Yield an `(index, batch)` pair for each remaining batch of the current epoch.

        Raises:
            PlannedExit: The rank must exit for a planned change or a stop. The state has been saved.
            StateError: The loader is iterated outside a loop over `State.epochs`, or twice in one epoch; the epoch is
                too short for one step; the sampler's order isn't repeatable or differs between the ranks; or another
                loader begins or ends before the first loader. Or an entry can't be saved.
        """
        # As a generator, this method does nothing until the first batch is requested. That matters because `tqdm.auto`
        # creates an extra iterator that it never uses.
        if not self._source.drop_last:
            raise StateError("drop_last=False: the batches of the last step need weights. Iterate over loader.steps()")
        self._loop.micro_batches.require_steps(self._source)
        self._source.warn_about_repeated_samples()
        yield from self._loop.epoch_batches(self._source)

    def steps(self, *, count: Callable[[Any], Any] | None = None, no_sync: Any = None) -> Steps:
        """Return the loader's optimizer steps, whose gradients are those of one process with the whole global batch.

        Each step consists of `(batch, weight)` pairs. Multiply each batch's mean loss by its weight. All ranks get the
        same number of pairs, so a rank that has nothing to contribute gets a repeated batch with the weight 0. A step
        whose count is 0 on all ranks has no pairs.

        All batches of a step are loaded before its first pair, so `prefetch_factor` is raised to cover a whole step.

        Example:
            ::

                steps = loader.steps(no_sync=model)
                for epoch in state.epochs(90):
                    for index, batches in steps:
                        for batch, weight in batches:
                            (compute_loss(model, batch) * weight).backward()
                        optimizer.step()
                        optimizer.zero_grad()

        Args:
            count: Returns the number by which a batch's loss has been divided, such as the number of its target tokens.
                With None, that is the number of samples. A function costs one all-reduce in host memory for each step.
                A causal model of Transformers shifts its labels, so count `(batch["labels"][:, 1:] != -100).sum()`.
            no_sync: A DDP model, or a list of them, whose gradients are averaged only in the last batch of a step.
                This saves time, and doesn't change the result.

        Raises:
            StateError: An argument is invalid, or the entries are the stages of a pipeline. The loop raises this error
                if an optimizer steps inside the loop over a step's batches, or after a `break` has omitted some.
        """
        if self._is_pipeline:
            raise StateError(
                "a pipeline's schedule divides each batch and scales the gradients itself, so it can't use the weights"
                " of loader.steps(). Iterate over the loader itself, without micro_batch_size"
            )
        steps = Steps(self._source, self._loop, count=count, no_sync=() if no_sync is None else no_sync)
        self._source.prefetch_whole_steps()
        self._loop.checks.unprepared_sources.discard(self._source)
        return steps

    def endless(self) -> Iterator[Any]:
        """Return an infinite iterator over the batches of all epochs, for use in a loop over `State.steps`.

        The iterator yields batches without indices. A step may take any multiple of `batches_per_step` batches, but all
        ranks must take the same number, and a resize must not change the multiple. No sample is dropped, because the
        last global batch of an epoch is filled from the next epoch. All loaders except the first can also be read in
        this way in a loop over `State.epochs`. A step that makes no update may end in the middle of a global batch,
        whose other batches are then dropped.

        Example:
            ::

                batches = state.loader(dataset, global_batch_size=128).endless()
                for step in state.steps(100_000):
                    train_step(next(batches))

        Raises:
            StateError: Raised by the iterator if a batch is requested outside the loop, if the data set shrinks
                during an epoch, or if the sampler's order isn't repeatable or differs between the ranks.
        """
        self._loop.status.reraise_planned_exit()
        self._loop.micro_batches.require_steps(self._source)
        self._source.warn_about_repeated_samples()
        # Unlike a generator, this iterator remains usable after it has raised an exception.
        return map(self._loop.loaders.next_batch, itertools.repeat(self._source))


set_public_module("raylaunch.state", Loader)
