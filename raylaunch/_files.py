"""Replaces files atomically, for the launcher, State and the trainer for Ray Train's programs."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path

#: The errors with which a file system refuses a kind of operation, as a mounted bucket refuses to rename a file.
UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.EINVAL, errno.EXDEV, errno.EPERM, errno.EACCES)


def _write_new_file(path: str, data: bytes) -> None:
    """Write a file without following a link that has its name."""
    Path(path).unlink(missing_ok=True)
    with open(path, "xb") as file:
        file.write(data)


def replace_file(path: str | Path, data: bytes, *, write: Callable[[str, bytes], object] = _write_new_file) -> None:
    """Create or replace a file, so that readers never see a part of it, and a full disk leaves the old file.

    `write` writes a file that may exist. Nothing is synced to the disk, unless `write` does that.
    """
    temporary_path = f"{path}.tmp"
    write(temporary_path, data)
    try:
        os.replace(temporary_path, path)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
        # A mounted bucket can't rename, but shows a file only when it is complete.
        write(str(path), data)
        with contextlib.suppress(OSError):  # The mount may not permit deletion either.
            os.unlink(temporary_path)
