"""A batch sampler whose position is the step, so that it needs no state and works at any world size."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch


@dataclass(frozen=True)
class Batches:
    """See `State.batches`. The epochs form one sequence of indices, of which step n takes the n-th global batch."""

    length: int
    global_batch_size: int
    shuffle: bool
    seed: int
    rank: int
    world_size: int
    current_step: Callable[[], int]

    def __iter__(self) -> Iterator[list[int]]:
        epoch, offset = divmod(self.current_step() * self.global_batch_size, self.length)
        epochs = map(self._order, itertools.count(epoch))
        rest = next(epochs)[offset:]
        while True:
            while len(rest) < self.global_batch_size:
                rest = torch.cat([rest, next(epochs)])
            yield rest[self.rank : self.global_batch_size : self.world_size].tolist()
            rest = rest[self.global_batch_size :]

    def _order(self, epoch: int) -> torch.Tensor:
        if not self.shuffle:
            return torch.arange(self.length, device="cpu")
        generator = torch.Generator().manual_seed(self.seed + epoch)  # as `DistributedSampler` does
        return torch.randperm(self.length, generator=generator, device="cpu")
