"""Translates the times of files to this machine's monotonic clock. A file server stamps files with its own clock.

A process reads that clock once, from an empty temporary file. Kept sources and `raylaunch status` use the result.
"""

from __future__ import annotations

import contextlib
import functools
import os
import tempfile
import time
from pathlib import Path


def to_monotonic(stamp: float, *, directory: str | Path) -> float:
    """Return a time of a file in `directory` as a value of `time.monotonic`.

    A file system that this user can't write to is taken for a local one, as a container's image or a ConfigMap is.
    """
    offset = clock_offset(directory)
    return stamp - (time.time() - time.monotonic() if offset is None else offset)


@functools.cache
def clock_offset(directory: str | Path) -> float | None:
    """Return how far a directory's clock is ahead of `time.monotonic`, or None if no file can be created there."""
    path = Path(os.path.realpath(directory))
    with contextlib.suppress(OSError):
        # On NFS, the file has a name for a moment. The highest directory is the least likely one to be listed as data.
        if not os.path.ismount(path) and (offset := clock_offset(path.parent)) is not None:
            return offset
        now = time.monotonic()
        with tempfile.TemporaryFile(dir=path, prefix=".raylaunch-clock-") as file:
            return os.fstat(file.fileno()).st_ctime - now
    return None
