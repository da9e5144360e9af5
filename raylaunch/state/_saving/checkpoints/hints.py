"""Tells Linux in advance what a save (`files.py`) or a load (`reader.py` and `records.py`) is going to need.

A hint changes no data. A kernel or a file system may reject it, and the results are ignored for that reason.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import sys
import threading
from collections.abc import Iterable, Iterator
from typing import Any

import torch

#: The disk gets a file's data in portions of this size.
WRITEBACK_BYTES = 8 << 20
#: A smaller tensor has too few pages to pay for a system call and a switch of threads.
_MIN_POPULATED_BYTES = 1 << 18
# Python lacks these constants of Linux.
_SYNC_FILE_RANGE_WRITE = 2
_MADV_POPULATE_WRITE = 23
_libc = ctypes.CDLL(None) if sys.platform == "linux" else None  # `State.load` may run on a laptop.


class EagerFile:
    """Writes a local file, and lets the disk work meanwhile. Linux would keep gigabytes in memory until the sync."""

    def __init__(self, file: Any) -> None:
        self._file = file
        self._pending_bytes = 0

    def write(self, data: memoryview) -> None:
        self._file.write(data)
        self._pending_bytes += len(data)
        if _libc is not None and self._pending_bytes >= WRITEBACK_BYTES:
            self._pending_bytes = 0
            # This call doesn't wait for the disk, so it leaves the disk's errors to the final sync. Unlike
            # `posix_fadvise`, it keeps the pages in the cache for a restart.
            whole_file = (ctypes.c_int64(0), ctypes.c_int64(0))
            _libc.sync_file_range(self._file.fileno(), *whole_file, _SYNC_FILE_RANGE_WRITE)


def populate(tensor: torch.Tensor) -> None:
    """Map all pages of a tensor in host memory at once, instead of in one fault per page. This needs Linux 5.14."""
    if _libc is not None and tensor.is_cpu and tensor.nbytes >= _MIN_POPULATED_BYTES:
        offset = tensor.data_ptr() % mmap.PAGESIZE
        first_page = ctypes.c_void_p(tensor.data_ptr() - offset)
        _libc.madvise(first_page, ctypes.c_size_t(offset + tensor.nbytes), _MADV_POPULATE_WRITE)


@contextlib.contextmanager
def populating(tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    """Populate tensors in another thread, while the block fills them in the same order.

    An optimizer's state is new memory after a restart, and mapping that memory takes longer than reading its values.
    """

    def populate_all() -> None:
        for tensor in tensors:
            populate(tensor)

    thread = threading.Thread(target=populate_all, name="raylaunch-populate")
    thread.start()
    try:
        yield
    finally:
        thread.join()
