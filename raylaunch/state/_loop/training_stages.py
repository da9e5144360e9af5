"""Refuses a new run whose seed would have no effect, because the saved training run is complete.

A complete training may also be an early *stage* of an incomplete program. So a process that begins a training leaves a
note in the checkpoint of its previous training, and a later run postpones the refusal of a stage with such a note. The
refusal is dropped at the first incomplete stage, and is raised at a complete stage without a note, or at a training
that the notes don't name.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._checks.experiment.seeds import Seed
from raylaunch.state._checks.experiment.table import refuses
from raylaunch.state._run.urls import without_password

if TYPE_CHECKING:
    from raylaunch.state._saving.checkpoints.storage import CheckpointStore


@dataclass
class _Stages:
    """The earlier trainings of this process. All paths are results of `absolute_path`."""

    #: The paths of the trainings that it has begun or skipped, in order.
    paths: list[str] = field(default_factory=list)
    #: The program's seed for each path whose latest loop was an earlier stage of the saved training.
    seeds: dict[str | None, Seed] = field(default_factory=dict)
    #: The refusal that the latest stage has postponed, and the result of `find_followers` for that stage.
    refusal: str | None = None
    followers: Collection[str] = ()


_stages = _Stages()


def seed_for_path(seed: Seed, path: str | None, *, is_earlier_stage: bool) -> Seed:
    """Return the seed of a loop. If skipping a lower total on this path has replaced it, that stage's seed counts."""
    earlier_seed = _stages.seeds.pop(path, seed)
    seed = earlier_seed if seed.value is None else seed
    if is_earlier_stage:
        _stages.seeds[path] = seed
    return seed


def begin_training(path: str | None, *, policy: str, rank: int) -> None:
    """Record that a training with steps to make follows this process's previous training."""
    if path is None:
        return
    _inherit_refusal(path, policy=policy)
    if _stages.paths and rank == 0:
        with contextlib.suppress(Exception):  # That path may be read-only. Its seed is then still compared.
            _open(_stages.paths[-1]).add_follower(_tag(path))
    _stages.paths.append(path)


def find_followers(path: str | None) -> set[str]:
    """Identify the trainings that have followed a complete one. A process that returns to a path repeats no stage."""
    return set() if path is None or path in _stages.paths else _open(path).followers()


def refuse_other_seed(
    seed: Any, *, saved: Collection[Any], policy: str, path: str | None = None, name: str = "torch's seed"
) -> None:
    """Raise `StateError` if skipping a complete training run leaves a new run's seed without any effect.

    Args:
        seed: The seed that the program has chosen, or None.
        saved: The seeds of the complete training run.
        policy: The `hyperparameter_policy`.
        path: The path of its State, or None if only a framework's checkpoints have saved it.
        name: The seed's name in the error.
    """
    refusal = _inherit_refusal(path, policy=policy)
    if saved and seed is not None and seed not in saved and refuses("seed", policy=policy):
        refusal = (
            f"the saved training run is complete, and {name} was {next(iter(saved))}, so the program's {seed} would"
            " have no effect. For a new experiment, choose another path, or with Trainer another output_dir. For the"
            ' saved result, as in a program that draws its seed, pass hyperparameter_policy="saved"'
        )
    if refusal is not None:
        _stages.followers = find_followers(path)
        if not _stages.followers:
            raise StateError(refusal)
        _stages.refusal = refusal
    if path is not None:
        _stages.paths.append(path)


def _inherit_refusal(path: str | None, *, policy: str) -> str | None:
    """Remove and return the previous stage's postponed refusal. Raise it if `path` hasn't followed that stage."""
    refusal = _stages.refusal if policy == "error" else None
    _stages.refusal = None
    if refusal is not None and _tag(path) not in _stages.followers:
        raise StateError(refusal)
    return refusal


def _tag(path: str | None) -> str:
    return f"{zlib.crc32(os.fsencode(without_password(path or ''))):08x}"


def _open(path: str) -> CheckpointStore:
    from raylaunch.state._saving.checkpoints.storage import open_for_reading  # DCP takes a second to import.

    return open_for_reading(path)
