"""Lets State's loader and the integrations notice another split of the data, without reading any sample."""

from __future__ import annotations

import array
import contextlib
import zlib
from collections.abc import Sized
from typing import Any

from torch.utils.data import ConcatDataset, Dataset, Subset

from raylaunch.state._entries.tensors import text_digest


def dataset_digest(dataset: Any) -> str:
    """Return a digest of a data set's length and, if the data set is a `Subset`, of its indices."""
    parts: list[object] = [len(dataset) if isinstance(dataset, Sized) else None]
    while isinstance(dataset, Subset):
        indices: Any = getattr(dataset, "indices", ())  # A subclass may not call the constructor of `Subset`.
        if hasattr(indices, "tolist"):
            indices = indices.tolist()
        if isinstance(indices, range):
            parts.append(indices)
        elif isinstance(indices, list | tuple):
            with contextlib.suppress(TypeError, OverflowError):  # A data set may have other keys than integers.
                parts.append(zlib.crc32(array.array("q", indices)))
        dataset = getattr(dataset, "dataset", None)
    return text_digest(parts)


def find_subsets(dataset: Any, *, depth: int = 4) -> list[Any]:
    """Return the `Subset`s among a data set and the data sets that it wraps, as for a transform, or concatenates."""
    if depth == 0 or not hasattr(type(dataset), "__getitem__"):
        return []
    inner = dataset.datasets if type(dataset) is ConcatDataset else getattr(dataset, "__dict__", {}).values()
    found = [subset for item in inner if isinstance(item, Dataset) for subset in find_subsets(item, depth=depth - 1)]
    return [dataset, *found] if isinstance(dataset, Subset) else found


def subset_indices(dataset: Any) -> list[int]:
    """Return the indices that nested `Subset`s select of the innermost data set, or none if they aren't integers."""
    indices = list(range(len(dataset)))
    with contextlib.suppress(AttributeError, TypeError, ValueError, LookupError):
        while isinstance(dataset, Subset):
            indices = [int(dataset.indices[index]) for index in indices]
            dataset = dataset.dataset
        return indices
    return []
