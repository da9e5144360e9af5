"""Checks the arguments of `State`."""

from __future__ import annotations

import contextlib
import operator
import os
from collections.abc import Mapping
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from raylaunch.errors import StateUsageError

#: The arguments of `DataLoader` that would interfere with the State's position, and what to do instead.
_REFUSED_LOADER_OPTIONS = {
    "batch_size": "pass global_batch_size, which is the size on all ranks together",
    "sampler": "the loader shuffles and divides the samples itself; for another sampler, use a StatefulDataLoader",
    "batch_sampler": "the loader forms the batches itself; for another sampler, use a StatefulDataLoader",
    "generator": "pass seed",
}


def check_arguments(
    entries: Any, *, path: Any, per_rank: Any, skip_frozen: Any, save_every: Any, overhead: Any
) -> None:
    """Raise `StateUsageError` if an argument of `State` is invalid."""
    for name, some in (("entries", entries), ("per_rank", per_rank)):
        if not isinstance(some, Mapping) or not all(isinstance(key, str) and key != "raylaunch" for key in some):
            raise StateUsageError(f"{name}: must be a dict by name, such as {{'model': model}}, without 'raylaunch'")
    if both := entries.keys() & per_rank.keys():
        raise StateUsageError(f"{min(both)!r} is in both entries and per_rank")
    is_list = isinstance(skip_frozen, list | tuple | set | frozenset)
    prefixes = tuple(f"{name}." for name in entries)
    if not is_list or not all(isinstance(name, str) and f"{name}.".startswith(prefixes) for name in skip_frozen):
        raise StateUsageError(f"skip_frozen={skip_frozen!r}: must be a list of names of entries, such as ['model']")
    check_path(path)
    if not (isinstance(save_every, int | float) and save_every >= 0):
        raise StateUsageError(f"save_every={save_every!r}: must be a number of seconds")
    if not (isinstance(overhead, int | float) and 0 <= overhead <= 1):
        raise StateUsageError(f"overhead={overhead!r}: must be a share of the training time, from 0 to 1")


def check_path(path: Any) -> None:
    """Raise `StateUsageError` if this isn't a valid path of a State."""
    if path is not None and not (isinstance(path, str | os.PathLike) and os.fspath(path)):
        raise StateUsageError(f"path={path!r}: must be a folder, a URL or None")


def check_name(name: Any) -> None:
    """Raise `StateUsageError` if this isn't a valid name of an entry."""
    if not isinstance(name, str) or name == "raylaunch":
        raise StateUsageError(f"state[{name!r}]: the name of an entry must be a string other than 'raylaunch'")


def check_loader_arguments(dataset: Any, options: Mapping[str, Any]) -> None:
    """Raise `StateUsageError` if the data set or an option of `State.loader` is invalid."""
    if isinstance(dataset, DataLoader):
        raise StateUsageError("state.loader takes a data set, and creates the DataLoader itself. Pass loader.dataset")
    has_indices = hasattr(dataset, "__len__") and (hasattr(dataset, "__getitem__") or hasattr(dataset, "__getitems__"))
    if isinstance(dataset, IterableDataset) or not has_indices:
        raise StateUsageError(
            f"state.loader needs a data set with a length and indices, but has got a {type(dataset).__name__}. For"
            " iterable data, put a StatefulDataLoader into per_rank, and use state.steps"
        )
    for name, advice in _REFUSED_LOADER_OPTIONS.items():
        if name in options:
            raise StateUsageError(f"state.loader doesn't take {name}: {advice}")
    if not options.get("drop_last", True):
        raise StateUsageError(
            "drop_last=False: an epoch always drops its incomplete last step. endless() drops nothing"
        )
    if not options.get("in_order", True):
        raise StateUsageError("in_order=False: the position in the data can only be saved if batches arrive in order")


def integer(name: str, value: Any, least: int) -> int:
    """Return an argument as an int. Raises `StateUsageError`."""
    with contextlib.suppress(TypeError):
        if not isinstance(value, bool) and operator.index(value) >= least:
            return operator.index(value)
    raise StateUsageError(f"{name}={value!r}: must be a whole number, at least {least}")
