"""Seeds the global generators of Python, numpy and torch, so that a restart can repeat an unseeded set-up (ADR 35).

The coordinator chooses the seed, and a rank applies it just before the user's program starts. By then, the process may
have imported modules that set their own seed, which must win. To recognize that case, a spare begins with a seed that
only this module knows. If a generator has left the sequence of that seed, it belongs to the program.
"""

from __future__ import annotations

import functools
import os
import random
import sys
from collections.abc import Collection
from typing import Any

from raylaunch._internal.core.system.env import SEED
from raylaunch._internal.core.system.import_hooks import when_imported
from raylaunch._internal.private_apis import torch_private

#: The generators by name, each with the module whose import creates it.
_MODULES = {"random": "random", "numpy.random": "numpy.random", "torch.random": "torch"}
#: If imports have drawn more than this from a generator, it counts as seeded. Chosen to take under a millisecond.
_SEARCHED_BYTES = 2**16
#: A sample of this length doesn't occur in another sequence by chance.
_SAMPLE_BYTES = 16
#: torch's own seed is a random number of 64 bits, so a seed below this limit almost certainly comes from a program.
_CHOSEN_SEED_LIMIT = 2**40


class _Seeder:
    """Seeds the generators of one process. It imports neither numpy nor torch, but waits for their import."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self.seed = os.urandom(16).hex()
        #: The latest seed that each existing generator has received from this object.
        self._applied_seeds: dict[str, int] = {}
        for name, module in _MODULES.items():
            when_imported(module, functools.partial(self._apply, name))

    def owns(self, name: str) -> bool:
        """Return whether a generator exists, and no other code has seeded it."""
        return name in self._applied_seeds and _follows_seed(name, self._applied_seeds[name])

    def rewind(self, names: Collection[str]) -> None:
        """Move these generators to the start of the seed's sequence, unless other code has seeded them."""
        for name in names:
            if self.owns(name):
                self._apply(name)

    def _apply(self, name: str) -> None:
        if os.getpid() != self._pid:  # Forked children that import numpy must not all draw the same numbers.
            return
        seed = _generator_seed(self.seed, name)
        if name == "torch.random":
            sys.modules["torch"].default_generator.manual_seed(seed)
            if seed != self._applied_seeds.get(name):
                torch_private.set_initial_cuda_seed(seed)
        elif name == "numpy.random":
            sys.modules[name].seed(seed)
        else:
            random.seed(seed)
        self._applied_seeds[name] = seed


def _generator_seed(seed: str, name: str) -> int:
    # With equal seeds, numpy and torch would draw the same bits.
    return random.Random(f"{seed} {name}").getrandbits(32)  # noqa: S311 - not a secret


@functools.cache
def _seeder() -> _Seeder:
    return _Seeder()


def seed_spare() -> None:
    """Give the generators of a new process a random seed, before its own imports. Further calls have no effect."""
    _seeder()


def seed_rank() -> None:
    """Apply the seed in the rank's environment to each generator that no imported module has seeded."""
    if SEED in os.environ:
        _seeder().seed = os.environ[SEED]
        _seeder().rewind(_MODULES)


def undo_draws(names: Collection[str]) -> None:
    """Return these generators to the state that `seed_rank` gave them, unless other code has seeded them."""
    if SEED in os.environ:
        _seeder().rewind(names)


def has_program_seed() -> bool:
    """Return whether torch's seed comes from the program. Unlike `is_rank_seeded`, this works in any process."""
    if "torch" not in sys.modules:
        return False
    seed: int = sys.modules["torch"].initial_seed()
    is_from_run = SEED in os.environ and seed == _generator_seed(os.environ[SEED], "torch.random")
    return seed < _CHOSEN_SEED_LIMIT and not is_from_run


def is_rank_seeded() -> bool:
    """In a rank, return whether the program has seeded torch."""
    return not _seeder().owns("torch.random")


def has_rank_drawn() -> bool:
    """Return whether torch's global generator for the CPU has drawn any number since it was seeded."""
    torch = sys.modules["torch"]
    unused_generator = torch.Generator().manual_seed(torch.initial_seed())
    return not torch.equal(torch.get_rng_state(), unused_generator.get_state())


def _follows_seed(name: str, seed: int) -> bool:
    """Return whether a generator is still in the sequence of `seed`. Only torch's generator remembers its seed."""
    if name == "torch.random":
        return bool(sys.modules["torch"].initial_seed() == seed)
    if name == "numpy.random":
        numpy_random = sys.modules[name]
        state = numpy_random.get_state(legacy=False)
        sample = numpy_random.bytes(_SAMPLE_BYTES)
        numpy_random.set_state(state)
        return sample in numpy_random.RandomState(seed).bytes(_SEARCHED_BYTES)

    return follows_random_state(random.Random(seed).getstate())  # noqa: S311 - not a secret


def follows_random_state(state: Any) -> bool:
    """Return whether Python's global generator has only drawn some numbers since it had this state."""
    generator = random.Random()  # noqa: S311 - not a secret
    generator.setstate(state)
    sequence = generator.randbytes(_SEARCHED_BYTES)
    generator.setstate(random.getstate())
    return generator.randbytes(_SAMPLE_BYTES) in sequence
