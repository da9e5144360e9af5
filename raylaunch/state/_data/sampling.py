"""Draws the order of one epoch, from the loader's own permutation or from the user's sampler. `batches.py` calls it.

Every rank draws the order of all ranks together, with generators whose seeds depend only on the loader's seeds and the
epoch. A resumed rank draws the same order again and skips to its position, so a sampler needs no `state_dict`.

An order consists of *items*. An item is the index of a sample or, for a batch sampler, a list of such indices.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

from raylaunch.state._data.permutation import BLOCK_SIZE, MAX_STORED_PERMUTATION, index_blocks
from raylaunch.state._entries.seeding import seeded_sampler
from raylaunch.state._entries.tensors import text_digest
from raylaunch.state._format import DataOrder, LoaderPosition

#: The number of batches that are drawn at a time from a batch sampler that may be infinite.
BATCHES_PER_BLOCK = 256


class EpochOrder:
    """The items of one epoch, from a position onward. They are drawn in blocks, because an epoch may be infinite."""

    def __init__(self, position: LoaderPosition, sampler: Any) -> None:
        #: Identifies the order of a sampler.
        self.digest: str | None = None
        #: The items before this offset won't be requested again.
        self.consumed = position.items
        self._buffer: list[Any] = []
        if sampler is None:
            self._buffer_offset = position.items
            blocks = index_blocks(position.order, epoch=position.epoch, offset=position.items)
            self._blocks: Iterator[list[Any]] = (block.tolist() for block in blocks)
        else:
            self._buffer_offset = 0
            self._blocks = _sampler_blocks(sampler, position.order, position.epoch)
            self._buffer = next(self._blocks)
            self.digest = text_digest(self._buffer)

    def get(self, offset: int, count: int) -> list[Any]:
        """Return `count` items from an offset in the epoch, or fewer if the epoch ends first."""
        while self._buffer_offset + len(self._buffer) < offset + count:
            block = next(self._blocks, None)
            if block is None:
                break
            obsolete = min(self.consumed - self._buffer_offset, len(self._buffer))
            self._buffer = self._buffer[obsolete:] + block
            self._buffer_offset += obsolete
        start = offset - self._buffer_offset
        return self._buffer[start : start + count]


def set_sampler_epoch(sampler: Any, epoch: int) -> None:
    for level in (getattr(sampler, "sampler", None), sampler):  # torch's `BatchSampler` doesn't forward the call.
        set_epoch = getattr(level, "set_epoch", None)
        if set_epoch is not None:
            set_epoch(epoch)


def sampler_length(sampler: Any, *, order: DataOrder, epoch: int) -> int | None:
    """Return the length of a sampler, or None if it has none."""
    # Some batch samplers form random batches in order to count them, and keep them for the next iteration.
    with seeded_sampler(sampler, order, epoch):
        try:
            return len(sampler)
        except (TypeError, NotImplementedError, OverflowError):
            return None


def _sampler_blocks(sampler: Any, order: DataOrder, epoch: int) -> Iterator[list[Any]]:
    """Yield at least one block. If possible, it is the whole epoch, so that later changes can't affect the epoch."""
    is_batched = order.sampler == "batch_sampler"
    with seeded_sampler(sampler, order, epoch):
        set_sampler_epoch(sampler, epoch)
        size = BATCHES_PER_BLOCK if is_batched else BLOCK_SIZE
        length = sampler_length(sampler, order=order, epoch=epoch)
        samples_per_item = BLOCK_SIZE // size
        if length is not None and length * samples_per_item <= MAX_STORED_PERMUTATION:
            size += length  # The length may be an estimate.
        items: Iterator[Any] = map(_plain_batch if is_batched else _plain_index, sampler)
        block = list(itertools.islice(items, size))

    for number in itertools.count():
        yield block
        if len(block) < size:
            return
        with seeded_sampler(sampler, order, epoch, number):
            block = list(itertools.islice(items, size))


def _plain_index(index: Any) -> Any:
    return index.tolist() if hasattr(index, "tolist") else index


def _plain_batch(batch: Any) -> list[Any]:
    return [_plain_index(index) for index in batch]
