"""Selects and loads the batches of `State.loader`. The training loop in `loop.py` requests them.

A position in the data consists of an epoch and the number of samples consumed in that epoch. The order of the samples
depends only on the seed and the epoch, and each rank takes a slice of each global batch. A position is therefore valid
at any world size, and the `DataLoader` has no state to save: after a resume, a new iterator simply starts at the saved
position.

The random generators are seeded separately for each batch. Random augmentation therefore doesn't depend on which
DataLoader worker loads a batch, or on how many batches that worker has loaded before.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, default_collate, get_worker_info

from raylaunch.state.entries.generators import derive_seed, preserve_cpu_generators, seed_cpu_generators
from raylaunch.state.format import DataOrder
from raylaunch.state.permutation import index_blocks


class BatchRequest(NamedTuple):
    """Tells a DataLoader worker which samples form this rank's slice of a global batch, and which seed to use."""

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
        self._requests = _RequestSampler(order=order, rank=rank, world_size=world_size)
        # Each iterator draws a seed for its workers. A separate generator keeps that draw from affecting the training.
        self._generator = torch.Generator(torch.get_default_device())
        collate = options.get("collate_fn") or default_collate
        loader_options = {**options, "batch_size": None, "collate_fn": _identity, "generator": self._generator}
        self._loader = DataLoader(_BatchDataset(dataset, collate), sampler=self._requests, **loader_options)

    def start(self, *, epoch: int, samples: int, count: int | None) -> Iterator[Any]:
        """Return an iterator over `count` batches that starts after the first `samples` samples of an epoch.

        If `count` is None, the iterator is infinite, and fills the last batch of each epoch from the next epoch.
        """
        self._requests.epoch = epoch
        self._requests.samples = samples
        self._requests.count = count
        self._generator.manual_seed(derive_seed(self.order.seed, epoch, samples, self._rank))
        return iter(self._loader)


@dataclass(kw_only=True)
class _RequestSampler:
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
        """Yield requests indefinitely, starting `position` samples after the beginning of epoch 0."""
        size = self.order.global_batch_size
        blocks = index_blocks(self.order, position)
        remaining = next(blocks)
        while True:
            while len(remaining) < size:
                remaining = torch.cat([remaining, next(blocks)])
            indices = remaining[self.rank : size : self.world_size].tolist()
            yield BatchRequest(indices=indices, seed=derive_seed(self.order.seed, position, self.rank))
            remaining = remaining[size:]
            position += size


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


def _identity(batch: Any) -> Any:
    return batch
