"""Checks the arguments of `State`."""

from __future__ import annotations

import contextlib
import operator
import os
from collections.abc import Mapping
from typing import Any

from raylaunch.errors import StateUsageError


def check_arguments(
    entries: Any, *, path: Any, per_rank: Any, skip_frozen: Any, save_every: Any, overhead: Any
) -> None:
    """Raise `StateUsageError` if an argument of `State` is invalid."""
    for name, some in (("entries", entries), ("per_rank", per_rank)):
        if not isinstance(some, Mapping) or not all(isinstance(key, str) and key != "raylaunch" for key in some):
            raise StateUsageError(f"{name}: must be a dict by name, such as {{'model': model}}, without 'raylaunch'")
    if both := entries.keys() & per_rank.keys():
        raise StateUsageError(f"{min(both)!r} is in both entries and per_rank")
    if not isinstance(skip_frozen, list | tuple | set | frozenset) or not all(name in entries for name in skip_frozen):
        raise StateUsageError(f"skip_frozen={skip_frozen!r}: must be a list of names of entries, such as ['model']")
    if path is not None and not (isinstance(path, str | os.PathLike) and os.fspath(path)):
        raise StateUsageError(f"path={path!r}: must be a folder, a URL or None")
    if not (isinstance(save_every, int | float) and save_every >= 0):
        raise StateUsageError(f"save_every={save_every!r}: must be a number of seconds")
    if not (isinstance(overhead, int | float) and 0 <= overhead <= 1):
        raise StateUsageError(f"overhead={overhead!r}: must be a share of the training time, from 0 to 1")


def integer(name: str, value: Any, least: int) -> int:
    """Return an argument as an int. Raises `StateUsageError`."""
    with contextlib.suppress(TypeError):
        if not isinstance(value, bool) and operator.index(value) >= least:
            return operator.index(value)
    raise StateUsageError(f"{name}={value!r}: must be a whole number, at least {least}")
