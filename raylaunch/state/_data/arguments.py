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

SAMPLER_KEY = f"{ARGUMENT_PREFIX}sampler"
#: The attributes with which torch's samplers select their samples. Another sampler may keep random numbers or caches.
_SAMPLER_ATTRIBUTES: dict[type, tuple[str, ...]] = {
    BatchSampler: ("sampler", "batch_size", "drop_last"),
    RandomSampler: ("replacement", "num_samples"),
    SubsetRandomSampler: ("indices",),
    WeightedRandomSampler: ("weights", "num_samples", "replacement"),
}


def argument_parts(**arguments: Any) -> dict[str, str]:
    """Return a part of a digest for each argument, which may be a plain value, a sampler or a list of indices."""
    return {ARGUMENT_PREFIX + name: text_digest(_summarize(value)) for name, value in arguments.items()}


def without_changed_sampler(digest: dict[str, str], sampler: Any) -> dict[str, str]:
    """Omit a sampler that the training has changed, because a resume may restore that change."""
    if SAMPLER_KEY not in digest or digest[SAMPLER_KEY] == argument_parts(sampler=sampler)[SAMPLER_KEY]:
        return digest
    return {key: part for key, part in digest.items() if key != SAMPLER_KEY}


def _summarize(value: Any) -> object:
    # Lightning replaces the next two kinds of sampler with a DistributedSampler, unless there is only one rank.
    if type(value) is DistributedSampler:
        return "shuffled" if value.shuffle else "sequential"
    if type(value) is SequentialSampler:
        return "sequential"
    if type(value) is RandomSampler and not value.replacement and value.num_samples == len(value.data_source):
        return "shuffled"
    if type(value) in _SAMPLER_ATTRIBUTES:
        return [_summarize(getattr(value, name)) for name in _SAMPLER_ATTRIBUTES[type(value)]]
    return summarize(value)
