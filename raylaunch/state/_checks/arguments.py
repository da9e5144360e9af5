"""Validation of the arguments that the user passes to `State`, its methods and the integrations built on it."""

from __future__ import annotations

import importlib.util
import inspect
import os
from collections.abc import Mapping
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from raylaunch._client import check_integer
from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries.tree import belongs_to
from raylaunch.state._run.messages import MISTAKES
from raylaunch.state._run.peers import GROUP_TIMEOUT

#: The `DataLoader` arguments that would invalidate the saved position in the data, each with advice for the user.
_REFUSED_LOADER_OPTIONS = {
    "batch_size": "pass global_batch_size for a step on all ranks together, and micro_batch_size as a rank's limit",
    "generator": "pass seed",
}


def check_arguments(
    entries: Any,
    *,
    path: Any,
    per_rank: Any,
    skip_frozen: Any,
    save_interval_seconds: Any,
    overhead: Any,
    hyperparameter_policy: Any,
    check_replicas: Any,
) -> None:
    check_entry_names("entries", entries)
    check_entry_names("per_rank", per_rank)
    duplicate_names = entries.keys() & per_rank.keys()
    if duplicate_names:
        raise StateError(f"{min(duplicate_names)!r} is in both entries and per_rank")

    is_list = isinstance(skip_frozen, list | tuple | set | frozenset)
    if not is_list or not all(isinstance(name, str) and belongs_to(name, entries) for name in skip_frozen):
        raise StateError(f"skip_frozen={skip_frozen!r}: must be a list of names of entries, such as ['model']")

    check_path(path)
    is_duration = isinstance(save_interval_seconds, int | float) and save_interval_seconds >= 0
    if not is_duration and save_interval_seconds is not None:
        raise StateError(f"{save_interval_seconds=}: must be a number of seconds, or None for no periodic checkpoints")
    is_fraction = isinstance(overhead, float) and 0 < overhead < 1
    if not is_fraction and overhead not in ("every_step", "no_regular_snapshots"):
        raise StateError(
            f"overhead={overhead!r}: must be a fraction of the training time above 0 and below 1, such as 0.03 for"
            " 3 %, or one of the modes 'every_step' and 'no_regular_snapshots'"
        )
    if hyperparameter_policy not in ("error", "saved", "program"):
        raise StateError(f"{hyperparameter_policy=}: must be 'error', 'saved' or 'program'")
    if not isinstance(check_replicas, bool):
        raise StateError(f"check_replicas={check_replicas!r}: must be True or False")


def check_ignore_warnings(names: object) -> None:
    if not isinstance(names, list | tuple | set | frozenset) or not all(name in MISTAKES for name in names):
        raise StateError(f"ignore_warnings={names!r}: must be a list with some of the names {list(MISTAKES)}")


def check_entry_names(argument: str, entries: object) -> None:
    if not isinstance(entries, Mapping) or not all(map(_is_entry_name, entries)):
        raise StateError(
            f"{argument}: must be a dict with string keys, such as {{'model': model}}. The key 'raylaunch' is reserved"
        )


def _is_entry_name(name: object) -> bool:
    return isinstance(name, str) and name != "raylaunch"


def check_path(path: object) -> None:
    if path is not None and not (isinstance(path, str | os.PathLike) and os.fspath(path)):
        raise StateError(f"path={path!r}: must be a directory, a URL or None")


def check_name(name: object) -> None:
    if not _is_entry_name(name):
        raise StateError(f"state[{name!r}]: the name of an entry must be a string other than 'raylaunch'")


def check_loader_arguments(dataset: object, options: Mapping[str, Any]) -> None:
    if isinstance(dataset, DataLoader):
        raise StateError("state.loader takes a data set, and creates the DataLoader itself. Pass loader.dataset")

    if hasattr(dataset, "iter_torch_batches"):
        raise StateError(
            "state.loader remembers the trained rows of Ray Data by their ids. Pass the result of get_dataset_shard,"
            ' and name a column of unique integers, as in id_column="id"'
        )

    has_indices = hasattr(dataset, "__len__") and (hasattr(dataset, "__getitem__") or hasattr(dataset, "__getitems__"))
    if isinstance(dataset, IterableDataset) or not has_indices:
        raise StateError(
            f"state.loader needs a data set with a length and indices, but received a {type(dataset).__name__}. For"
            " iterable data, put a StatefulDataLoader into per_rank, or the StreamingDataLoader of litdata or Mosaic"
            " into the entries. Then use state.steps, as the guide 'Recipes for State' shows under 'Read a stream'"
        )

    for name, advice in _REFUSED_LOADER_OPTIONS.items():
        if name in options:
            raise StateError(f"state.loader doesn't take {name}: {advice}")
    if not options.get("in_order", True):
        raise StateError("in_order=False: the position in the data can only be saved if batches arrive in order")


def check_shard_arguments(shard: Any, options: Mapping[str, Any], **arguments_for_indices: Any) -> None:
    for name, value in arguments_for_indices.items():
        is_given = value is not None and value is not False and not is_auto(value)
        if is_given:
            raise StateError(
                f"state.loader doesn't take {name} for a shard, because Ray Data orders the rows, and divides them"
                " among all ranks. To shuffle, pass local_shuffle_buffer_size, or shuffle the dataset"
            )
    if "batch_size" in options:
        raise StateError(f"state.loader doesn't take batch_size: {_REFUSED_LOADER_OPTIONS['batch_size']}")
    try:
        inspect.signature(shard.iter_torch_batches).bind(**options)
    except TypeError as error:
        raise StateError(f"iter_torch_batches refuses the arguments of state.loader: {error}") from None
    if importlib.util.find_spec("pyroaring") is None:
        raise StateError(
            "state.loader needs the package pyroaring for a shard. Install pyroaring or raylaunch's extra `data` on all"
            " nodes"
        )


def check_sampler(*, sampler: object, batch_sampler: object, global_batch_size: object, shuffle: object) -> str | None:
    """Return the name of the sampler argument that is used, if any. Raise `StateError` for a conflict."""
    if shuffle not in ("auto", True, False):
        raise StateError(f"{shuffle=}: must be True, False, or 'auto' to shuffle unless there is a sampler")
    if sampler is None and batch_sampler is None:
        return None
    if batch_sampler is not None and (sampler is not None or global_batch_size is not None):
        raise StateError("a batch_sampler forms the global batches, so omit global_batch_size and sampler")
    name = "sampler" if batch_sampler is None else "batch_sampler"
    if shuffle and not is_auto(shuffle):
        raise StateError(f"a {name} determines the order, so omit shuffle")
    return name


def is_auto(value: object) -> bool:
    return isinstance(value, str) and value == "auto"  # An array would compare each of its items.


def integer(name: str, value: object, minimum: int) -> int:
    """Return the argument `name` as an int. Raise `StateError` unless it is an integer of at least `minimum`."""
    return check_integer(name, value, minimum=minimum, error_type=StateError)


def peer_timeout(timeout: float | None) -> float:
    """Return the seconds that a rank waits for its peers. gloo needs a finite number, also for "no limit"."""
    return GROUP_TIMEOUT if timeout is None else min(timeout, GROUP_TIMEOUT)
