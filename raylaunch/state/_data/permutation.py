"""Computes the order of a loader's samples, beginning at any position. `batches.py` forms the batches.

A small data set has the order of `DistributedSampler`, so a program that is ported to State trains as before. That
sampler stores a whole permutation on each rank, which takes 800 MB for 100 million samples. The permutation of a large
data set is therefore computed block by block. Both orders are part of the checkpoint format, and must not change.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch

from raylaunch.state._format import DataOrder

#: The length of the largest data set whose permutation is stored, in 32 MB.
MAX_STORED_PERMUTATION = 4_000_000
#: The number of indices that are computed at a time.
BLOCK_SIZE = 1 << 14
#: Four rounds suffice for a pseudorandom permutation (Luby and Rackoff, 1988).
FEISTEL_ROUNDS = 4


def index_blocks(order: DataOrder, *, epoch: int, offset: int) -> Iterator[torch.Tensor]:
    """Yield the indices of an epoch's samples in blocks, without the first `offset` samples."""
    generator = torch.Generator().manual_seed(order.seed + epoch)  # `DistributedSampler` does the same.
    blocks = (
        torch.arange(start, min(start + BLOCK_SIZE, order.length), device="cpu")
        for start in range(offset, order.length, BLOCK_SIZE)
    )
    if order.is_large_shuffle:
        yield from map(FeistelPermutation(order.length, generator).apply, blocks)
    elif order.shuffle:
        yield from torch.randperm(order.length, generator=generator, device="cpu")[offset:].split(BLOCK_SIZE)
    else:
        yield from blocks


class FeistelPermutation:
    """A random permutation of `range(length)` that needs memory only for the square root of the length.

    This is the generalized Feistel cipher of Black and Rogaway, "Ciphers with Arbitrary Finite Domains" (2002). The
    cipher permutes the cells of a square, and is applied again to the few results that aren't below `length`.
    """

    def __init__(self, length: int, generator: torch.Generator) -> None:
        self._length = length
        self._side = math.isqrt(length - 1) + 1
        self._round_tables = torch.randint(self._side, (FEISTEL_ROUNDS, self._side), generator=generator, device="cpu")

    def apply(self, positions: torch.Tensor) -> torch.Tensor:
        left = positions // self._side
        right = positions % self._side
        for table in self._round_tables:
            left, right = right, (left + table[right]) % self._side

        values = left * self._side + right
        is_too_large = values >= self._length
        if is_too_large.any():
            values[is_too_large] = self.apply(values[is_too_large])
        return values
