"""Computes the digests with which State's loader and the integrations notice changed data."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from raylaunch.state.data.seeding import nested_attributes, seeded_generators
from raylaunch.state.tensors import text_digest

#: The number of samples in a digest. They are spread evenly over the data set (chosen).
DIGEST_SAMPLES = 5
#: Of a larger tensor, about this many elements are used (chosen).
DIGEST_ELEMENTS = 4096


def dataset_digest(dataset: Any, *, loader: DataLoader[Any] | None = None) -> str | None:
    """Return a digest of a few samples that is equal in every process, and leave the random generators unchanged.

    Args:
        dataset: The data set.
        loader: The loader of the data set. If it has workers, a similar worker reads the samples. Many data sets open
            a file at their first read, and workers that are forked afterwards would share that file's offset.

    Returns:
        The digest, or None if the samples can't be read by index, or if two reads with the same seed differ.
    """
    if isinstance(dataset, IterableDataset):
        return None
    try:
        if loader is None or not loader.num_workers:
            return _repeatable_digest(dataset)
        one_worker = DataLoader(
            dataset,
            batch_sampler=[[0]],
            collate_fn=_digest_in_worker,
            num_workers=1,
            timeout=loader.timeout,
            worker_init_fn=loader.worker_init_fn,
            multiprocessing_context=loader.multiprocessing_context,
            generator=torch.Generator(torch.get_default_device()),
        )
        digests: list[str | None] = list(one_worker)
        return digests[0]
    except Exception:  # The digest serves only a warning, and the training may never read these indices.
        return None


def attribute_digests(dataset: Any) -> dict[str, Any]:
    """Summarize a data set's attributes by their dotted names, so that one process can notice assignments to them.

    No sample is read. The elements of tensors and arrays are ignored, because workers may share their memory.
    """
    digests: dict[str, Any] = {}
    for path, value in nested_attributes(dataset):
        name = ".".join(map(str, ("dataset", *path)))
        if isinstance(value, str | int | float | range):
            digests[name] = repr(value)
        elif type(value) is list:
            digests[name] = (len(value), [id(item) for item in value[:DIGEST_SAMPLES]])
        elif value is not None:  # An attribute that is None is often a file that the first read opens.
            digests[name] = id(value)
    return digests


def read_samples(dataset: Any, indices: list[Any]) -> Any:
    """Read samples as a `DataLoader` does."""
    if getattr(dataset, "__getitems__", None):
        return dataset.__getitems__(indices)
    return [dataset[index] for index in indices]


def _digest_in_worker(_samples: Any) -> str | None:
    worker = get_worker_info()
    assert worker is not None
    return _repeatable_digest(worker.dataset)


def _repeatable_digest(dataset: Any) -> str | None:
    last_index = len(dataset) - 1
    indices = sorted({last_index * number // (DIGEST_SAMPLES - 1) for number in range(DIGEST_SAMPLES)})
    digests = set()
    for _ in range(2):
        with seeded_generators(dataset, seed=0):
            digests.add(text_digest(_plain_values(read_samples(dataset, indices))))
    return digests.pop() if len(digests) == 1 else None


def _plain_values(value: Any) -> Any:
    """Convert a sample to values whose `repr` is complete and contains no address. Unknown objects are left out."""
    if isinstance(value, torch.Tensor):
        stride = (value.numel() // DIGEST_ELEMENTS) | 1  # An even stride would often select only one column.
        return tuple(value.shape), value.reshape(-1)[::stride].tolist()
    if dataclasses.is_dataclass(value):
        value = [getattr(value, field.name) for field in dataclasses.fields(value)]
    elif isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]

    is_array_of_objects = getattr(getattr(value, "dtype", None), "hasobject", False)
    if isinstance(value, list | tuple) or is_array_of_objects:
        return [_plain_values(item) for item in value]
    if hasattr(value, "tobytes"):  # numpy's arrays and PIL's images have this method.
        return hashlib.sha256(value.tobytes()).digest()
    return value if isinstance(value, str | bytes | int | float) else None
