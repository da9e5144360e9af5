"""A batch sampler that resumes the training loader in the middle of an epoch, at any world size.

_loader.py installs `ResumableBatchSampler` in each training loader. The sampler solves two problems.

To repeat the order of an interrupted epoch, it records the states of the random generators at the moment when the epoch
is shuffled. After a restart, it shuffles again from those states and skips the finished batches.

To keep the steps the same at a new world size, it computes the batches that all ranks would have had at the *initial*
world size, with which training began. It then distributes these batches round-robin among the current ranks. Each step
thus keeps its samples, and each batch keeps its weight in the loss.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from raylaunch._internal.failures.errors import StateError
from raylaunch._internal.private_apis import torch_private
from raylaunch.integrations._common import warn_once
from raylaunch.integrations.lightning._support import WRAPPED_SAMPLER
from raylaunch.state._framework import derive_seed, is_restart

#: These samplers shuffle when their first index is requested, using either torch's global generator or their own.
_RANDOM_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


@dataclass(frozen=True, kw_only=True)
class BatchOrder:
    """The settings that determine the batches of all ranks. The fields are saved in checkpoints."""

    #: The number of data-parallel ranks for which the batches are formed.
    ranks: int
    batch_size: int
    #: The number of samples in an epoch.
    length: int
    #: Whether one of `_RANDOM_SAMPLERS` chooses the samples.
    is_random: bool
    #: The settings of the `DistributedSampler` that divides the samples. Without such a sampler, the seed is None.
    seed: int | None = None
    shuffle: bool = False
    drop_last: bool = False
    #: The program's seed for torch. A random sampler's order follows from it at another world size.
    torch_seed: int = field(default=0, compare=False)


class _ResumePoint(NamedTuple):
    """Where the next iteration of a `ResumableBatchSampler` begins."""

    position: dict[str, Any]
    finished_batches: int


def loader_fallback_reason(loader: Any, *, rank: int, world_size: int) -> str | None:
    """Return the reason why a loader can't resume in the middle of an epoch, or None if it can."""
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        return f"the training loader is a {type(loader).__name__}"
    if isinstance(loader.dataset, IterableDataset):
        return "the training data set is iterable"
    if type(loader.batch_sampler) is not BatchSampler:
        return "the training loader doesn't form its batches with torch's BatchSampler"

    sampler = loader.batch_sampler.sampler
    selector = base_sampler(sampler)
    if selector is not None and type(selector) not in (SequentialSampler, *_RANDOM_SAMPLERS):
        return f"the order of the sampler {type(selector).__name__} is unknown"

    if isinstance(sampler, DistributedSampler):
        is_sharded_correctly = sampler.rank == rank and sampler.num_replicas == world_size
    else:
        is_sharded_correctly = rank == 0 and world_size == 1
    if not is_sharded_correctly:
        return "no DistributedSampler divides the training data among the data-parallel ranks"
    return None


def with_batch_sampler(loader: Any, batch_sampler: ResumableBatchSampler) -> Any:
    """Return a copy of a loader that uses the given batch sampler."""
    # Copy the loader instead of constructing it, because a subclass may take unknown arguments.
    new_loader = copy.copy(loader)
    vars(new_loader)["batch_sampler"] = batch_sampler  # DataLoader forbids assigning this attribute.
    torch_private.forget_persistent_workers(new_loader)
    return new_loader


def base_sampler(sampler: Any) -> Any:
    """Return the sampler that selects the samples before they are divided among the ranks.

    The result is None for a plain `DistributedSampler`, which divides the whole data set.
    """
    if type(sampler).__name__ == "DistributedSamplerWrapper":
        return getattr(sampler.dataset, WRAPPED_SAMPLER, sampler)
    return None if type(sampler) is DistributedSampler else sampler


class ResumableBatchSampler:
    """A batch sampler that records how an epoch was shuffled, and can replay the epoch from any batch.

    Args:
        loader: A supported loader, that is, one for which `loader_fallback_reason` returns None.
        trainer: The `Trainer`, which provides the current epoch.
        rank: The data-parallel rank.
        world_size: The number of data-parallel ranks.
        initial_order: The saved order with which training began, or None if training is beginning now.
        limit: The user's `limit_train_batches`. At the initial world size, Lightning applies the limit. At any other
            size, this class applies it.
    """

    def __init__(
        self, loader: Any, *, trainer: Any, rank: int, world_size: int, initial_order: BatchOrder | None, limit: float
    ) -> None:
        self._original_batch_sampler = loader.batch_sampler
        # Mirror BatchSampler's attributes: Lightning calls `sampler.set_epoch`, and user code may read the others.
        self.sampler = self._original_batch_sampler.sampler
        self.batch_size = self._original_batch_sampler.batch_size
        self.drop_last = self._original_batch_sampler.drop_last

        self._trainer = trainer
        self._rank = rank
        self._world_size = world_size
        self._base_sampler = base_sampler(self.sampler)
        self.order = self._order_of_loader()

        #: Whether this class forms the batches itself, instead of passing on the original sampler's batches.
        self._is_redistributed = False
        if initial_order is not None:
            self.order = replace(self.order, torch_seed=initial_order.torch_seed)
            has_size_changed = initial_order.ranks != world_size
            # With a single rank, Lightning may or may not use a DistributedSampler.
            had_distributed_sampler = initial_order.seed is not None
            has_distributed_sampler = self.order.seed is not None
            if has_size_changed or had_distributed_sampler != has_distributed_sampler:
                self._is_redistributed = True
                self._adopt_initial_order(initial_order, generator=loader.generator)
        self._limit = limit if self.order.ranks != world_size else 1.0

        # The loader and its sampler may share a generator, so remove duplicates.
        generators = (loader.generator, getattr(self._base_sampler, "generator", None))
        self._generators = [generator for generator in dict.fromkeys(generators) if generator is not None]
        #: The states of the generators when the current epoch was shuffled, or None before the shuffle.
        self._shuffle_states: dict[str, Any] | None = None
        #: `resume` sets this attribute, and the next iteration consumes it.
        self._resume_point: _ResumePoint | None = None
        #: Whether the loader's iterator must be recreated, because it was created before the position was restored.
        self.needs_new_iterator = False

    def _order_of_loader(self) -> BatchOrder:
        """Return the order that the user's loader would produce in this process."""
        order = BatchOrder(
            ranks=self._world_size,
            batch_size=self.batch_size,
            length=len(self.sampler.dataset if self._base_sampler is None else self._base_sampler),
            is_random=isinstance(self._base_sampler, _RANDOM_SAMPLERS),
            torch_seed=torch.initial_seed(),
        )
        if not isinstance(self.sampler, DistributedSampler):
            return order
        return replace(order, seed=self.sampler.seed, shuffle=self.sampler.shuffle, drop_last=self.sampler.drop_last)

    def _adopt_initial_order(self, initial_order: BatchOrder, *, generator: torch.Generator | None) -> None:
        """Switch to the order with which training began, keeping the current length of the data set."""
        batch_size = self.batch_size
        has_size_changed = initial_order.ranks != self._world_size
        difference = abs(batch_size * self._world_size - initial_order.batch_size * initial_order.ranks)
        # `total // world_size` rounds. In a new run, such a small difference may be an edit of the program instead.
        is_rounded = batch_size != initial_order.batch_size and difference < max(self._world_size, initial_order.ranks)
        if has_size_changed and (difference == 0 or (is_rounded and is_restart())):
            batch_size = initial_order.batch_size
            warn_once(
                f"the program has adapted its batch size to the world size, but Snapshots keeps the batch size"
                f" {batch_size}, and adapts accumulate_grad_batches instead",
                topic="batch size",
            )

        self.order = replace(initial_order, length=self.order.length, batch_size=batch_size)
        # With several ranks, Lightning replaces a RandomSampler with a DistributedSampler. Recreate the RandomSampler.
        if initial_order.is_random and not isinstance(self._base_sampler, _RANDOM_SAMPLERS):
            self._base_sampler = RandomSampler(range(self.order.length), generator=generator)

    def position(self, *, is_in_epoch: bool) -> dict[str, Any]:
        """Return the order settings and generator states that `resume` needs, as plain values."""
        if is_in_epoch and self._shuffle_states is not None:
            shuffle_states = self._shuffle_states
        else:
            # The next shuffle is still to come, so save the current states.
            shuffle_states = {"torch": None, "generators": self._generator_states()}
        # "draw" contains the generator states from which the order of the samples is drawn.
        return {"order": asdict(self.order), "draw": shuffle_states}

    def check_compatible(self, saved_order: BatchOrder) -> None:
        """Raise `StateError` if the batch size has changed, and warn if the number of samples has changed."""
        if saved_order.batch_size != self.order.batch_size:
            raise StateError(
                f"the saved training run has the batch size {saved_order.batch_size}, but the loader has"
                f" {self.batch_size}, which would change the samples of each step and the schedule."
                " Use the old batch size, or give Snapshots another path."
                " At another world size, accumulate_grad_batches is adapted automatically"
            )
        if saved_order.length != self.order.length:
            warn_once(
                f"an epoch had {saved_order.length} samples, and has {self.order.length} now. The order of the samples"
                " changes, so the current epoch may repeat or skip some",
                topic="data length",
            )

    def resume(self, position: dict[str, Any], *, finished_batches: int) -> None:
        """Make the next iteration repeat the saved order, and skip the batches that are already finished."""
        seed = position["order"]["seed"]
        if not self._is_redistributed and seed is not None and self.order.seed is not None:
            # Unless the program fixes its seed, the sampler's seed differs after each restart.
            self.sampler.seed = seed
            self.order = replace(self.order, seed=seed)

        self._set_generators(position["draw"])
        self._resume_point = _ResumePoint(position=position, finished_batches=finished_batches)
        self.needs_new_iterator = True

    def resume_between_epochs(self, position: dict[str, Any]) -> None:
        """Restore the generators that will shuffle the next epoch."""
        self.resume(position, finished_batches=0)
        self._resume_point = None

    def resume_from_checkpoint(
        self, position: dict[str, Any], *, finished_batches: int, is_same_training: bool
    ) -> None:
        """Continue from the position in the user's `ckpt_path`. Warn if the order of that epoch can't be repeated.

        Args:
            position: The position in the checkpoint. It is empty if the checkpoint was written without `Snapshots`.
            finished_batches: The number of batches of the current epoch that this rank has finished.
            is_same_training: Whether the checkpoint was written under a `Snapshots` callback with the same path.
        """
        if not finished_batches:
            # Lightning starts the loader's workers before it calls the DistributedSampler's `set_epoch`, so they may
            # have prefetched batches of the wrong epoch.
            self.needs_new_iterator = self.order.seed is not None
            return

        has_same_order = "order" in position and BatchOrder(**position["order"]) == self.order
        if is_same_training:
            self.check_compatible(BatchOrder(**position["order"]))
        elif not has_same_order:
            if position or self.order.is_random:
                warn_once(
                    "ckpt_path was written in the middle of an epoch, and the order of its samples can't be repeated."
                    " The rest of this epoch may repeat some samples, and leave out others",
                    topic="unknown order",
                )
            position = self.position(is_in_epoch=False)
        self.resume(position, finished_batches=finished_batches)

    def __len__(self) -> int:
        if not self._is_redistributed:
            return len(self._original_batch_sampler)
        return math.ceil(self.initial_batch_count() * self.order.ranks / self._world_size)

    def initial_batch_count(self) -> int:
        """Return the number of batches per rank and epoch at the initial world size, after `limit_train_batches`."""
        samples = self._samples_per_rank()
        count = samples // self.order.batch_size if self.drop_last else math.ceil(samples / self.order.batch_size)
        if isinstance(self._limit, int):
            return min(count, self._limit)
        return int(count * self._limit)  # A float is a fraction of the epoch.

    def _samples_per_rank(self) -> int:
        order = self.order
        return order.length // order.ranks if order.drop_last else math.ceil(order.length / order.ranks)

    def __iter__(self) -> Iterator[list[int]]:
        self._shuffle_states = None
        self.needs_new_iterator = False
        return self._iterate()

    def _iterate(self) -> Iterator[list[int]]:
        """Yield the batches. Like torch's samplers, shuffle only when the first batch is requested."""
        finished_batches = 0
        torch_state = None
        if self._resume_point is not None:
            position, finished_batches = self._resume_point
            self._resume_point = None
            self._set_generators(position["draw"])
            torch_state = position["draw"]["torch"]

        # To redistribute batches, all ranks must shuffle identically, even if their own seeds differ.
        if torch_state is None and self._is_redistributed:
            seed = derive_seed(self.order.torch_seed, self._trainer.current_epoch)
            torch_state = _encode_state(torch.Generator().manual_seed(seed))

        epoch_batches = self._redistributed_batches() if self._is_redistributed else self._original_batch_sampler
        batches = itertools.islice(epoch_batches, finished_batches, None)
        # Taking the first batch triggers the shuffle. If `torch_state` is set, the global generator uses that state
        # during the shuffle, and `fork_rng` then restores the previous state for the rest of the program.
        with torch.random.fork_rng(devices=[], enabled=torch_state is not None):
            if torch_state is not None:
                _restore_state(torch.default_generator, torch_state)
            self._shuffle_states = {
                "torch": _encode_state(torch.default_generator),
                "generators": self._generator_states(),
            }
            first_batch = list(itertools.islice(batches, 1))
        yield from first_batch
        yield from batches

    def _redistributed_batches(self) -> Iterator[list[int]]:
        """Yield this rank's share of the batches that all ranks would have at the initial world size."""
        order = self.order
        # Shuffle and pad the samples exactly as DistributedSampler did at the initial world size.
        samples: Any = list(self._base_sampler) if order.is_random else range(order.length)
        shuffler: DistributedSampler[int] = DistributedSampler(
            samples, num_replicas=1, rank=0, shuffle=order.shuffle, seed=order.seed or 0
        )
        shuffler.set_epoch(self._trainer.current_epoch)
        padded_length = self._samples_per_rank() * order.ranks
        padded_indices = itertools.islice(itertools.cycle(shuffler), padded_length)
        padded_samples = [samples[index] for index in padded_indices]

        total_batches = self.initial_batch_count() * order.ranks
        if total_batches % self._world_size:
            warn_once(
                f"the {total_batches} batches of an epoch can't be divided among {self._world_size} ranks,"
                f" so the epoch's last step repeats {-total_batches % self._world_size} of its first batches",
                topic="padding",
            )

        # In each round, every initial rank took one batch. The batches are numbered by round, and then by rank.
        samples_per_round = order.batch_size * order.ranks
        for batch_number in range(self._rank, len(self) * self._world_size, self._world_size):
            round_index, initial_rank = divmod(batch_number % total_batches, order.ranks)
            start = round_index * samples_per_round + initial_rank
            stop = (round_index + 1) * samples_per_round
            yield padded_samples[start : stop : order.ranks]

    def _generator_states(self) -> list[str]:
        return [_encode_state(generator) for generator in self._generators]

    def _set_generators(self, shuffle_states: dict[str, Any]) -> None:
        for generator, state in zip(self._generators, shuffle_states["generators"], strict=False):
            _restore_state(generator, state)


def _encode_state(generator: torch.Generator) -> str:
    """Return a generator's state as a hex string.

    State allows a string, unlike a tensor, to differ between ranks. A string also fits into any checkpoint format.
    """
    return bytes(generator.get_state().tolist()).hex()


def _restore_state(generator: torch.Generator, state: str) -> None:
    generator.set_state(torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8))
