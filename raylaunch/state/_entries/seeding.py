"""Makes the random numbers of a user's sampler repeatable, without affecting the training."""

from __future__ import annotations

import contextlib
import copy
import random
import sys
from collections.abc import Iterator
from typing import Any

import torch

from raylaunch.state._entries.generators import derive_seed, preserve_cpu_generators, seed_cpu_generators
from raylaunch.state._entries.walker import nested_attributes
from raylaunch.state._format import DataOrder


def seed_from_generators(sampler: object, *, dataset: object) -> int:
    """Hash the states of a sampler's own generators. Generators that belong to the data set don't count."""
    numpy_random = sys.modules.get("numpy.random")
    states: list[Any] = []
    for place in nested_attributes(sampler, excluded=dataset):
        value = place.value
        if isinstance(value, torch.Generator):
            states.append(value.get_state().tolist())
        elif type(value) is random.Random:
            states.append(value.getstate())
        elif numpy_random and isinstance(value, numpy_random.RandomState | numpy_random.Generator):
            states.append(copy.deepcopy(value).random())
    return derive_seed(repr(states).encode())


@contextlib.contextmanager
def seeded_sampler(sampler: object, order: DataOrder, *position: int) -> Iterator[None]:
    """Seed the global CPU generators and a sampler's own generators, and restore them afterwards.

    `position` is an epoch, optionally followed by the number of a block in that epoch.
    """
    with preserve_cpu_generators(), contextlib.ExitStack() as restores:
        seed_cpu_generators(derive_seed(order.seed, *position))
        numpy_random = sys.modules.get("numpy.random")
        for place in nested_attributes(sampler):
            value = place.value
            path = tuple(part.selector for part in place.lineage()[1:])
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
