"""Selects and loads the batches of `State.loader`. The training loop in `_loop/` requests them.

A position in the data consists of an epoch and the number of samples consumed in that epoch. The order of the samples
depends only on the seed and the epoch, and each rank takes a slice of each global batch. A position is therefore valid
at any world size, and the `DataLoader` has no state to save: after a resume, a new iterator simply starts at the saved
position.

A global batch holds the samples of one optimizer step. With `micro_batch_size`, a rank takes several slices of it, one
after the other. The number of these slices depends on the world size, and isn't saved.

As with a plain `DataLoader`, each epoch reads the data set's length, iterates the sampler, and starts the workers anew.
Nothing is prefetched from the next epoch, because the program may still change the data set or the sampler.

The random generators are seeded separately for each batch. Random augmentation therefore doesn't depend on which
DataLoader worker loads a batch, or on how many batches that worker has loaded before.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, replace
from typing import Any, NamedTuple, cast

import torch
from torch.utils.data import DataLoader, Dataset, default_collate, get_worker_info

from raylaunch._internal.failures.errors import StateError
from raylaunch._internal.private_apis import torch_private
from raylaunch.state._checks.experiment.data import describe_loader, without_changed_sampler
from raylaunch.state._checks.experiment.digest import dataset_digest
from raylaunch.state._checks.experiment.loaders import LoaderComparison
from raylaunch.state._checks.updates.step_size import record_step_size
from raylaunch.state._data.permutation import MAX_STORED_PERMUTATION
from raylaunch.state._data.sampling import EpochOrder, sampler_length, set_sampler_epoch
from raylaunch.state._entries.generators import derive_seed, preserve_cpu_generators, seed_cpu_generators
from raylaunch.state._entries.seeding import seed_from_generators, seeded_sampler
from raylaunch.state._format import DataOrder, LoaderPosition
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.peers import PeerGroup

_MIXED_USE_MESSAGE = "a loader can't be both iterated and read with endless(). Create a loader for each purpose"


class BatchRequest(NamedTuple):
    """Tells a DataLoader worker which samples form a slice of a global batch, and which seed to use."""

    indices: list[Any]
    seed: int


class BatchSource:
    """Loads the batches of one loader for one data-parallel rank, and counts them. All ranks must make the same calls.

    Args:
        dataset: A map-style data set.
        order: Determines the global batches. `restore` replaces its seeds.
        seed: The `seed` argument of `State.loader`.
        number: The number of loaders that the State has created before this loader.
        sampler: The user's sampler or batch sampler, or None.
        rank: The rank of this process in the data-parallel group.
        world_size: The size of that group.
        batches_per_step: The number of slices that each rank takes of a global batch.
        drop_last: Whether an epoch omits an incomplete last step. It isn't saved, because that step ends the epoch.
        options: Keyword arguments of `DataLoader`.
        peers: All ranks of the State.
        messages: Shows warnings.
        comparison: Refuses the data of another experiment.
    """

    def __init__(
        self,
        dataset: Any,
        *,
        order: DataOrder,
        seed: int | None,
        number: int,
        sampler: Any,
        rank: int,
        world_size: int,
        batches_per_step: int,
        drop_last: bool,
        options: Mapping[str, Any],
        peers: PeerGroup,
        messages: Messages,
        comparison: LoaderComparison,
    ) -> None:
        self.dataset = dataset
        self.order = order
        self.sampler = sampler
        self.batches_per_step = batches_per_step
        self.drop_last = drop_last
        #: The position after the last global batch that was begun. The loop saves it only at the end of a step.
        self.position = LoaderPosition(order=order, last_length=order.length)
        self._explicit_seed = seed
        self._number = number
        self._rank = rank
        self.world_size = world_size
        self._peers = peers
        self._messages = messages
        self._comparison = comparison
        self._is_resumed = False
        #: Whether the program reads the loader with `endless`, or None before the first batch.
        self._is_endless: bool | None = None
        self._epoch_order: EpochOrder | None = None
        self._epoch_at_step_start = 0
        #: The epoch that `len(loader)` describes. It is 0 even in a resumed set-up, which must build the same schedule.
        self._announced_epoch = 0
        self._batches: Iterator[Any] | None = None
        #: The number of slices that this rank has yet to take of the current global batch.
        self.remaining_batches = 0
        #: The number of samples in the current global batch, and the number of global batches in the current step.
        self._global_batch_samples = 0
        self._global_batch_count = 0
        #: The `dataset_digest` of the data set that persistent workers have copied.
        self._copied_digest: str | None = None

        self._requests = _RequestSampler(rank=rank, world_size=world_size, batches_per_step=batches_per_step)
        # Each iterator draws a seed for its workers. A separate generator keeps that draw from affecting the training.
        self._generator = torch.Generator(torch.get_default_device())
        collate = options.get("collate_fn") or default_collate
        loader_options = {**options, "batch_size": None, "collate_fn": _identity, "generator": self._generator}
        batches = cast("Dataset[Any]", _BatchDataset(dataset, collate))
        self._loader = DataLoader(batches, sampler=self._requests, **loader_options)

    def warn_about_repeated_samples(self) -> None:
        """Warn a program that takes batches without weights."""
        repeated = self.world_size * self.batches_per_step - self.order.global_batch_size
        if self.order.sampler != "batch_sampler" and repeated > 0:
            self._messages.warn_once(
                f"each step repeats {repeated} of its samples, because each of the {self.world_size} ranks needs"
                f" {self.batches_per_step} batches, at least as many as from the first loader. To avoid that, use"
                " loader.steps(), which gives these samples the weight 0",
                topic=f"repeated samples {self._number}",
            )

    def prefetch_whole_steps(self) -> None:
        """Let the workers load the whole next step during a step, because `Steps` takes all of its batches at once."""
        if self._loader.prefetch_factor is not None:
            needed = math.ceil(self.batches_per_step / self._loader.num_workers)
            self._loader.prefetch_factor = max(self._loader.prefetch_factor, needed)

    @property
    def batch_samples(self) -> int:
        """The number of samples in the batch that was taken last, or 0 if that batch only repeats a sample."""
        number = (self.batches_per_step - 1 - self.remaining_batches) * self.world_size + self._rank
        return len(range(number, self._global_batch_samples, self.world_size * self.batches_per_step))

    def mean_samples(self, own_samples: float) -> float:  # noqa: ARG002
        """Return the number of samples that the average rank has in the current global batch."""
        return self._global_batch_samples / self.world_size

    def _count_steps(self, items: int) -> int:
        steps, rest = divmod(items, self.order.global_batch_size)
        return steps + bool(rest and not self.drop_last)

    @property
    def _smallest_step(self) -> int:
        return self.order.global_batch_size if self.drop_last or self._is_endless else 1

    def restore(self, saved: LoaderPosition | None) -> None:
        """Continue at the saved position, if any, and refuse a new run whose arguments or data have changed."""
        self.adopt_program_seeds()
        if saved is not None and self._explicit_seed in (None, saved.order.seed):
            self._set_seeds(seed=saved.order.seed, sampler_seed=saved.order.sampler_seed)
        self._require_equal_on_ranks()
        if saved is not None:
            order = _with_length(self.order, saved.order.length)
            self.position = replace(saved, order=order)
            self._is_resumed = True
            self._epoch_at_step_start = saved.epoch
            if order != saved.order:
                # The comparison has already accepted another global batch.
                if replace(order, global_batch_size=saved.order.global_batch_size) != saved.order:
                    differences = _describe_differences(saved.order, order)
                    self._comparison.refuse_change(f"the loader has changed: {differences}")
                self._warn_about_changed_arguments(saved.order, order)
                # A program whose global batch follows the world size may take correspondingly fewer of them in a step.
                self.position = replace(self.position, usual_step=None)

        arguments = describe_loader(sampler=self.sampler, drop_last=self.drop_last)
        self.position = self._comparison.compare_data(
            self.position, self.dataset, arguments=arguments, is_divided=self.world_size > 1
        )

    def forget_changed_sampler(self) -> None:
        """Stop comparing a sampler that the loop has changed, because an entry may carry that change to a new run."""
        if self.sampler is not None and self.position.initial_parts is not None:
            parts = without_changed_sampler(self.position.initial_parts, self.sampler)
            self.position = replace(self.position, initial_parts=parts)

    def _report_other_samples(self, problem: str, *, is_mistake: bool) -> None:
        """Refuse a mistake in a new run, which has trained nothing yet. Otherwise, warn."""
        if is_mistake:
            self._comparison.refuse_change(problem)
        self._messages.warn(problem)

    def adopt_program_seeds(self) -> None:
        """Take the seeds from the `seed` argument and from rank 0's generators, without advancing any generator."""
        seed = torch.initial_seed() % 2**63  # The shuffle adds the epoch, and torch accepts only 64 bits.
        if self._number > 0:  # With one seed, two data sets of equal length would form the same pairs in every epoch.
            seed = derive_seed(seed, self._number)
        sampler_seed = 0
        if self.sampler is not None:
            own_seed = seed_from_generators(self.sampler, dataset=self.dataset)
            sampler_seed = derive_seed(own_seed, self._number, self._explicit_seed or 0)

        seed, sampler_seed = self._peers.gather((seed, sampler_seed))[0]
        self._set_seeds(seed=seed if self._explicit_seed is None else self._explicit_seed, sampler_seed=sampler_seed)

    def _set_seeds(self, *, seed: int, sampler_seed: int) -> None:
        self.order = replace(self.order, seed=seed, sampler_seed=sampler_seed)
        self.position = replace(self.position, order=self.order)

    def announce_epoch(self, epoch: int) -> None:
        """Tell the sampler its epoch, so that `len(loader)` is already right above the loop over the loader."""
        self._announced_epoch = epoch
        with seeded_sampler(self.sampler, self.order, epoch):
            set_sampler_epoch(self.sampler, epoch)

    def steps_per_epoch(self) -> int | None:
        """Return the number of steps in a full epoch of the present data, or None if the sampler has no length."""
        length: int | None = len(self.dataset)
        if self.sampler is not None:
            length = sampler_length(self.sampler, order=self.order, epoch=self._announced_epoch)
        return None if length is None else self._count_steps(length)

    def batch_indices(self, epoch: int) -> Iterator[int]:
        """Yield the index of each remaining batch of an epoch. The caller loads that batch with `take_batch`."""
        if self.position.epoch != epoch:
            self.move_to_epoch(epoch)
        epoch_order = self._draw_epoch(is_endless=False)
        step_size = self.order.global_batch_size
        first_item = self.position.items
        first_step = first_item // step_size
        if self.sampler is None:  # Count from the end, so that the last index is right even with a new batch size.
            length = self.position.order.length
            first_step = self._count_steps(length) - self._count_steps(length - first_item)

        indices = itertools.count(first_step * self.batches_per_step)
        while len(epoch_order.get(self.position.items, step_size)) >= self._smallest_step:
            yield from itertools.islice(indices, self.batches_per_step)
        if self.position.items == 0:
            raise StateError(f"epoch {epoch} has too few samples for one step. Choose a smaller global_batch_size")

    def take_batch(self, leftover: Iterable[Any] = ()) -> Any:
        """Load the next batch of the current epoch. The batch begins with the items `leftover` of earlier epochs."""
        if self.remaining_batches and self._batches is not None:
            self.remaining_batches -= 1
            return next(self._batches)

        assert self._epoch_order is not None
        position = self.position
        leftover = list(leftover)
        self._epoch_order.consumed = position.items
        if self._batches is None:
            self._requests.start(self._epoch_order, position, leftover, smallest=self._smallest_step)
            self._generator.manual_seed(derive_seed(self.order.seed, position.epoch, position.items, self._rank))
            if self._loader.persistent_workers:
                self._end_outdated_workers()
            self._batches = iter(self._loader)
        # Count the items first, because a batch that fails to load is consumed too.
        items = self._epoch_order.get(position.items, self.order.global_batch_size - len(leftover))
        self.position = replace(position, items=position.items + len(items))
        self._global_batch_samples = len(items[0] if self.order.sampler == "batch_sampler" else leftover + items)
        self._global_batch_count += 1
        self.remaining_batches = self.batches_per_step - 1
        return next(self._batches)

    def take_endless_batch(self) -> Any:
        """Load the next batch. If the current epoch has too few samples left, fill the batch from the next epoch."""
        if self.remaining_batches:
            return self.take_batch()
        if self._is_endless is False:
            raise StateError(_MIXED_USE_MESSAGE)
        size = self.order.global_batch_size
        leftover: list[Any] = []
        while True:
            epoch_order = self._epoch_order or self._draw_epoch(is_endless=True)
            if self.sampler is None and len(self.dataset) < self.position.order.length:
                raise StateError(
                    "the data set has shrunk in the middle of an epoch. Use state.epochs, and change the data set"
                    " above the loop over the loader"
                )
            items = epoch_order.get(self.position.items, size - len(leftover))
            if len(leftover) + len(items) == size:
                return self.take_batch(leftover)
            if not items and self.position.items == 0:
                raise StateError(f"the loader has no samples in epoch {self.position.epoch}")
            leftover += items
            self.move_to_epoch(self.position.epoch + 1)

    def finish_step(self, *, is_skipped: bool = False) -> LoaderPosition:
        """Return the position at which a resume continues. A skipped step says nothing about the size of a step."""
        if self._is_endless and self._epoch_order is not None and not self.remaining_batches:
            if not self._epoch_order.get(self.position.items, count=1):
                self.move_to_epoch(self.position.epoch + 1)
            elif self.position.epoch != self._epoch_at_step_start and not self._loader.persistent_workers:
                # The program learns of the new epoch only now. New workers will see a `dataset.set_epoch(state.epoch)`.
                self._batches = None
        count = 0 if is_skipped else self._global_batch_count
        self.position = record_step_size(self.position, count, world_size=self.world_size, messages=self._messages)
        self._global_batch_count = 0
        self._epoch_at_step_start = self.position.epoch
        if self._is_endless is not None:  # Until the first batch, keep the saved length for the comparison.
            self.position = replace(self.position, last_length=len(self.dataset))
        return self.position

    def move_to_epoch(self, epoch: int) -> None:
        """Move to the beginning of an epoch, whose order is drawn when its first batch is requested."""
        self.forget_changed_sampler()
        self.position = replace(self.position, epoch=epoch, items=0, sampler_digest=None)
        self._epoch_order = None
        self._batches = None
        self.remaining_batches = 0

    def close(self) -> None:
        """Shut down the workers, by dropping the objects that own them."""
        self._batches = None
        del self._loader

    def _draw_epoch(self, *, is_endless: bool) -> EpochOrder:
        """Draw the order of the current epoch, and verify that the other ranks and a resume get the same order."""
        is_first_draw = self._is_endless is None
        if not is_first_draw and self._is_endless != is_endless:
            raise StateError(_MIXED_USE_MESSAGE)
        self._is_endless = is_endless
        if is_first_draw and self._is_resumed:
            self._check_length()

        self.forget_changed_sampler()
        before = self.position
        length = len(self.dataset)
        if before.items > 0:  # Samples that were added during an epoch belong to the next epoch.
            length = min(length, before.order.length)
        position = replace(before, order=_with_length(self.order, length))
        epoch_order = EpochOrder(position, self.sampler)
        if is_first_draw and not self._is_resumed and EpochOrder(position, self.sampler).digest != epoch_order.digest:
            raise StateError(
                "the sampler has given two orders for the same epoch and seed, so a resume couldn't repeat its order."
                " Its __iter__ must not depend on earlier calls: shuffle a copy of its lists, take the epoch from"
                " set_epoch, and draw from the global generators or from a generator that is an attribute"
            )
        if before.sampler_digest not in (None, epoch_order.digest):
            self._report_other_samples(
                "the sampler gives another order than before the resume, so the current epoch may repeat or skip"
                " samples. Make its weights or other changing values entries, and change them only between epochs",
                is_mistake=True,
            )

        self.position = replace(position, sampler_digest=epoch_order.digest)
        # `endless` avoids needless collectives, because it may begin an epoch of a small data set in every step.
        may_differ_between_ranks = self.sampler is not None or length != before.order.length
        if may_differ_between_ranks or not is_endless:
            self._require_equal_on_ranks()
        self._epoch_order = epoch_order
        return epoch_order

    def _require_equal_on_ranks(self) -> None:
        (rank_0_order, rank_0_digest), *others = self._peers.gather((self.position.order, self.position.sampler_digest))
        for rank, (order, digest) in enumerate(others, start=1):
            if order != rank_0_order:
                raise StateError(
                    f"the loaders of rank 0 and rank {rank} differ: {_describe_differences(rank_0_order, order)}. Give"
                    " state.loader the whole data set and the same seed on all ranks; it divides the samples itself"
                )
            if digest != rank_0_digest:
                raise StateError(
                    f"the samplers of rank 0 and rank {rank} give different orders, but state.loader divides the"
                    " samples itself. Give all ranks the same sampler, with the same weights. Remove a"
                    " DistributedSampler, or create it with num_replicas=1 and rank=0"
                )

    def _warn_about_changed_arguments(self, saved: DataOrder, current: DataOrder) -> None:
        order_fields = ("shuffle", "seed", "is_large_shuffle", "sampler")
        is_reordered = any(getattr(saved, name) != getattr(current, name) for name in order_fields)
        if is_reordered:
            consequence = "The order of the samples changes, so the current epoch may repeat or skip some"
        else:
            consequence = "The data continues at the same sample, but a global batch now has another size"
        differences = _describe_differences(saved, current)
        self._messages.warn(f"the loader differs from the saved one: {differences}. {consequence}")

    def _end_outdated_workers(self) -> None:
        """End persistent workers whose copy of the data set is outdated, because a resume would see the change."""
        digest = dataset_digest(self.dataset)
        if digest != self._copied_digest:
            torch_private.forget_persistent_workers(self._loader)
            self._copied_digest = digest

    def _check_length(self) -> None:
        length = len(self.dataset)
        is_resized_for_new_epoch = self.position.items == 0 and length != self.order.length
        if length != self.position.last_length and not is_resized_for_new_epoch:
            self._report_other_samples(
                f"the length of the data set is {length}, but was {self.position.last_length} before the resume."
                " Unless that is intended, derive the data from the epoch's number above the loop over the loader, or"
                " keep the data set's indices in an entry, because State doesn't save the data set",
                # The program may choose any length for a new epoch, and may add samples in any step.
                is_mistake=self.position.items > 0 and length < self.position.last_length,
            )


def _with_length(order: DataOrder, length: int) -> DataOrder:
    return replace(order, length=length, is_large_shuffle=order.shuffle and length > MAX_STORED_PERMUTATION)


def _describe_differences(before: DataOrder, after: DataOrder) -> str:
    new_values = asdict(after)
    differences = []
    for name, old_value in asdict(before).items():
        if old_value != new_values[name]:
            differences.append(f"{name} {old_value} and {new_values[name]}")
    return ", ".join(differences)


class _RequestSampler:
    """The sampler of the `DataLoader`. It runs in the rank, and sends one request for each batch to a worker."""

    def __init__(self, *, rank: int, world_size: int, batches_per_step: int) -> None:
        self._slice_count = world_size * batches_per_step
        self._own_slices = range(rank, self._slice_count, world_size)
        self._requests: Iterator[BatchRequest] = iter(())

    def __iter__(self) -> Iterator[BatchRequest]:
        return self._requests

    def start(self, epoch_order: EpochOrder, position: LoaderPosition, leftover: list[Any], *, smallest: int) -> None:
        """Make the next iterator request the epoch's global batches from `position` on that have `smallest` items."""
        self._requests = self._requests_from(epoch_order, position, leftover, smallest=smallest)

    def _requests_from(
        self, epoch_order: EpochOrder, position: LoaderPosition, leftover: list[Any], *, smallest: int
    ) -> Iterator[BatchRequest]:
        order = position.order
        offset = position.items
        while True:
            count = order.global_batch_size - len(leftover)
            items = leftover + epoch_order.get(offset, count)
            if len(items) < smallest:
                return
            batch = items[0] if order.sampler == "batch_sampler" else items
            if 0 < len(batch) < self._slice_count:  # Each slice needs a sample. `DistributedSampler` repeats some too.
                batch = list(itertools.islice(itertools.cycle(batch), self._slice_count))
            for number in self._own_slices:
                seed = derive_seed(order.seed, position.epoch, offset, number)
                yield BatchRequest(indices=batch[number :: self._slice_count], seed=seed)
            offset += count
            leftover = []


class _BatchDataset:
    """Wraps the user's data set, so that indexing with a `BatchRequest` returns a collated batch.

    Attribute access is forwarded to the user's data set, because a `worker_init_fn` may read or set attributes of
    `get_worker_info().dataset`.
    """

    def __init__(self, dataset: Any, collate: Callable[[Any], Any]) -> None:
        vars(self).update(_dataset=dataset, _collate=collate)  # Bypass the forwarding in `__setattr__`.

    def __getitem__(self, request: BatchRequest) -> Any:
        runs_in_rank_process = get_worker_info() is None
        with preserve_cpu_generators() if runs_in_rank_process else contextlib.nullcontext():
            seed_cpu_generators(request.seed)
            if getattr(self._dataset, "__getitems__", None):
                return self._collate(self._dataset.__getitems__(request.indices))
            return self._collate([self._dataset[index] for index in request.indices])

    def __len__(self) -> int:
        return len(self._dataset)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_dataset" not in vars(self):  # pickle looks for special methods.
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._dataset, name, value)


def _identity(batch: Any) -> Any:
    return batch
