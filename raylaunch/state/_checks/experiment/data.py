"""The rows that describe a data set and its loader, for State and the integrations.

A data set is described by what it yields, never by its attributes, which may hold options, caches or a time. The
samples are *in doubt* if a correct program may have built other ones: if the data set seeds a generator itself, if it
may depend on restored values, or if an earlier training of this process may have changed it. An unfinished training
then continues, and a finished one is refused only if its samples are unrelated to the saved ones.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)
from xxhash import xxh3_64_hexdigest

from raylaunch._deadlines import Deadline
from raylaunch.state._checks.experiment.digest import dataset_digest
from raylaunch.state._checks.experiment.samples import find_other_samples, is_related, load_fingerprints
from raylaunch.state._checks.experiment.table import Table, describe_difference, find_differences
from raylaunch.state._entries.walker import nested_attributes

#: How long the first step may wait for the samples, in seconds.
SAMPLE_SECONDS = 0.9
LENGTH = "data length"
#: The row with the digest of a `Subset`'s indices. Earlier releases have this row too.
SPLIT = "data split"
LOADER_PREFIX = "loader's "
SAME_DATA_ADVICE = (
    "The order of the samples counts too, so sort any list of files, and seed the split, the shuffle, the sampler or"
    " the creation of random data"
)
_SAMPLES = "data samples"
_IS_IN_DOUBT = "data in doubt"
#: The attributes with which torch's samplers select their samples. Another sampler may keep random numbers or caches.
_SAMPLER_ATTRIBUTES: dict[type, tuple[str, ...]] = {
    BatchSampler: ("sampler", "batch_size", "drop_last"),
    DistributedSampler: ("shuffle",),
    RandomSampler: ("replacement", "num_samples"),
    SequentialSampler: (),
    SubsetRandomSampler: ("indices",),
    WeightedRandomSampler: ("weights", "num_samples", "replacement"),
}

#: The data sets that the trainings of this process have used, by their IDs.
_used_datasets: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def describe_data(
    dataset: Any, *, seconds: float | None = None, may_be_restored: bool = False, ignored: Collection[str] = ()
) -> Table:
    """Return the rows of a data set, with the samples that load within `seconds`. Call this once for a training.

    `ignored` is the program's `ignore_warnings`. With "data", or without any seconds, no fork starts.
    """
    seconds = SAMPLE_SECONDS if seconds is None else seconds
    try:
        table: Table = {LENGTH: len(dataset), SPLIT: dataset_digest(dataset)}
    except Exception:  # The `__len__` of a stream may raise anything.
        return {}
    if isinstance(dataset, IterableDataset):
        return table

    values = (place.value for place in nested_attributes(dataset))
    parts = {id(part): part for part in values if part is dataset or isinstance(part, Dataset)}
    if seconds > 0 and "data" not in ignored:
        table[_SAMPLES], is_seeding = load_fingerprints(dataset, Deadline(seconds))
        table[_IS_IN_DOUBT] = is_seeding or may_be_restored or any(key in _used_datasets for key in parts)
    with contextlib.suppress(TypeError):  # A list can't be referred to weakly.
        _used_datasets.update(parts)
    return table


def describe_loader(*, world_size: int | None = None, **arguments: object) -> Table:
    """Return a row for each argument, which may be a plain value, a sampler or a list of indices.

    With `world_size`, the rows are compared only at that size, because the arguments may depend on it.
    """
    suffix = "" if world_size is None else f" at a world size of {world_size}"
    return {LOADER_PREFIX + name + suffix: _describe_argument(value) for name, value in arguments.items()}


def without_changed_sampler(table: Table, sampler: object) -> Table:
    """Omit a sampler that the training has changed, because a resume may restore that change."""
    if not find_differences(saved=table, program=describe_loader(sampler=sampler)):
        return table
    return {name: value for name, value in table.items() if name != f"{LOADER_PREFIX}sampler"}


def without_changed_split(table: Table, dataset: object) -> Table:
    """Omit the rows of a data set that the training has resized, because a resume may restore that change."""
    return table if SPLIT not in table or table[SPLIT] == dataset_digest(dataset) else {}


def find_other_data(program: Table, *, saved: Mapping[str, Any], is_finished: bool) -> str | None:
    """Describe the first row that differs, with both of its values."""
    plain_rows = {name: value for name, value in program.items() if name not in (_SAMPLES, _IS_IN_DOUBT)}
    for difference in find_differences(saved=saved, program=plain_rows):
        return f"the {difference}"

    saved_fields = saved.get(_SAMPLES, {})
    pairs = {name: (new, saved_fields[name]) for name, new in program.get(_SAMPLES, {}).items() if name in saved_fields}
    is_in_doubt = program.get(_IS_IN_DOUBT) or saved.get(_IS_IN_DOUBT)
    if is_in_doubt and (not is_finished or any(is_related(new, saved=old) for new, old in pairs.values())):
        return None
    for name, (new, old) in pairs.items():
        # Another node's rounding may push one value over a threshold, such as that of a class.
        for index in find_other_samples(new, saved=old)[0 if is_finished else 1 :]:
            shown_old, shown_new = ([float(f"{number:.3g}") for number in side[index][1:]] for side in (old, new))
            row = f"the checksum of field {name} of sample {index}"
            return describe_difference(row, saved=shown_old, program=shown_new)
    return None


def _describe_argument(value: object) -> object:
    if type(value) in _SAMPLER_ATTRIBUTES:
        attributes = [f"{name}={_describe_argument(getattr(value, name))}" for name in _SAMPLER_ATTRIBUTES[type(value)]]
        return f"{type(value).__name__}({', '.join(attributes)})"
    if isinstance(value, int | float | str | range):
        return str(value)
    if isinstance(value, list | tuple | np.ndarray | torch.Tensor):
        with contextlib.suppress(TypeError, ValueError):  # The items may be other keys, or batches of several sizes.
            numbers = np.asarray(value.detach().cpu().double() if isinstance(value, torch.Tensor) else value, float)
            return f"digest {xxh3_64_hexdigest(numbers.tobytes())[:8]}"
    return None
