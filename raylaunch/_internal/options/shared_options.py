"""The options that every process of a run may see, and the checks of their values."""

from __future__ import annotations

import itertools
import math
import numbers
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Literal

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import (
    are_strings,
    check_boolean,
    integer_from,
    is_int,
    list_of_strings,
    must,
    one_of,
    option,
    optional,
    or_auto,
)
from raylaunch._internal.options.spellings import given, name_in, spelled, wording
from raylaunch._internal.options.timeouts import Timeouts

#: A run may require at most this many workers in order to start. A larger minimum is almost certainly a typo.
LARGEST_MINIMUM = 100_000
#: The maximum length of `world_sizes`. The list must fit into an environment variable.
MAX_LISTED_SIZES = 4096
PLACEMENT_STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")
BACKENDS = ("gloo", "nccl", "mpi", "ucc", "xccl")
#: The values of `numa_binding` (torch 2.13's AffinityMode).
AFFINITY_MODES = ("node", "socket", "exclusive", "core-complex")
#: The clouds whose preemption notices `plugins/spot/` can read.
SPOT_CLOUDS = ("aws", "gcp", "azure")


def _are_labels(labels: object) -> bool:
    return isinstance(labels, Mapping) and all(isinstance(text, str) for text in (*labels, *labels.values()))


check_max_restarts = must(
    "be a whole number, at least 0, or -1 for no limit", lambda value: is_int(value) and value >= -1
)


def check_num_workers(name: str, value: Any) -> None:
    """Raise `ConfigError` unless the value is a valid number of workers or of nodes, or a range of such numbers."""
    argument = given(name, value)
    bounds = as_bounds(value)
    if len(bounds) != 2 or not all(is_int(number) for number in bounds):
        raise ConfigError(f"{argument}: must be a whole number, or a pair of them (minimum, maximum)")
    minimum, maximum = bounds
    if min(minimum, maximum) < 1:
        raise ConfigError(f"{argument}: must be at least 1")
    if minimum > LARGEST_MINIMUM:
        raise ConfigError(f"{argument}: the minimum must be at most {LARGEST_MINIMUM}")
    if minimum > maximum:
        swapped = wording(f"({maximum}, {minimum})", flags=f"{maximum}:{minimum}")
        raise ConfigError(f"{argument}: the minimum is above the maximum; did you mean {swapped}?")


def _check_world_sizes(name: str, value: Any) -> None:
    argument = given(name, value)
    is_collection = isinstance(value, (tuple, list, range, set, frozenset))
    sizes = list(itertools.islice(value, MAX_LISTED_SIZES + 1)) if is_collection else []
    if not sizes or not all(is_int(size) for size in sizes):
        allowed = wording(
            "a tuple, list or range of one or more whole numbers, such as (8, 16, 32)",
            flags="whole numbers, each at least 1, as in --world-sizes=8,16,32",
        )
        raise ConfigError(f"{argument}: must be {allowed}")
    if len(sizes) > MAX_LISTED_SIZES:
        raise ConfigError(
            f"{name_in(spelled(name, name))}: must have at most {MAX_LISTED_SIZES} sizes; for any size, use"
            f" {wording('num_workers', flags='--num-workers')} instead"
        )
    if min(sizes) < 1:
        raise ConfigError(f"{argument}: each size must be at least 1")
    if min(sizes) > LARGEST_MINIMUM:
        raise ConfigError(f"{argument}: the smallest size must be at most {LARGEST_MINIMUM}")


def as_bounds(num_workers: Any) -> tuple[int, ...]:
    """Return `num_workers` as a tuple `(minimum, maximum)`. A single number is used for both bounds."""
    return tuple(num_workers) if isinstance(num_workers, (tuple, list)) else (num_workers, num_workers)


def _check_resources(name: str, amounts: Any) -> None:
    if not isinstance(amounts, Mapping):
        raise ConfigError(f"{name}={amounts!r}: must map resource names to amounts, such as {{'CPU': 4}}")
    for resource, amount in amounts.items():
        argument = spelled(name, f"{name}[{resource!r}]={amount!r}")
        if not isinstance(resource, str) or not resource.strip():
            raise ConfigError(f"{argument}: a resource's name must be a string, and not empty")
        is_number = isinstance(amount, numbers.Real) and not isinstance(amount, bool)
        if not is_number or not math.isfinite(amount) or amount < 0:
            raise ConfigError(f"{argument}: the amount of {resource} must be a number, at least 0")


def _check_backend(name: str, backend: Any) -> None:
    is_known = isinstance(backend, str) and backend_names(backend) <= set(BACKENDS)
    if backend != "auto" and not is_known:
        allowed = ", ".join(map(repr, ("auto", *BACKENDS)))
        raise ConfigError(f"{name}={backend!r}: must be one of {allowed}, a list such as 'cpu:gloo,cuda:nccl', or None")


def backend_names(backend: str) -> set[str]:
    """Return the names of the backends in a string such as "gloo" or "cpu:gloo,cuda:nccl"."""
    return {part.rpartition(":")[2] for part in backend.split(",")}


@dataclass(frozen=True, kw_only=True)
class SharedOptions:
    """The options that every process may see. Their values must be plain data without secrets."""

    num_workers: int | tuple[int, int] | Literal["auto"] = option(default="auto", check=or_auto(check_num_workers))
    world_sizes: Sequence[int] | None = option(default=None, check=optional(_check_world_sizes))
    use_gpu: bool = option(default=False, check=check_boolean)
    workers_per_node: int | None = option(default=None, check=optional(integer_from(1)))
    resources_per_worker: Mapping[str, float] | None = option(default=None, check=optional(_check_resources))
    placement_strategy: str = option(default="auto", check=or_auto(one_of(*PLACEMENT_STRATEGIES)))
    label_selector: Mapping[str, str] | None = option(
        default=None, check=optional(must("map label names to values, all strings", _are_labels))
    )
    topology_label: str | None = option(
        default=None,
        check=optional(
            must("be the name of a node label, such as 'ray.io/gpu-domain'", lambda name: are_strings([name]))
        ),
    )
    exclude_nodes: Sequence[str] = option(default=(), check=list_of_strings("['10.0.0.7', 'gpu-12']"))
    backend: str | None = option(default="auto", check=optional(_check_backend))
    max_restarts: int | Literal["auto"] = option(default="auto", check=or_auto(check_max_restarts))
    grow: bool = option(default=True, check=check_boolean)
    spot: str | None = option(default=None, check=optional(one_of(*SPOT_CLOUDS)))
    spares: int | Literal["auto"] = option(
        default="auto",
        check=must(
            "be a whole number per node, at least 0, or 'auto'",
            lambda value: value >= 0 if is_int(value) else value == "auto",
            flags="be a whole number per node, at least 0, or auto",
        ),
    )
    preload: Sequence[str] | None = option(default=(), check=optional(list_of_strings("('my_models',)")))
    timeouts: Timeouts | None = option(
        default=None, check=optional(must("be a raylaunch.Timeouts", lambda value: isinstance(value, Timeouts)))
    )
    apply_edits: bool = option(default=False, check=check_boolean)
    virtual_local_rank: bool = option(default=False, check=check_boolean)
    numa_binding: str | None = option(default=None, check=optional(one_of(*AFFINITY_MODES)))
    isolation: str = option(default="actor", check=one_of("actor", "process"))


def check_option(name: str, value: Any) -> None:
    """Apply the check of one option, for a front end that computes with the value before it can build `Options`."""
    next(item for item in fields(SharedOptions) if item.name == name).metadata["check"](name, value)
