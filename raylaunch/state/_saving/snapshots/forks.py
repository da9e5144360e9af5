"""Keeps the forked children of a rank, such as the workers of a DataLoader, from holding snapshots.

A child inherits its parent's memory, and keeps that memory allocated after the parent has freed it. A loader's workers
may live for the whole generation. They would hold the loaded snapshot, or the first snapshot, which is replaced when
the optimizer creates its state.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import mmap
import os
from pathlib import Path

#: The label of the memfds of snapshot parts, which distinguishes them from the files of other libraries.
PART_LABEL = "raylaunch-snapshot"
_PATH_IN_PROC = f"/memfd:{PART_LABEL} (deleted)"
# Python's `mmap` module lacks these constants of Linux.
_PROT_NONE = 0
_MAP_FIXED = 0x10


@functools.cache
def release_parts_in_forks() -> None:
    """Make each later fork of this process give up the snapshot parts that it inherits."""
    os.register_at_fork(after_in_child=_release_parts)


def _release_parts() -> None:
    """Replace the descriptors and the mappings of all parts with placeholders.

    The child's Python objects may still close these descriptors and unmap these addresses, so neither may be reused.
    The parts are looked up in /proc, because the snapshots' thread may have been creating a part during the fork.
    """
    with open(os.devnull, "rb") as placeholder:
        for descriptor in os.listdir("/proc/self/fd"):
            with contextlib.suppress(FileNotFoundError):  # The descriptor of the listing itself has been closed.
                if os.readlink(f"/proc/self/fd/{descriptor}") == _PATH_IN_PROC:
                    os.dup2(placeholder.fileno(), int(descriptor), inheritable=False)

    libc = ctypes.CDLL(None)
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED
    for line in Path("/proc/self/maps").read_text(errors="replace").splitlines():
        if line.endswith(_PATH_IN_PROC):
            start, end = (int(address, 16) for address in line.split()[0].split("-"))
            libc.mmap(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _PROT_NONE, flags, -1, ctypes.c_long(0))
