"""The states of the global random generators of Python, numpy, torch and the rank's GPU."""

from __future__ import annotations

import ctypes
import hashlib
import importlib
import random
import sys
from typing import Any

import torch


def get_generators() -> dict[str, Any]:
    """Return the states of the generators that this process has."""
    states = {"python": random.getstate(), "torch": _bytes(torch.get_rng_state())}
    if "numpy.random" in sys.modules:
        states["numpy"] = sys.modules["numpy.random"].get_state(legacy=False)
    if torch.cuda.is_initialized():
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


def seed_generators(states: dict[str, Any], step: int, rank: int) -> None:
    """Seed the generators at another world size, from rank 0's states: the same way each time, and by rank."""
    digest = hashlib.sha256(states["torch"] + f"{step} {rank}".encode()).digest()
    seed = int.from_bytes(digest[:4], "little")
    random.seed(seed)
    torch.manual_seed(seed)
    if "numpy" in states:
        importlib.import_module("numpy.random").seed(seed)


def _bytes(state: torch.Tensor) -> bytes:
    return ctypes.string_at(state.data_ptr(), state.numel())


def _tensor(state: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)
