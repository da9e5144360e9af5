"""Reads and records the seeds of a training run, which a new run compares only if that training is complete.

An incomplete training run continues with any seed, because a requeued program may draw a new seed at each start. So a
training run records each seed with which it has been started or resumed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import torch

from raylaunch._client import has_program_seed

#: The seed with which a resume has last replaced the seed of torch's generator.
_restored_seed: int | None = None


class Seed(NamedTuple):
    """The seed of torch's global generator."""

    #: None if the resume of an earlier State has replaced the program's seed.
    value: int | None
    #: Whether the program has set the value, and not torch or raylaunch.
    is_chosen: bool

    @property
    def choice(self) -> int | None:
        return self.value if self.is_chosen else None


def read_seed() -> Seed:
    value = torch.initial_seed()
    return Seed(None, is_chosen=False) if value == _restored_seed else Seed(value, is_chosen=has_program_seed())


def with_seed(seeds: Iterable[int], seed: Seed) -> tuple[int, ...]:
    """Add a seed to the record of a training run. An unseeded run counts too, so that a later choice is noticed."""
    return tuple(seeds if seed.value is None else dict.fromkeys([*seeds, seed.value]))


def record_restored_seed(*, replaced: int) -> None:
    """Keep the later training runs of this process from taking a resume's seed for the program's choice."""
    global _restored_seed  # noqa: PLW0603 - the generator is global too
    if torch.initial_seed() != replaced:
        _restored_seed = torch.initial_seed()
