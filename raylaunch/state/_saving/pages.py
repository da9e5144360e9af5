"""Maps and unmaps the pages of large copies of the state, so that a background thread can do it while training goes on.

A copy into new memory takes several times as long as a copy into used memory, and unmapping takes almost one copy.
"""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Callable

import torch

#: Training waits while a rank faults in up to this many bytes, which takes about 40 ms.
MAX_UNREADY_BYTES = 64 << 20
#: Pages are mapped and unmapped in pieces of this size, because Linux makes other threads' `mmap` wait meanwhile.
_PIECE_BYTES = 16 << 20
_MADV_POPULATE_WRITE = 23  # Python's `mmap` module lacks this constant, and its `madvise` holds the GIL.
_LIBC = ctypes.CDLL(None)


def fault_in(memory: torch.Tensor, should_stop: Callable[[], bool]) -> int:
    """Allocate and map the pages of some bytes, which may be overwritten. Return how many bytes are ready."""
    for start in range(0, len(memory), _PIECE_BYTES):
        if should_stop():
            return start
        piece = memory[start : start + _PIECE_BYTES]
        if not _advise(piece, _MADV_POPULATE_WRITE):  # The option needs Linux 5.14.
            ctypes.memset(piece.data_ptr(), 0, len(piece))
    return len(memory)


def unmap_pages(shared_memory: torch.Tensor) -> None:
    """Do the slow part of unmapping a file. The file keeps its contents, and the bytes stay readable."""
    for piece in shared_memory.split(_PIECE_BYTES):
        _advise(piece, mmap.MADV_DONTNEED)


def _advise(piece: torch.Tensor, advice: int) -> bool:
    offset = piece.data_ptr() % mmap.PAGESIZE
    address = ctypes.c_void_p(piece.data_ptr() - offset)
    return bool(_LIBC.madvise(address, ctypes.c_size_t(offset + len(piece)), advice) == 0)
