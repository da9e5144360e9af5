"""Lists the snapshots and checkpoints from which a `State` can resume.

`restorer.py` uses the list to restore a State. `State.peek` uses it to read the newest saved values without tensors.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar

import torch

from raylaunch._internal.failures.errors import CheckpointError, StateError
from raylaunch._public import set_public_module
from raylaunch.state._entries import tree
from raylaunch.state._format import Leaf, Structure
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._run.run_link import agree_on_new_run
from raylaunch.state._run.urls import without_password
from raylaunch.state._saving.candidates import CheckpointId, SnapshotId, candidates
from raylaunch.state._saving.checkpoints.checksums import UnreadableError
from raylaunch.state._saving.snapshots.memory import SnapshotStore

if TYPE_CHECKING:
    from raylaunch.state._saving.checkpoints.storage import CheckpointStore

T = TypeVar("T")
#: A function that fills tensors, which are given by key, from a snapshot or a checkpoint.
Fill = Callable[[dict[str, torch.Tensor]], None]


@dataclass(frozen=True, kw_only=True)
class SavedState:
    """A summary of a snapshot or checkpoint, without its tensors. `State.peek` and `State.load` return it.

    Example:
        ::

            saved = raylaunch.State.peek("/shared/run-7")
            if saved is not None and not saved.is_training_finished:
                print(f"resuming after {saved.step} steps")
    """

    #: The number of finished steps.
    step: int
    #: The number of ranks that have saved the state.
    world_size: int
    #: Whether the training loop has run to its end, or has been closed after a `break`.
    is_training_finished: bool
    #: True for a snapshot of the current run, and False for a checkpoint.
    in_memory: bool
    #: The non-tensor values of the entries, by dotted key, such as "scheduler.last_epoch".
    values: Mapping[str, Any]
    #: The keys of the optimizers that divide their state among the ranks. If there are any, a resume needs
    #: `world_size` ranks.
    divided_optimizers: frozenset[str] = frozenset()
    _saved_at: float = field(default=0.0, repr=False, compare=False)


@dataclass(frozen=True, kw_only=True)
class ResumeSources:
    """The snapshots and checkpoints that exist when a State is created."""

    #: The complete snapshots and the checkpoints, in the order in which to try them.
    candidates: list[SnapshotId | CheckpointId]
    checkpoints: list[CheckpointId]
    #: The highest step of any snapshot in memory, complete or not, or 0 if there is no snapshot.
    newest_snapshot_step: int
    #: The error that prevented listing the checkpoints, or None.
    outage: CheckpointError | None
    #: The path of the checkpoints, if the newest progress comes from an earlier run.
    earlier_run_path: str | None


def find_sources(
    snapshot_store: SnapshotStore | None, checkpoint_store: CheckpointStore | None, *, first_step: int = 0
) -> ResumeSources:
    """List the snapshots and checkpoints of `first_step` and later steps. All ranks must call this function."""
    labels = snapshot_store.gather_labels() if snapshot_store else []
    newest_snapshot_step = max((label.snapshot.step for label in labels), default=0)

    checkpoints: list[CheckpointId] = []
    outage = None
    if checkpoint_store is not None:
        try:
            checkpoints = checkpoint_store.checkpoints()
        except CheckpointError as error:
            outage = error
        if labels:
            # Snapshots exist, so this run is already under way. It must not jump ahead to a checkpoint that a
            # concurrent run has written.
            checkpoints = [
                checkpoint
                for checkpoint in checkpoints
                if checkpoint.step <= newest_snapshot_step or checkpoint_store.is_from_this_run(checkpoint)
            ]

    earlier_run_path = None
    if checkpoint_store is not None and checkpoints and not labels:
        earlier_run_path = None if checkpoint_store.is_from_this_run(max(checkpoints)) else checkpoint_store.path

    return ResumeSources(
        candidates=[candidate for candidate in candidates(labels, checkpoints) if candidate.step >= first_step],
        checkpoints=[checkpoint for checkpoint in checkpoints if checkpoint.step >= first_step],
        newest_snapshot_step=newest_snapshot_step,
        outage=outage,
        earlier_run_path=earlier_run_path,
    )


def read_on_all_ranks(read: Callable[[], T], candidate: SnapshotId | CheckpointId, peers: PeerGroup) -> T:
    """Call a function that reads from a candidate, and return its result. All ranks must call this function.

    Raises:
        UnreadableError: A rank has found damage. All ranks raise this error, so that they skip the same candidate.
        CheckpointError: A rank can't read a checkpoint that may be intact. All ranks raise this error.
        StateError: The candidate doesn't fit the program.
    """
    damage = None
    outage = None
    try:
        result = read()
    except CheckpointError as error:
        outage = str(error)
    except StateError:
        raise
    except UnreadableError as error:
        damage = str(error)
    except Exception as error:
        if isinstance(candidate, SnapshotId):  # A damaged or lost part may cause any error.
            damage = f"{error!r} on rank {peers.rank}"
        else:  # The checksums were right, so the cause lies elsewhere, such as in a module that can't be imported.
            outage = f"rank {peers.rank} can't load the checkpoint {candidate.name}: {error!r}"

    peers.raise_on_all_ranks(CheckpointError, outage)
    peers.raise_on_all_ranks(UnreadableError, damage)
    return result


def peek(
    snapshot_store: SnapshotStore | None,
    checkpoint_store: CheckpointStore | None,
    peers: PeerGroup,
    *,
    will_train: bool,
) -> SavedState | None:
    """Implement `State.peek`. All ranks must call this function."""
    sources = find_sources(snapshot_store, checkpoint_store)
    if will_train:
        agree_on_new_run(peers, earlier_run_path=sources.earlier_run_path)
    for candidate in sources.candidates:
        try:
            return read_on_all_ranks(
                functools.partial(_read_values, candidate, snapshot_store, checkpoint_store), candidate, peers
            )
        except UnreadableError:  # The constructor of the State reports the damage.
            continue
    if sources.outage is not None:
        raise sources.outage
    return None


def _read_values(
    candidate: SnapshotId | CheckpointId, snapshot_store: SnapshotStore | None, checkpoint_store: CheckpointStore | None
) -> SavedState:
    if isinstance(candidate, SnapshotId):
        assert snapshot_store is not None
        pickled_structure = snapshot_store.read_structure(candidate)
    else:
        assert checkpoint_store is not None
        pickled_structure, _ = checkpoint_store.open_checkpoint(candidate)

    structure = tree.loads_without_definitions(pickled_structure)
    return summarize_structure(structure, in_memory=isinstance(candidate, SnapshotId))


def summarize_structure(structure: Structure, *, in_memory: bool) -> SavedState:
    """Return the public summary of a saved structure."""
    values = tree.flatten(structure.entries)
    return SavedState(
        step=structure.step,
        world_size=structure.world_size,
        is_training_finished=structure.position.completed_total is not None,
        in_memory=in_memory,
        values={key: value for key, value in values if not isinstance(value, (Leaf, tree.Placeholder))},
        divided_optimizers=structure.divided_optimizers,
        _saved_at=structure.saved_at,
    )


def saved_time(saved: SavedState) -> float:
    """Return `Structure.saved_at`, which isn't public, because it is exact only for a final checkpoint."""
    return saved._saved_at  # noqa: SLF001


def describe_skip(
    path: object, *, progress: str, saved_at: float | None, advice: str, anew: str = "another path"
) -> str:
    """Return the one line with which State and the integrations skip a training. The date decides nothing."""
    place = "in memory" if path is None else f"in {without_password(str(path))}"
    date = "" if saved_at is None else time.strftime(" (saved on %Y-%m-%d at %H:%M %Z)", time.localtime(saved_at))
    anew_advice = "" if path is None else f"To train anew, choose {anew}. "
    return f"TRAINING SKIPPED: the training {place} is already complete, after {progress}{date}. {anew_advice}{advice}"


set_public_module("raylaunch.state", SavedState)
