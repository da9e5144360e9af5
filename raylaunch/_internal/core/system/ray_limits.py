"""Fits a Ray that raylaunch starts into a job's memory, and into the `ulimit` of a login node or a scheduler.

Ray 2.60 gives its object store 30 % of the machine's memory. The store is one file, which every process of Ray maps as
a whole, so both `ulimit -f` and `ulimit -v` apply to it.
"""

from __future__ import annotations

import ctypes
import resource
import shutil
from typing import NamedTuple

import psutil

from raylaunch._internal.core.system.cgroups import free_memory

#: The share of the memory that the store may use, and the bounds of its size. All three are Ray 2.60's own.
_MEMORY_SHARE = 0.3
_MIN_STORE_BYTES = 75 << 20
_MAX_STORE_BYTES = 200 * 10**9
#: glibc's parameter of `mallopt` for the number of arenas, and its value under `ulimit -v`.
_M_ARENA_MAX = -8
_ARENAS = 2


class _Limit(NamedTuple):
    command: str
    limit_bytes: int
    #: The part of the limit that is already in use.
    used_bytes: int
    #: Ray doesn't start with less room.
    needed_bytes: int
    #: The share of the room that the object store may take.
    store_share: float


def _limits() -> list[_Limit]:
    """Return the limits that are set."""
    address_space, _ = resource.getrlimit(resource.RLIMIT_AS)
    file_size, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    own_bytes = psutil.Process().memory_info().vms
    limits = [
        # A rank needs most of its address space for itself.
        _Limit("ulimit -v", address_space, used_bytes=own_bytes, needed_bytes=800 << 20, store_share=0.1),
        # The store's file is slightly larger than its contents.
        _Limit("ulimit -f", file_size, used_bytes=0, needed_bytes=85 << 20, store_share=0.9),
    ]
    return [limit for limit in limits if limit.limit_bytes != resource.RLIM_INFINITY]


def object_store_bytes(memory_bytes: int | None = None) -> int | None:
    """Return the size of a new node's object store, or None if Ray's default fits.

    Args:
        memory_bytes: The memory that the node may use, if that isn't all the free memory.

    Raises:
        ConnectionError: A limit is too low for Ray.
    """
    sizes = []
    for limit in _limits():
        room = limit.limit_bytes - limit.used_bytes
        if room < limit.needed_bytes:
            raise ConnectionError(
                f"Ray can't start, because `{limit.command}` allows only {limit.limit_bytes >> 20} MiB. Raise that"
                f" limit above {(limit.used_bytes + limit.needed_bytes) >> 20} MiB, in your shell or in the job's"
                " request to its scheduler"
            )
        sizes.append(room * limit.store_share)

    if memory_bytes is None:
        if not sizes:
            return None
        memory_bytes, _ = free_memory()
    shared_memory_bytes = shutil.disk_usage("/dev/shm").free  # noqa: S108 - the store lives there
    size = min(*sizes, memory_bytes * _MEMORY_SHARE, shared_memory_bytes / 2, _MAX_STORE_BYTES)
    return max(int(size), _MIN_STORE_BYTES)


def save_address_space() -> dict[str, str]:
    """Under `ulimit -v`, limit the arenas of this process's `malloc`, and return the variables that do so for Ray.

    glibc reserves 64 MB for each thread's arena, up to eight times for each core, and Ray starts dozens of threads.
    """
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    if limit_bytes == resource.RLIM_INFINITY:
        return {}
    ctypes.CDLL(None).mallopt(_M_ARENA_MAX, _ARENAS)
    return {"MALLOC_ARENA_MAX": str(_ARENAS)}
