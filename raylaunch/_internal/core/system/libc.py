"""Calls of the C library through ctypes, for what the `os` module lacks in some or all builds of Python."""

from __future__ import annotations

import ctypes
import os

libc = ctypes.CDLL(None, use_errno=True)


def check_errno(result: int) -> int:
    """Return the result of a libc call, or raise OSError if the result indicates a failure."""
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
