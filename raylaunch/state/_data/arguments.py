"""Adds the arguments of a loader to the digest of its data (see `samples.py`)."""

from __future__ import annotations

from typing import Any

from torch.utils.data import (
    BatchSampler,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from raylaunch.state._data.samples import ARGUMENT_PREFIX, summarize
from raylaunch.state._tensors import text_digest

_SAMPLER_KEY = f"{ARGUMENT_PREFIX}sampler"
#: The attributes with which torch's samplers select their samples. Another sampler may keep random numbers or caches.
_SAMPLER_ATTRIBUTES: dict[type, tuple[str, ...]] = {
    BatchSampler: ("sampler", "batch_size", "drop_last"),
    DistributedSampler: ("shuffle",),
    RandomSampler: ("replacement", "num_samples"),
    SequentialSampler: (),
    SubsetRandomSampler: ("indices",),
    WeightedRandomSampler: ("weights", "num_samples", "replacement"),
}


def argument_parts(*, world_size: int | None = None, **arguments: Any) -> dict[str, str]:
    """Return a part of a digest for each argument, which may be a plain value, a sampler or a list of indices.

    With `world_size`, the parts are compared only at that size, because the arguments may depend on it.
    """
    suffix = "" if world_size is None else f" at a world size of {world_size}"
    return {ARGUMENT_PREFIX + name + suffix: text_digest(_summarize(value)) for name, value in arguments.items()}


def without_changed_sampler(digest: dict[str, str], sampler: Any) -> dict[str, str]:
    """Omit a sampler that the training has changed, because a resume may restore that change."""
    if _SAMPLER_KEY not in digest or digest[_SAMPLER_KEY] == argument_parts(sampler=sampler)[_SAMPLER_KEY]:
        return digest
    return {key: part for key, part in digest.items() if key != _SAMPLER_KEY}


def _summarize(value: Any) -> object:
    if type(value) in _SAMPLER_ATTRIBUTES:
        return [type(value).__name__, *(_summarize(getattr(value, name)) for name in _SAMPLER_ATTRIBUTES[type(value)])]
    return summarize(value)
