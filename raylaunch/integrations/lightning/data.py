"""Resumes the training loader in the middle of an epoch, at any world size.

The batches of an epoch are those that the ranks had at the training's first world size. At another size, these same
batches are dealt out to the present ranks. So each step keeps its samples, and each batch keeps its weight in the loss.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from typing import Any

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

from raylaunch import torch_private
from raylaunch.errors import StateUsageError
from raylaunch.integrations.common import warn_once
from raylaunch.integrations.lightning.support import WRAPPED_SAMPLER
from raylaunch.state.generators import derive_seed

#: These samplers determine their order when the first index is taken, from torch's generator or from their own.
_RANDOM_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


@dataclass(frozen=True, kw_only=True)
class Order:
    """The settings that determine the batches of all ranks."""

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


def problem_of_loader(loader: Any, *, rank: int, ranks: int) -> str:
    """Return the reason why the position of a loader can't be restored, or ""."""
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        return f"the training loader is a {type(loader).__name__}"
    if isinstance(loader.dataset, IterableDataset):
        return "the training data set is iterable"
    if type(loader.batch_sampler) is not BatchSampler:
        return "the training loader doesn't form its batches with torch's BatchSampler"
    sampler = loader.batch_sampler.sampler
    chooser = _chooser(sampler)
    if chooser is not None and type(chooser) not in (SequentialSampler, *_RANDOM_SAMPLERS):
        return f"the order of the sampler {type(chooser).__name__} is unknown"
    place = (sampler.rank, sampler.num_replicas) if isinstance(sampler, DistributedSampler) else (0, 1)
    if place != (rank, ranks):
        return "no DistributedSampler divides the training data among the data-parallel ranks"
    return ""


def with_batches(loader: Any, batches: Batches) -> Any:
    """Return a copy of a loader with another batch sampler. The constructor of a subclass has unknown arguments."""
    duplicate = copy.copy(loader)
    vars(duplicate)["batch_sampler"] = batches  # A DataLoader refuses an assignment.
    torch_private.forget_persistent_workers(duplicate)
    return duplicate


def _chooser(sampler: Any) -> Any:
    """Return the sampler that chooses the samples before they are divided, or None if all samples are used."""
    if type(sampler).__name__ == "DistributedSamplerWrapper":
        return getattr(sampler.dataset, WRAPPED_SAMPLER, sampler)
    return None if type(sampler) is DistributedSampler else sampler


class Batches:
    """A batch sampler that records how an epoch's order was drawn, and can repeat that order from a given batch.

    Args:
        loader: A loader for which `problem_of_loader` finds nothing.
        trainer: The `Trainer`, which knows the epoch.
        rank: The data-parallel rank.
        ranks: The number of data-parallel ranks.
        first_order: The order with which the training began, or None if it begins now.
        limit: The user's `limit_train_batches`. It is applied here only at another world size.
    """

    def __init__(
        self, loader: Any, *, trainer: Any, rank: int, ranks: int, first_order: Order | None, limit: float
    ) -> None:
        self._original = loader.batch_sampler
        # Lightning calls `set_epoch` of this attribute, and programs read the other two.
        self.sampler = self._original.sampler
        self.batch_size = self._original.batch_size
        self.drop_last = self._original.drop_last
        self._trainer = trainer
        self._rank = rank
        self._ranks = ranks
        self._chooser = _chooser(self.sampler)
        self.order = self._own_order()
        # With a single rank, Lightning may use no DistributedSampler at all.
        self._is_dealt = first_order is not None and (
            first_order.ranks != ranks or (first_order.seed is None) != (self.order.seed is None)
        )
        if first_order is not None and self._is_dealt:
            self._adopt(first_order, generator=loader.generator)
        self._limit = limit if self.order.ranks != ranks else 1.0
        generators = (loader.generator, getattr(self._chooser, "generator", None))
        self._generators = [generator for generator in dict.fromkeys(generators) if generator is not None]
        #: The states of the generators when the current order was drawn, or None if that is still to come.
        self._draw: dict[str, Any] | None = None
        #: The saved position and the number of finished batches, until the resumed epoch has begun.
        self._resumption: tuple[dict[str, Any], int] | None = None
        #: Whether the loader's iterator is older than the last call of `resume`.
        self.is_stale = False

    def _own_order(self) -> Order:
        order = Order(
            ranks=self._ranks,
            batch_size=self.batch_size,
            length=len(self.sampler.dataset if self._chooser is None else self._chooser),
            is_random=isinstance(self._chooser, _RANDOM_SAMPLERS),
        )
        if not isinstance(self.sampler, DistributedSampler):
            return order
        return replace(order, seed=self.sampler.seed, shuffle=self.sampler.shuffle, drop_last=self.sampler.drop_last)

    def _adopt(self, first: Order, *, generator: torch.Generator | None) -> None:
        batch_size = self.batch_size
        if first.ranks != self._ranks and batch_size * self._ranks == first.batch_size * first.ranks:
            batch_size = first.batch_size
            warn_once(
                f"the program has adapted its batch size to the world size, but Snapshots keeps the batch size"
                f" {batch_size}, and adapts accumulate_grad_batches instead",
                topic="batch size",
            )
        self.order = replace(first, length=self.order.length, batch_size=batch_size)
        if first.is_random and not isinstance(self._chooser, _RANDOM_SAMPLERS):  # Lightning has replaced the sampler.
            self._chooser = RandomSampler(range(self.order.length), generator=generator)

    def position(self, *, is_in_epoch: bool) -> dict[str, Any]:
        """Return the plain values that `resume` needs beside the number of finished batches."""
        has_drawn = is_in_epoch and self._draw is not None
        draw = self._draw if has_drawn else {"torch": None, "generators": self._generator_states()}
        return {"order": asdict(self.order), "draw": draw}

    def check(self, saved: Order) -> None:
        """Raise `StateUsageError` if the batch size has changed, and warn if the number of samples has changed."""
        if saved.batch_size != self.order.batch_size:
            raise StateUsageError(
                f"the saved training has the batch size {saved.batch_size}, but the loader has {self.batch_size}, which"
                " would change the samples of each step and the schedule. Use the old batch size, or give Snapshots"
                " another path. At another world size, accumulate_grad_batches is adapted automatically"
            )
        if saved.length != self.order.length:
            warn_once(
                f"an epoch had {saved.length} samples, and has {self.order.length} now. The order of the samples"
                " changes, so the current epoch may repeat or skip some",
                topic="data length",
            )

    def resume(self, position: dict[str, Any], *, finished: int) -> None:
        """Let the next iteration repeat the order of a saved position, without its first `finished` batches."""
        seed = position["order"]["seed"]
        if not self._is_dealt and seed is not None and self.order.seed is not None:
            self.sampler.seed = seed  # A program without a fixed seed has another one in each process.
            self.order = replace(self.order, seed=seed)
        self._set_generators(position["draw"])
        self._resumption = (position, finished)
        self.is_stale = True

    def resume_between_epochs(self, position: dict[str, Any]) -> None:
        """Restore the generators from which the next epoch's order is drawn."""
        self.resume(position, finished=0)
        self._resumption = None

    def resume_from_checkpoint(self, position: dict[str, Any], *, finished: int, is_own: bool) -> None:
        """Continue where the user's checkpoint was written, as far as that is known.

        Args:
            position: The position in the checkpoint. It is empty if the checkpoint was written without `Snapshots`.
            finished: The number of finished batches of the epoch.
            is_own: Whether this training has written the checkpoint.
        """
        if not finished:
            # Lightning has started the loader's workers before it has told the sampler the epoch.
            self.is_stale = self.order.seed is not None
            return
        has_same_order = position.get("order") == asdict(self.order)
        if is_own:
            self.check(Order(**position["order"]))
        elif not has_same_order:
            if position or self.order.is_random:
                warn_once(
                    "ckpt_path was written in the middle of an epoch, and the order of its samples can't be repeated."
                    " The rest of this epoch may repeat some samples, and leave out others",
                    topic="unknown order",
                )
            position = self.position(is_in_epoch=False)
        self.resume(position, finished=finished)

    def __len__(self) -> int:
        if not self._is_dealt:
            return len(self._original)
        return math.ceil(self.first_batch_count() * self.order.ranks / self._ranks)

    def first_batch_count(self) -> int:
        """Return the number of batches that each rank has in an epoch at the first world size."""
        samples = self._samples_per_rank()
        count = samples // self.order.batch_size if self.drop_last else math.ceil(samples / self.order.batch_size)
        return min(count, self._limit) if isinstance(self._limit, int) else int(count * self._limit)

    def _samples_per_rank(self) -> int:
        order = self.order
        return order.length // order.ranks if order.drop_last else math.ceil(order.length / order.ranks)

    def __iter__(self) -> Iterator[list[int]]:
        self._draw = None
        self.is_stale = False
        return self._iterate()

    def _iterate(self) -> Iterator[list[int]]:
        """Yield the batches. Like the original sampler, this generator draws only when the first batch is taken."""
        finished = 0
        torch_state = None
        if self._resumption is not None:
            position, finished = self._resumption
            self._resumption = None
            self._set_generators(position["draw"])
            torch_state = position["draw"]["torch"]
        if torch_state is None and self._is_dealt:  # All ranks must draw alike, whatever their own seeds are.
            seed = derive_seed(self._trainer.current_epoch)
            torch_state = _state_of(torch.Generator().manual_seed(seed))

        batches = itertools.islice(self._deal() if self._is_dealt else self._original, finished, None)
        with torch.random.fork_rng(devices=[], enabled=torch_state is not None):
            if torch_state is not None:
                _set_state(torch.default_generator, torch_state)
            self._draw = {"torch": _state_of(torch.default_generator), "generators": self._generator_states()}
            first_batch = list(itertools.islice(batches, 1))
        yield from first_batch
        yield from batches

    def _deal(self) -> Iterator[list[int]]:
        """Yield this rank's share of the batches that all ranks would have at the first world size."""
        order = self.order
        samples = list(self._chooser) if order.is_random else range(order.length)
        shuffler = DistributedSampler(samples, num_replicas=1, rank=0, shuffle=order.shuffle, seed=order.seed or 0)
        shuffler.set_epoch(self._trainer.current_epoch)
        padded_length = self._samples_per_rank() * order.ranks
        padded = [samples[index] for index in itertools.islice(itertools.cycle(shuffler), padded_length)]
        total = self.first_batch_count() * order.ranks
        if total % self._ranks:
            warn_once(
                f"the {total} batches of an epoch can't be divided among {self._ranks} ranks, so the epoch's last step"
                f" repeats {-total % self._ranks} of its first batches",
                topic="padding",
            )
        stride = order.batch_size * order.ranks
        for number in range(self._rank, len(self) * self._ranks, self._ranks):
            index, first_rank = divmod(number % total, order.ranks)
            yield padded[index * stride + first_rank : (index + 1) * stride : order.ranks]

    def _generator_states(self) -> list[str]:
        return [_state_of(generator) for generator in self._generators]

    def _set_generators(self, draw: dict[str, Any]) -> None:
        for generator, state in zip(self._generators, draw["generators"], strict=False):
            _set_state(generator, state)


def _state_of(generator: torch.Generator) -> str:
    """Return a generator's state as text, which may differ between the ranks, and which any checkpoint can hold."""
    return bytes(generator.get_state().tolist()).hex()


def _set_state(generator: torch.Generator, state: str) -> None:
    generator.set_state(torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8))
