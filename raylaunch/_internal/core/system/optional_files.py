"""Reads files whose absence is normal, as in /proc and /sys. Untrusted places need `shared_folders.py` instead."""

from __future__ import annotations

import os
from pathlib import Path


def read_or_empty(path: str | Path) -> str:
    """Return a file's text, or "" if the file can't be read. The text may contain any bytes, as a path may."""
    try:
        return os.fsdecode(Path(path).read_bytes())
    except OSError:
        return ""
