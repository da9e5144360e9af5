"""Saves, restores and seeds the global random generators of Python, numpy, torch and the rank's GPU.

The training loop, the loader and the framework integrations use these functions so that a resumed run draws the same
random numbers as an uninterrupted run.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import importlib
import pickle
import random
import sys
from collections.abc import Iterator

import torch

from raylaunch.state._format import GeneratorStates


def get_generator_states(*, cuda: bool = True) -> GeneratorStates:
    """Return the states of the global generators. numpy and CUDA are included only if they are already in use."""
    states = {"python": random.getstate(), "torch": _to_bytes(torch.get_rng_state())}
    if "numpy.random" in sys.modules:
        states["numpy"] = sys.modules["numpy.random"].get_state(legacy=False)
    if cuda and torch.cuda.is_initialized():
        states["cuda"] = _to_bytes(torch.cuda.get_rng_state())
    return states


def set_generator_states(states: GeneratorStates) -> None:
    random.setstate(states["python"])
    torch.set_rng_state(_to_tensor(states["torch"]))
    if "numpy" in states:
        importlib.import_module("numpy.random").set_state(states["numpy"])
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(_to_tensor(states["cuda"]))


def derive_seed(*parts: int | bytes) -> int:
    """Hash the arguments to a 32-bit seed. Equal arguments give the same seed in every process."""
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:4], "little")


def reseed_generators(salt: int) -> None:
    """Reseed each generator with a hash of its current state and the salt.

    The loop calls this after the world size has changed, when the saved states no longer correspond to the ranks.
    Generators that the program has seeded identically on several ranks remain identical, so those ranks still agree on
    random decisions such as dropping a layer.
    """
    states = get_generator_states()
    random.seed(derive_seed(salt, repr(states["python"]).encode()))
    torch.manual_seed(derive_seed(salt, states["torch"]))  # This includes the GPUs that aren't initialized yet.
    if "numpy" in states:
        importlib.import_module("numpy.random").seed(derive_seed(salt, pickle.dumps(states["numpy"])))
    if "cuda" in states:
        torch.cuda.manual_seed(derive_seed(salt, states["cuda"]))


def seed_cpu_generators(seed: int) -> None:
    random.seed(seed)
    torch.default_generator.manual_seed(seed)
    # With the same seed, numpy and torch would draw the same bits, because both use the Mersenne Twister.
    importlib.import_module("numpy.random").seed(derive_seed(seed))


@contextlib.contextmanager
def preserve_cpu_generators() -> Iterator[None]:
    importlib.import_module("numpy.random")  # numpy 2 imports this module at its first use.
    states = get_generator_states(cuda=False)
    try:
        yield
    finally:
        set_generator_states(states)


def copy_generator(target: torch.Generator, source: torch.Generator) -> None:
    """Give a generator the state of another. A CPU and a GPU have different algorithms, so one only seeds the other."""
    if target.device.type == source.device.type:
        target.set_state(source.get_state())
    else:
        target.manual_seed(derive_seed(_to_bytes(source.get_state())))


def unpickle_generator(device: torch.device) -> torch.Generator:
    """Return the object that receives a pickled generator's state. This machine may lack the generator's GPU."""
    if device.type != "cuda":
        return torch.Generator(device)
    return torch.Generator("cuda") if torch.cuda.is_available() else _GeneratorWithoutGpu()


class _GeneratorWithoutGpu(torch.Generator):
    """A generator of the CPU that takes its seed from the pickled state of a GPU's generator."""

    def __setstate__(self, state: tuple[int, int | None, torch.Tensor]) -> None:
        _, _, values = state
        self.manual_seed(derive_seed(_to_bytes(values)))


def _to_bytes(state: torch.Tensor) -> bytes:
    return ctypes.string_at(state.data_ptr(), state.numel())


def _to_tensor(state: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)
