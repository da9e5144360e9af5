"""Finds the snapshots and checkpoints from which a `State` can continue, and looks into the newest of them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from raylaunch.errors import CheckpointError, StateError
from raylaunch.state import tree
from raylaunch.state.candidates import Checkpoint, Snapshot, candidates
from raylaunch.state.checksums import UnreadableError
from raylaunch.state.memory import Memory
from raylaunch.state.peers import Peers
from raylaunch.state.tensors import Leaf

if TYPE_CHECKING:
    from raylaunch.state.storage import Storage

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class SavedState:
    """The result of `State.peek`: a snapshot or a checkpoint, without its tensors."""

    #: The number of finished steps.
    step: int
    #: The number of ranks that have saved the state.
    world_size: int
    #: Whether the training loop has run to its end, or has been closed after a `break`.
    is_complete: bool
    #: Whether the state is a snapshot that this run has taken, and not a checkpoint.
    in_memory: bool
    #: The values of the entries other than tensors. A key joins the names by dots, as in "scheduler.last_epoch".
    values: Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Sources:
    """The snapshots and checkpoints that exist when a State is created."""

    #: The complete snapshots and the checkpoints, in the order in which to try them.
    candidates: list[Snapshot | Checkpoint]
    checkpoints: list[Checkpoint]
    #: The step of the newest snapshot of which any part is left, or 0.
    newest_snapshot_step: int
    #: The reason why the checkpoints can't be listed.
    outage: CheckpointError | None


def find_sources(memory: Memory | None, storage: Storage | None, *, first_step: int = 0) -> Sources:
    """List the snapshots and checkpoints of `first_step` and later steps. All ranks call this function."""
    labels = memory.labels() if memory else []
    newest_snapshot_step = max((label.snapshot.step for label in labels), default=0)
    checkpoints: list[Checkpoint] = []
    outage = None
    if storage is not None:
        try:
            checkpoints = storage.checkpoints()
        except CheckpointError as error:
            outage = error
        if labels:  # The newer checkpoints of a concurrent run belong to another training.
            checkpoints = [
                checkpoint
                for checkpoint in checkpoints
                if checkpoint.step <= newest_snapshot_step or storage.is_own(checkpoint)
            ]
    return Sources(
        candidates=[candidate for candidate in candidates(labels, checkpoints) if candidate.step >= first_step],
        checkpoints=[checkpoint for checkpoint in checkpoints if checkpoint.step >= first_step],
        newest_snapshot_step=newest_snapshot_step,
        outage=outage,
    )


def read_on_all_ranks(read: Callable[[], T], peers: Peers) -> T:
    """Return the result of a function that reads saved data. If it fails on any rank, raise `UnreadableError`."""
    problem = ""
    try:
        result = read()
    except StateError:
        raise
    except UnreadableError as error:
        problem = str(error)
    except Exception as error:  # A damaged file may cause any error.
        problem = f"{error!r} on rank {peers.rank}"
    if first_problem := next(filter(None, peers.gather(problem)), ""):
        raise UnreadableError(first_problem)
    return result


def peek(memory: Memory | None, storage: Storage | None, peers: Peers) -> SavedState | None:
    """Implement `State.peek`. All ranks call this function."""
    sources = find_sources(memory, storage)
    for candidate in sources.candidates:
        try:
            return read_on_all_ranks(functools.partial(_read_values, candidate, memory, storage), peers)
        except UnreadableError:  # The constructor of the State reports the damage.
            continue
    if sources.outage is not None:
        raise sources.outage
    return None


def _read_values(candidate: Snapshot | Checkpoint, memory: Memory | None, storage: Storage | None) -> SavedState:
    if isinstance(candidate, Snapshot):
        assert memory is not None
        pickled = memory.structure(candidate)
    else:
        assert storage is not None
        pickled, _ = storage.loader(candidate)
    structure = tree.loads_without_definitions(pickled)
    values = tree.flatten(structure.entries)
    return SavedState(
        step=structure.step,
        world_size=structure.world_size,
        is_complete=structure.position.completed_total is not None,
        in_memory=isinstance(candidate, Snapshot),
        values={key: value for key, value in values if not isinstance(value, (Leaf, tree.Placeholder))},
    )
