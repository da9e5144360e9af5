"""Linux's operations on files and Unix sockets."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

from raylaunch._internal.core.system.libc import check_errno, libc

# Constants from the Linux headers.
_MFD_CLOEXEC = 1
_FALLOC_FL_KEEP_SIZE = 1
_FALLOC_FL_PUNCH_HOLE = 2

#: The lowest number that `high_descriptor` returns.
_HIGH_DESCRIPTOR = 100
#: `struct ucred`: pid, uid, gid.
_UCRED = struct.Struct("iII")


def open_memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory, like `os.memfd_create`. Raises OSError."""
    # Older builds of conda's Python, such as conda-forge's 3.11.7, lack `os.memfd_create`.
    return check_errno(libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def punch_hole(path: Path, size: int) -> None:
    """Deallocate the first `size` bytes of a file. The remaining data keeps its offsets. Raises OSError."""
    mode = _FALLOC_FL_KEEP_SIZE | _FALLOC_FL_PUNCH_HOLE
    with path.open("r+b") as file:
        check_errno(libc.fallocate(file.fileno(), mode, ctypes.c_int64(0), ctypes.c_int64(size)))


def high_descriptor(descriptor: int) -> int:
    """Move a file descriptor to a high number and return that number. Programs may expect low numbers to be free."""
    new_descriptor = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _HIGH_DESCRIPTOR)
    os.close(descriptor)
    return new_descriptor


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield an equivalent of `path` that fits into the 107 bytes of a Unix socket's address. Raises OSError."""
    directory_fd = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory_fd}/{path.name}"
    finally:
        os.close(directory_fd)


def is_own_user(connection: socket.socket) -> bool:
    _, uid, _ = _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
    return bool(uid == os.geteuid())
