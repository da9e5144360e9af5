"""Chooses and loads the batches of `State.loader`.

The position in the data is an epoch and a number of samples. The order of an epoch depends only on the seed and the
epoch, and each rank takes its part of a global batch by its rank. So the position is valid at any world size, and the
`DataLoader` needs no state of its own: after a resume, a new iterator starts at the saved position.

Each batch has its own seed for the random generators. Augmentation therefore doesn't depend on which worker loads a
batch, or on how many batches that worker has loaded before.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, default_collate, get_worker_info

from raylaunch.state.generators import derive_seed, preserve_cpu_generators, seed_cpu_generators


@dataclass(frozen=True, kw_only=True)
class DataOrder:
    """The arguments that determine the samples of each global batch. They are equal on all ranks."""

    length: int
    global_batch_size: int
    batches_per_step: int
    shuffle: bool
    seed: int

    def steps_left(self, samples: int) -> int:
        """Return the number of complete steps in an epoch of which this many samples have been used."""
        return max(0, self.length - samples) // (self.global_batch_size * self.batches_per_step)

    def batches_left(self, samples: int) -> int:
        """Return the number of batches in those steps."""
        return self.steps_left(samples) * self.batches_per_step

    def indices(self, epoch: int) -> torch.Tensor:
        """Return the indices of an epoch's samples, in the order in which they are used."""
        if not self.shuffle:
            return torch.arange(self.length, device="cpu")
        generator = torch.Generator().manual_seed(self.seed + epoch)  # `DistributedSampler` does the same.
        return torch.randperm(self.length, generator=generator, device="cpu")


class BatchRequest(NamedTuple):
    """The task of loading one rank's part of a global batch."""

    indices: list[int]
    seed: int


class BatchSource:
    """Loads the batches of one data-parallel rank, from any position.

    Args:
        dataset: A map-style data set.
        order: Determines the global batches.
        rank: The rank of this process in the data-parallel group.
        world_size: The size of that group.
        options: Keyword arguments of `DataLoader`.
    """

    def __init__(
        self, dataset: Any, *, order: DataOrder, rank: int, world_size: int, options: Mapping[str, Any]
    ) -> None:
        self.dataset = dataset
        self.order = order
        self._rank = rank
        self._requests = _Requests(order=order, rank=rank, world_size=world_size)
        # Each iterator draws a seed for its workers. Without a generator, it would draw from the training's generator.
        self._generator = torch.Generator(torch.get_default_device())
        collate = options.get("collate_fn") or default_collate
        own_options = {"batch_size": None, "collate_fn": _unchanged, "generator": self._generator}
        self._loader = DataLoader(_Batches(dataset, collate), sampler=self._requests, **{**options, **own_options})

    def start(self, *, epoch: int, samples: int, count: int | None) -> Iterator[Any]:
        """Return an iterator of `count` batches, which begins after this many samples of an epoch.

        If `count` is None, the iterator has no end, and a batch at the end of an epoch is filled from the next epoch.
        """
        self._requests.epoch = epoch
        self._requests.samples = samples
        self._requests.count = count
        self._generator.manual_seed(derive_seed(self.order.seed, epoch, samples, self._rank))
        return iter(self._loader)


@dataclass(kw_only=True)
class _Requests:
    """The sampler of the `DataLoader`. It runs in the rank, and sends one request for each batch to a worker."""

    order: DataOrder
    rank: int
    world_size: int
    epoch: int = 0
    samples: int = 0
    count: int | None = None

    def __iter__(self) -> Iterator[BatchRequest]:
        position = self.epoch * self.order.length + self.samples
        return itertools.islice(self._requests_from(position), self.count)

    def _requests_from(self, position: int) -> Iterator[BatchRequest]:
        """Yield requests without end. `position` counts the samples since the beginning of epoch 0."""
        size = self.order.global_batch_size
        first_epoch, offset = divmod(position, self.order.length)
        epochs = map(self.order.indices, itertools.count(first_epoch))
        remaining = next(epochs)[offset:]
        while True:
            while len(remaining) < size:
                remaining = torch.cat([remaining, next(epochs)])
            indices = remaining[self.rank : size : self.world_size].tolist()
            yield BatchRequest(indices=indices, seed=derive_seed(self.order.seed, position, self.rank))
            remaining = remaining[size:]
            position += size


class _Batches:
    """The data set of the `DataLoader`, whose items are whole batches.

    Other attributes are those of the user's data set, because a `worker_init_fn` may use `get_worker_info().dataset`.
    """

    def __init__(self, dataset: Any, collate: Callable[[Any], Any]) -> None:
        vars(self).update(_dataset=dataset, _collate=collate)

    def __getitem__(self, request: BatchRequest) -> Any:
        shares_generators = get_worker_info() is None
        with preserve_cpu_generators() if shares_generators else contextlib.nullcontext():
            seed_cpu_generators(request.seed)
            if getattr(self._dataset, "__getitems__", None):
                samples = self._dataset.__getitems__(request.indices)
            else:
                samples = [self._dataset[index] for index in request.indices]
            return self._collate(samples)

    def __len__(self) -> int:
        return len(self._dataset)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_dataset" not in vars(self):  # pickle looks for special methods.
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._dataset, name, value)


def _unchanged(batch: Any) -> Any:
    return batch
