"""Lets State and the integrations notice that a saved training run had other data.

`__getitem__` may be slow, random or have side effects, so this module reads the containers in which a data set keeps
its data. A data set may also keep a cache there. The digest therefore has one part for each container, omits the parts
that are seen to change, and is compared only in the parts that both digests have. Samples are loaded only if a part
differs, to see whether that part is a cache.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import sys
import weakref
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Dataset, IterableDataset
from xxhash import xxh3_64_hexdigest

from raylaunch.state._data.digest import dataset_digest
from raylaunch.state._data.files import FileName, digest_of_files
from raylaunch.state._entries.generators import preserve_cpu_generators
from raylaunch.state._entries.objects import is_instance
from raylaunch.state._tensors import text_digest

#: The number of Python values that are read from one container. Its items share this budget.
_BUDGET = 2**17
#: The share of the budget that an item needs if it is itself a container.
_ROW_COST = 64
#: The number of an array's elements that cost as much as one Python value.
_ELEMENTS_PER_VALUE = 16
#: The cost of reading at one position in data that may be on a disk.
_SEEK_COST = 512
#: A dict of at most this length is treated like attributes. At most this many concatenated data sets are read.
_MAX_FIELDS = 32
_MAX_DEPTH = 6
#: The module of `datasets.Dataset`. Many programs have their own `datasets`, which imports torch's `Dataset`.
_ARROW = "datasets.arrow_dataset"
_GROUPS = (dict, list, tuple)
_NUMBERS = (int, float, np.number, np.bool_)
#: The number of samples that are loaded to find a cache. It is odd, so that the middle row is among them.
_PROBED_SAMPLES = 5
#: The beginning of the keys of the parts that describe the loader's arguments (see `arguments.py`).
ARGUMENT_PREFIX = "the loader's "

#: What to do if the data differs although the program should have the same samples.
_SAME_DATA_ADVICE = (
    "The order of the samples counts too, so sort any list of files, and seed the split, the shuffle or the creation of"
    " random data. If that attribute isn't data, wrap it in a types.SimpleNamespace, whose contents aren't compared"
)

#: The parts that each living object had when this process first saw it, by the object's ID.
_first_parts: dict[int, dict[str, str]] = {}


def data_digest(dataset: Any, *, name: str = "data", reads_contents: bool = True) -> dict[str, str]:
    """Return the digests of a data set's parts, under keys that begin with `name`. Unreadable parts are omitted."""
    parts = _digest_parts(dataset, budget=_BUDGET, seen={}) if reads_contents else {}
    with contextlib.suppress(Exception):  # The `__len__` of a stream may raise.
        parts[" split"] = dataset_digest(dataset)
    return {name + key: digest for key, digest in parts.items()}


def digest_outside_entries(dataset: Any, entries: list[Any]) -> dict[str, str]:
    """Return the digests of the parts of a data set that aren't among a State's `entries`, which a resume changes."""
    seen: dict[int, Any] = {}
    for _ in range(_MAX_DEPTH):
        seen |= {id(entry): entry for entry in entries}
        groups = [entry.values() if isinstance(entry, dict) else entry for entry in entries if type(entry) in _GROUPS]
        entries = [item for group in groups if len(group) <= _MAX_FIELDS for item in group]
    is_restored = id(dataset) in seen or id(getattr(dataset, "indices", dataset)) in seen
    parts = _digest_parts(dataset, budget=_BUDGET, seen=seen)
    return parts if is_restored else parts | {" split": dataset_digest(dataset)}


def summarize(value: Any) -> object:
    """Return a sample of a plain value or a container whose `repr` is equal in all processes, or else None."""
    is_known = _is_container(value) or isinstance(value, (*_NUMBERS, str))
    return _summarize(value, budget=_BUDGET, depth=0) if is_known else None


def without_changed_parts(digest: dict[str, str], dataset: Any, *, name: str = "data") -> dict[str, str]:
    """Return a digest without the parts that training has changed. A restart may see their old or new contents."""
    current = data_digest(dataset, name=name)
    return {key: part for key, part in digest.items() if key.startswith(ARGUMENT_PREFIX) or current.get(key) == part}


def find_other_part(digest: Mapping[str, str], *, saved: Mapping[str, str | None], name: str = "data") -> str | None:
    """Name a part that differs. A list of files has two digests, and one of them must match."""
    for key, part in digest.items():
        if key in saved and set(part.split()).isdisjoint(str(saved[key]).split()):
            if key.startswith(ARGUMENT_PREFIX):
                return key
            attribute, _, kind = key.removeprefix(name).partition(" ")
            return f"data{attribute}'s length or Subset" if kind == "split" else f"data{attribute}"
    return None


def advice_for(part: str) -> str:
    """Say what to do if a result of `find_other_part` differs although the experiment should be the same."""
    if part.startswith(ARGUMENT_PREFIX):
        return "Keep that argument, seed any random choice of samples, and change a sampler only between epochs"
    return _SAME_DATA_ADVICE


def without_caches(
    digest: dict[str, str], dataset: Any, *, saved: Mapping[str, str | None], name: str = "data"
) -> dict[str, str]:
    """If a digest differs from the saved one, load a few samples, and omit the parts that this changes.

    A cache from `torch.empty` begins with other contents in each process.
    """
    if find_other_part(digest, saved=saved, name=name) is None:
        return digest
    owners: dict[int, Any] = {}
    _digest_parts(dataset, budget=_BUDGET, seen=owners)
    # Only some rows of a large cache are read, and a `Subset` would fill other rows. So each nested data set is asked.
    for owner in owners.values():
        is_indexed = (owner is dataset or isinstance(owner, Dataset)) and not isinstance(owner, IterableDataset)
        if is_indexed:
            with preserve_cpu_generators(), contextlib.suppress(Exception):  # It may accept only other keys.
                for position in _positions(len(owner), count=_PROBED_SAMPLES):
                    owner[position]
    return without_changed_parts(digest, dataset, name=name)


def _digest_parts(value: Any, *, budget: int, seen: dict[int, Any]) -> dict[str, str]:
    """Return the digests of a container, or of the containers among an object's attributes.

    Single numbers and strings are ignored, because they may be counters or temporary paths.
    """
    with contextlib.suppress(Exception):  # For example, a sparse tensor can't be read.
        is_fields = isinstance(value, dict) and len(value) <= _MAX_FIELDS
        items = value[:_MAX_FIELDS] if type(value) in (list, tuple) else ()  # As in `TensorDataset.tensors`.
        if any(id(item) in seen and _is_container(item) for item in (value, *items)):
            return {}
        if isinstance(value, np.memmap) and value.mode == "w+":  # The next run may find this new cache filled.
            return {}
        if _is_container(value) and not is_fields:
            summary = _summarize(value, budget=budget, depth=0)
            # A cache grows, or has None for its missing samples. It then has another key, or no part.
            has_gaps = isinstance(summary, list) and None in summary
            key = f" {type(value).__name__} {len(value)}"
            digests = filter(None, [text_digest(summary), digest_of_files(summary)])
            return _keep_first_parts(value, {} if has_gaps else {key: " ".join(digests)})
        if hasattr(type(value), "__getitem__") or isinstance(value, Dataset):
            return _digest_fields(value, budget=budget, seen=seen)
    return {}


def _digest_fields(owner: Any, *, budget: int, seen: dict[int, Any]) -> dict[str, str]:
    """Return the parts of an object's attributes or a dict's values."""
    if id(owner) in seen:
        return {}
    seen[id(owner)] = owner

    fields = dict(dict.items(owner) if isinstance(owner, dict) else vars(owner))
    if isinstance(owner, ConcatDataset):
        positions = _positions(len(owner.datasets), count=_MAX_FIELDS)
        fields |= {position: owner.datasets[position] for position in positions}
        budget //= len(positions)
    parts = {
        f".{name}{key}": digest
        for name, field in fields.items()
        for key, digest in _digest_parts(field, budget=budget, seen=seen).items()
    }
    return _keep_first_parts(owner, parts)


def _keep_first_parts(owner: Any, parts: dict[str, str]) -> dict[str, str]:
    """Omit the parts that have changed in this process, because a restart skips the effects of finished calls."""
    if id(owner) not in _first_parts and type(owner).__weakrefoffset__:
        weakref.finalize(owner, _first_parts.pop, id(owner))
        _first_parts[id(owner)] = parts
    return dict(parts.items() & _first_parts.get(id(owner), parts).items())


def _is_container(value: Any) -> bool:
    is_table = is_instance(value, "pandas", "DataFrame", "Series") or is_instance(value, _ARROW, "Dataset")
    return is_table or isinstance(value, list | tuple | range | dict | np.ndarray | torch.Tensor)


def _summarize(value: Any, *, budget: int, depth: int) -> object:
    """Return a sample of a value whose `repr` is equal in all processes, or None if the value's type is unknown."""
    if isinstance(value, _NUMBERS):
        return value
    if isinstance(value, PurePath) or (isinstance(value, str) and value.startswith("/") and " " not in value):
        return FileName(str(value))
    if isinstance(value, str | bytes):
        return value[:: len(value) // (_ELEMENTS_PER_VALUE * budget + _ROW_COST) + 1]
    if depth > _MAX_DEPTH or budget == 0:
        return "..."

    if isinstance(value, torch.Tensor | np.ndarray):
        return _summarize_array(value, budget=budget, depth=depth)
    if isinstance(value, dict):  # The order of the keys may come from a set.
        keys = sorted(key for key in value if isinstance(key, str | int)) if len(value) <= _BUDGET else []
        value = [dict.get(value, key) for key in keys]
    if isinstance(value, list | tuple | range) and not inspect.isfunction(type(value).__getitem__):
        has_rows = bool(value) and not isinstance(value[0], _NUMBERS)
        positions = _positions(len(value), count=max(budget // _ROW_COST, _MAX_FIELDS) if has_rows else budget)
        return [_summarize(value[index], budget=budget // len(positions), depth=depth + 1) for index in positions]

    if is_instance(value, _ARROW, "Dataset"):
        contents = _arrow_columns(value, budget=budget)
    elif is_instance(value, "pandas", "DataFrame"):
        contents = dict(value.items())
    elif is_instance(value, "pandas", "Series"):
        contents = value.iloc[:: len(value) // _BUDGET + 1].to_numpy()
    elif dataclasses.is_dataclass(value) and hasattr(value, "__dict__"):
        contents = vars(value)
    else:
        return None
    return _summarize(contents, budget=budget, depth=depth)


def _summarize_array(array: Any, *, budget: int, depth: int) -> object:
    """Return a hash of a small array, or of a few elements of a large array, which may be mapped from a file."""
    size = array.numel() if isinstance(array, torch.Tensor) else array.size
    if size > _ELEMENTS_PER_VALUE * budget:
        array = array[np.unravel_index(_positions(size, count=budget // _SEEK_COST + 3), array.shape)]
    if isinstance(array, torch.Tensor):
        array = array.real.cpu().double().numpy()  # NumPy lacks some of torch's types.
    if array.dtype.kind in "biuf":
        return xxh3_64_hexdigest(array.astype(np.float64, copy=False).tobytes())
    return _summarize(array.ravel().tolist(), budget=budget, depth=depth + 1)


def _arrow_columns(dataset: Any, *, budget: int) -> dict[str, Any]:
    """Return the numeric columns of a `datasets.Dataset`, and some rows of its other columns.

    The indices are applied, because a restart may load a saved copy, which has the same rows without indices.
    """
    table = vars(dataset)["_data"]  # The public properties could be overridden, and the indices have none.
    indices = vars(dataset)["_indices"]
    length = len(table if indices is None else indices)
    positions = _positions(length, count=budget // _SEEK_COST + 1)
    rows = sys.modules["datasets.formatting"].query_table(table, positions, indices=indices)
    columns = {name: rows[name].to_numpy() for name in rows.column_names}
    for name, sample in columns.items():
        if sample.dtype.kind in "biuf" and length <= _ELEMENTS_PER_VALUE * budget:
            columns[name] = (table[name] if indices is None else table[name].take(indices[0])).to_numpy()
    return columns


def _positions(length: int, *, count: int) -> list[int]:
    """Return at most `count` indices, spread evenly."""
    count = min(count, length)
    return [(2 * number + 1) * length // (2 * count) for number in range(count)]
