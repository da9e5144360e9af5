"""Makes the random numbers of a user's sampler repeatable, without affecting the training."""

from __future__ import annotations

import contextlib
import copy
import random
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import torch

from raylaunch.state._entries.generators import derive_seed, preserve_cpu_generators, seed_cpu_generators
from raylaunch.state._format import DataOrder

#: The depth of the search for generators, which reaches `subset.dataset.transform.transforms[0].rng`.
SEARCH_DEPTH = 5
#: Longer containers are taken for data, and aren't searched.
MAX_SEARCHED_ITEMS = 32


def seed_from_generators(sampler: Any, *, dataset: Any) -> int:
    """Hash the states of a sampler's own generators. Generators that belong to the data set don't count."""
    numpy_random = sys.modules.get("numpy.random")
    states: list[Any] = []
    for _, value in nested_attributes(sampler, ancestors=(id(dataset),)):
        if isinstance(value, torch.Generator):
            states.append(value.get_state().tolist())
        elif type(value) is random.Random:
            states.append(value.getstate())
        elif numpy_random and isinstance(value, numpy_random.RandomState | numpy_random.Generator):
            states.append(copy.deepcopy(value).random())
    return derive_seed(repr(states).encode())


@contextlib.contextmanager
def seeded_sampler(sampler: Any, order: DataOrder, *position: int) -> Iterator[None]:
    """Seed the global CPU generators and a sampler's own generators, and restore them afterwards.

    `position` is an epoch, optionally followed by the number of a block in that epoch.
    """
    with preserve_cpu_generators(), contextlib.ExitStack() as restores:
        seed_cpu_generators(derive_seed(order.seed, *position))
        numpy_random = sys.modules.get("numpy.random")
        for path, value in nested_attributes(sampler):
            own_seed = derive_seed(order.sampler_seed, *position, repr(path).encode())
            if isinstance(value, torch.Generator):
                restores.callback(value.set_state, value.get_state())
                value.manual_seed(own_seed)
            elif type(value) is random.Random:
                restores.callback(value.setstate, value.getstate())
                value.seed(own_seed)
            elif numpy_random and isinstance(value, numpy_random.RandomState):
                restores.callback(value.set_state, value.get_state(legacy=False))
                value.seed(own_seed)
            elif numpy_random and isinstance(value, numpy_random.Generator):
                bits = value.bit_generator
                restores.callback(setattr, bits, "state", bits.state)
                bits.state = type(bits)(own_seed).state
        yield


def nested_attributes(
    value: Any, *, path: tuple[Any, ...] = (), ancestors: tuple[int, ...] = ()
) -> Iterator[tuple[Any, Any]]:
    """Yield a value and its nested attributes and items, each with the names and indices that lead to it."""
    if id(value) in ancestors or isinstance(value, ModuleType | type):
        return
    yield path, value
    if len(path) == SEARCH_DEPTH:
        return

    children = list(getattr(value, "__dict__", {}).items())
    if type(value) in (list, tuple, dict) and len(value) <= MAX_SEARCHED_ITEMS:
        children = list(enumerate(value.values() if isinstance(value, dict) else value))
    for name, child in children:
        yield from nested_attributes(child, path=(*path, name), ancestors=(*ancestors, id(value)))
