"""Keeps the checkpoints that an integration writes on its own from taking the space for the program's results."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path


def require_room_for_program(checkpoint: str) -> None:
    """Raise `OSError` unless the disk has room for a second copy of a new checkpoint. A URL isn't checked.

    The size of what the program will save is unknown, but its model is rarely larger than a checkpoint.
    """
    path = Path(checkpoint)
    size = sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())
    # A file system that doesn't know its capacity, such as a mounted bucket, may report a total of 0.
    if size and (usage := shutil.disk_usage(path)).total and usage.free < size:
        raise OSError(errno.ENOSPC, "the checkpoint would leave too little space for the program's own files")
