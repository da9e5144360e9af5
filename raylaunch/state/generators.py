"""Saves, restores and seeds the global random generators of Python, numpy, torch and the rank's GPU."""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import importlib
import pickle
import random
import sys
from collections.abc import Iterator
from typing import Any

import torch


def get_generators(*, cuda: bool = True) -> dict[str, Any]:
    """Return the states of the generators that this process has."""
    states = {"python": random.getstate(), "torch": _bytes(torch.get_rng_state())}
    if "numpy.random" in sys.modules:
        states["numpy"] = sys.modules["numpy.random"].get_state(legacy=False)
    if cuda and torch.cuda.is_initialized():
        states["cuda"] = _bytes(torch.cuda.get_rng_state())
    return states


def set_generators(states: dict[str, Any]) -> None:
    """Restore the result of `get_generators`."""
    random.setstate(states["python"])
    torch.set_rng_state(_tensor(states["torch"]))
    if "numpy" in states:
        importlib.import_module("numpy.random").set_state(states["numpy"])
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(_tensor(states["cuda"]))


def derive_seed(*parts: int | bytes) -> int:
    """Return a 32-bit seed that is the same in every process for the same parts."""
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:4], "little")


def reseed_generators(salt: int) -> None:
    """Give each generator a new seed, which depends on its present state and on the salt.

    This is used at another world size, where the saved states don't fit. Generators that the program has seeded alike
    on several ranks remain alike, so that decisions such as dropping a layer stay the same on those ranks.
    """
    states = get_generators()
    random.seed(derive_seed(salt, repr(states["python"]).encode()))
    torch.manual_seed(derive_seed(salt, states["torch"]))  # This includes the GPUs that aren't initialized yet.
    if "numpy" in states:
        importlib.import_module("numpy.random").seed(derive_seed(salt, pickle.dumps(states["numpy"])))
    if "cuda" in states:
        torch.cuda.manual_seed(derive_seed(salt, states["cuda"]))


def seed_cpu_generators(seed: int) -> None:
    """Seed the generators of Python, numpy and torch's CPU."""
    random.seed(seed)
    torch.default_generator.manual_seed(seed)
    if "numpy" in sys.modules:
        # With the same seed, numpy and torch would draw the same bits, because both use the Mersenne Twister.
        importlib.import_module("numpy.random").seed(derive_seed(seed))


@contextlib.contextmanager
def preserve_cpu_generators() -> Iterator[None]:
    """Restore the generators of Python, numpy and torch's CPU at the end of the block."""
    if "numpy" in sys.modules:
        importlib.import_module("numpy.random")  # numpy 2 imports this module at its first use.
    states = get_generators(cuda=False)
    try:
        yield
    finally:
        set_generators(states)


def _bytes(state: torch.Tensor) -> bytes:
    return ctypes.string_at(state.data_ptr(), state.numel())


def _tensor(state: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)
