"""The copy of the tensors from which the thread of `checkpointer.py` writes a checkpoint."""

from __future__ import annotations

import contextlib
import mmap

import torch

from raylaunch.state._entries.tensors import Chunk
from raylaunch.state._saving.snapshots.memory import SLACK_BYTES, require_memory

#: A checkpoint's tensor, and its source in a snapshot.
DeferredCopy = tuple[torch.Tensor, torch.Tensor]
_ALIGNMENT = 64
_MADV_WIPEONFORK = 18  # Python's `mmap` module lacks this constant.


class StagingMemory:
    """Host memory for one checkpoint. A forked child, such as a loader's worker, doesn't keep it allocated.

    Raises:
        NoMemoryError: The node lacks `size` bytes for each of its ranks.
    """

    def __init__(self, size: int, *, local_world_size: int) -> None:
        require_memory(size * local_world_size)
        self._map = mmap.mmap(-1, size + SLACK_BYTES, flags=mmap.MAP_PRIVATE)
        self.bytes = torch.frombuffer(self._map, dtype=torch.uint8)
        # Huge pages make a copy faster that can't wait for a preparation, such as that of `State.save`.
        for advice in (_MADV_WIPEONFORK, mmap.MADV_HUGEPAGE):
            with contextlib.suppress(OSError):  # A kernel may be too old, or built without huge pages.
                self._map.madvise(advice)

    def copy(self, chunks: list[Chunk], *, snapshot: list[Chunk]) -> tuple[list[Chunk], list[DeferredCopy]]:
        """Return chunks in this memory. Those that the snapshot has stay empty until the deferred copies are made."""
        sources = {(chunk.leaf.key, chunk.offsets): chunk.tensor for chunk in snapshot}
        new_chunks = []
        deferred_copies = []
        position = 0
        for chunk in chunks:
            source = sources.get((chunk.leaf.key, chunk.offsets))
            target = self._tensor_at(position, chunk)
            position += _padded_size(chunk)
            if source is None:
                target.copy_(chunk.tensor)
            else:
                deferred_copies.append((target, source))
            new_chunks.append(chunk._replace(tensor=target))
        return new_chunks, deferred_copies

    def _tensor_at(self, position: int, chunk: Chunk) -> torch.Tensor:
        """Return a tensor with a storage of its own, because `torch.save` writes the whole storage of a view."""
        if chunk.tensor.nbytes < mmap.PAGESIZE:
            return torch.empty_like(chunk.tensor, device="cpu")
        flat = torch.frombuffer(self._map, dtype=chunk.leaf.dtype, count=chunk.tensor.numel(), offset=position)
        return flat.as_strided(chunk.tensor.shape, chunk.leaf.strides)


def staging_size(chunks: list[Chunk]) -> int:
    """Return the number of bytes that `StagingMemory.copy` needs for these chunks."""
    return sum(map(_padded_size, chunks))


def _padded_size(chunk: Chunk) -> int:
    return chunk.tensor.nbytes + -chunk.tensor.nbytes % _ALIGNMENT
