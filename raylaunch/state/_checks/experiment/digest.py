"""Lets State's loader and the integrations notice another split of the data, without reading any sample."""

from __future__ import annotations

import array
import contextlib
import zlib
from collections.abc import Sized
from typing import Any

from torch.utils.data import ConcatDataset, Dataset, Subset

from raylaunch.state._entries.tensors import text_digest
from raylaunch.state._entries.walker import NO_PARTS, Parts, Place, walk

#: A `Subset` within more wrappers isn't compared between the ranks, so it is never refused.
_MAX_WRAPPERS = 3


def dataset_digest(dataset: object) -> str:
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


def find_subsets(dataset: object) -> list[Any]:
    """Return the `Subset`s among a data set and the data sets that it wraps, as for a transform, or concatenates."""
    return [place.value for place in walk([dataset], _wrapped_datasets) if isinstance(place.value, Subset)]


def _wrapped_datasets(place: Place) -> Parts:
    dataset = place.value
    if not hasattr(type(dataset), "__getitem__") or len(place.lineage()) > _MAX_WRAPPERS:
        return NO_PARTS
    inner = dataset.datasets if type(dataset) is ConcatDataset else getattr(dataset, "__dict__", {}).values()
    return [item for item in inner if isinstance(item, Dataset)], {}


def subset_indices(dataset: Any) -> list[int]:
    """Return the indices that nested `Subset`s select of the innermost data set, or none if they aren't integers."""
    indices = list(range(len(dataset)))
    with contextlib.suppress(AttributeError, TypeError, ValueError, LookupError):
        while isinstance(dataset, Subset):
            indices = [int(dataset.indices[index]) for index in indices]
            dataset = dataset.dataset
        return indices
    return []
