"""Loads a few samples of a data set, reduces each of their fields to a *fingerprint*, and compares fingerprints.

Two forks load the samples, with the same seeds for the global generators, but one fork loads another sample first. A
field counts only if both forks agree on it, so noise from the data set's own generator, or a time, doesn't count. A
fingerprint is a tolerance and a few random projections, because a hash couldn't forgive another node's rounding.
"""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

import numpy as np
import torch

from raylaunch._deadlines import Deadline
from raylaunch.state._checks.experiment.sandbox import end_if_caused_by_fork, receive, start_fork
from raylaunch.state._entries.generators import seed_cpu_generators

#: The fingerprints of one field, by the index of the sample as a string.
Fingerprints = dict[str, list[float]]

_SAMPLE_COUNT = 16
#: On fewer samples, the forks could agree by chance, as on a random flip.
_MIN_SAMPLE_COUNT = 8
_MAX_FIELDS = 16
#: A larger field is read with a stride.
_MAX_NUMBERS = 4096
_PROJECTION_COUNT = 4
#: A difference below this fraction of a field's norm counts as rounding, or as that of another decoder of images.
_ROUNDING = 0.01
#: The correlation above which a field may be the saved field with noise, or on another scale.
_RELATED = 0.5
#: The functions and classes with which code seeds a generator of torch, NumPy or Python.
_SEEDING_NAMES = frozenset({"manual_seed", "default_rng", "RandomState", "Random", "seed"})


def load_fingerprints(dataset: Any, deadline: Deadline) -> tuple[dict[str, Fingerprints], bool]:
    """Return the fingerprints by field, and whether the data set seeds a generator itself, perhaps with a drawn seed.

    The result has only the samples that have loaded by the deadline.
    """
    count = min(_SAMPLE_COUNT, len(dataset))
    indices = [(2 * number + 1) * len(dataset) // (2 * count) for number in range(count)]
    orders = (indices, [*indices[-1:], *indices])
    connections = [start_fork(functools.partial(_load, dataset, order)) for order in orders]
    first, second = (dict(receive(connection, deadline)) for connection in connections)

    loaded = [index for index in indices if index in first and index in second]
    names = list(first[loaded[0]][0]) if len(loaded) >= min(_MIN_SAMPLE_COUNT, count) > 0 else []
    fields = {}
    for name in names:
        if all(name in first[index][0] and first[index][0][name] == second[index][0].get(name) for index in loaded):
            fields[name] = {str(index): first[index][0][name] for index in loaded}
    return fields, any(is_seeding for _, is_seeding in second.values())


def find_other_samples(program: Fingerprints, *, saved: Fingerprints) -> list[str]:
    """Return the indices of the samples that differ by more than rounding."""
    return [
        index
        for index, (tolerance, *projections) in program.items()
        if index in saved and not np.allclose(projections, saved[index][1:], rtol=1e-9, atol=tolerance)
    ]


def is_related(program: Fingerprints, *, saved: Fingerprints) -> bool:
    """Return whether a field varies from sample to sample as the saved field does."""
    rows = [(program[index][1:], saved[index][1:]) for index in program if index in saved]
    if not rows:
        return False
    new, old = np.swapaxes(rows - np.mean(rows, axis=0), 0, 1)
    return bool(np.sum(new * old) > _RELATED * np.linalg.norm(new) * np.linalg.norm(old) > 0)


def _load(dataset: Any, indices: list[int]) -> Iterator[tuple[int, tuple[dict[str, list[float]], bool]]]:
    """Yield each index with its sample's fingerprints by field, and with whether the code has seeded a generator."""
    used_names: set[str] = set()

    def observe(frame: FrameType, event: str, argument: Any) -> Any:
        frame.f_trace_lines = False
        if event == "call":
            used_names.update(frame.f_code.co_names)
        elif event == "exception":
            end_if_caused_by_fork(argument[1])
        return observe

    # NumPy keeps the numbers of its legacy generator equal in all releases.
    weights = np.random.RandomState(0).standard_normal((_PROJECTION_COUNT, _MAX_NUMBERS))
    for number, index in enumerate(indices):
        seed_cpu_generators(index % 2**32)
        # The first sample may import modules, with all their names, and a trace would double the time of that.
        sys.settrace(observe if number else None)
        sample = dataset[index]
        sys.settrace(None)

        fields = sample if isinstance(sample, Mapping | tuple) else [sample]
        fields = fields if isinstance(fields, Mapping) else dict(enumerate(fields))
        fingerprints = {str(name): _fingerprint(fields[name], weights) for name in list(fields)[:_MAX_FIELDS]}
        yield index, (fingerprints, not used_names.isdisjoint(_SEEDING_NAMES))


def _fingerprint(value: object, weights: np.ndarray[Any, Any]) -> list[float]:
    arrays = [_thinned(array) for array in _numbers(value)]
    numbers = np.nan_to_num(_thinned(np.concatenate([[], *arrays])), posinf=0, neginf=0)
    is_exact = all(array.dtype.kind == "i" for array in arrays)  # Labels and tokens aren't rounded.
    tolerance = 0.0 if is_exact else _ROUNDING * float(np.sqrt(np.square(numbers).sum()))
    return [tolerance, *(weights[:, : len(numbers)] * numbers).sum(axis=1).tolist()]


def _thinned(numbers: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    return numbers[:: _stride(len(numbers))][:_MAX_NUMBERS]


def _stride(count: int) -> int:
    return count // (_MAX_NUMBERS + 1) + 1


def _thinned_sparse(tensor: torch.Tensor) -> torch.Tensor:
    """Return the numbers that `_thinned` would take from the dense tensor, which may need gigabytes."""
    tensor = tensor.to_sparse_coo().coalesce()
    rows = np.ravel_multi_index(tuple(tensor.indices().numpy()), tensor.shape[: tensor.sparse_dim()])
    row_size = tensor.shape[tensor.sparse_dim() :].numel()
    positions = (torch.as_tensor(rows).reshape(-1, 1) * row_size + torch.arange(row_size)).flatten()
    stride = _stride(tensor.numel())
    is_taken = positions % stride == 0
    numbers = torch.zeros(len(range(0, tensor.numel(), stride)), dtype=tensor.dtype)
    return numbers.index_put([positions[is_taken] // stride], tensor.values().flatten()[is_taken])[:_MAX_NUMBERS]


def _numbers(value: object) -> Iterator[np.ndarray[Any, Any]]:
    """Yield the numbers in a value as flat arrays. An object of an unknown type has none."""
    if dataclasses.is_dataclass(value):
        value = [getattr(value, field.name) for field in dataclasses.fields(value)]
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]
    if isinstance(value, str):
        value = value.rpartition("/")[2].encode(errors="replace")  # Each job may copy its files to another directory.

    if isinstance(value, torch.Tensor):
        is_sparse = "sparse" in str(value.layout)
        tensor = (_thinned_sparse(value.detach()) if is_sparse else value.detach().to_dense()).real.flatten()
        yield (tensor.float() if tensor.is_floating_point() else tensor).numpy()  # NumPy lacks bfloat16.
    elif isinstance(value, bytes):
        yield np.frombuffer(value, np.uint8)
    elif isinstance(value, list | tuple):
        for item in value[:_MAX_NUMBERS]:
            yield from _numbers(item)
    elif isinstance(value, int | float) or hasattr(value, "__array_interface__"):  # This includes PIL's images.
        array = np.asarray(value)
        if array.dtype.kind in "biuf":
            yield array.ravel()
