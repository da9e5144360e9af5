"""Decides which snapshot or checkpoint a generation of `State` loads, and which snapshots it frees (ADR 32).

All ranks call these pure functions with the same arguments, so they load the same step. A committed snapshot is freed
only when a newer snapshot or checkpoint has been committed.
"""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class Snapshot(NamedTuple):
    """Identifies a snapshot. A later generation's is newer at any step: it has abandoned what it didn't load."""

    generation: int
    step: int
    world_size: int
    #: Orders the snapshots of one step: the program may change its state between two loops.
    serial: int = 0


class Checkpoint(NamedTuple):
    """A committed folder in storage."""

    step: int
    name: str


class Label(NamedTuple):
    """Identifies a part of a snapshot.

    Each rank writes two. One has what only this rank has, and is mirrored to the next node: `node_rank` is -1, and
    `index` is the rank. The other has a share of the replicated tensors, which each node keeps once: `index` counts the
    node's ranks.
    """

    snapshot: Snapshot
    node_rank: int
    index: int  # type: ignore[assignment]  # hides a method of tuple
    #: The number of parts with this `node_rank`.
    parts: int


class SaveResult(enum.Enum):
    """The result of an attempt to save, on which all ranks have agreed."""

    SNAPSHOT_COMMITTED = enum.auto()
    SNAPSHOT_FAILED = enum.auto()
    #: Snapshots have stopped, and a checkpoint has superseded the last of them.
    CHECKPOINT_COMMITTED = enum.auto()


def is_complete(labels: Collection[Label]) -> bool:
    """Return whether these parts of one snapshot have all ranks' own state, and one node's replicated tensors."""
    whole = _whole(labels)
    return -1 in whole and len(whole) > 1


def _whole(labels: Collection[Label]) -> set[int]:
    """Return the values of `node_rank` for which all parts are there."""
    found: dict[tuple[int, int], set[int]] = defaultdict(set)
    for label in labels:
        found[label.node_rank, label.parts].add(label.index)
    return {node_rank for (node_rank, parts), indices in found.items() if len(indices) == parts}


def candidates(labels: Collection[Label], checkpoints: Collection[Checkpoint]) -> list[Snapshot | Checkpoint]:
    """Return what can be loaded, in the order in which to try it. At the same step, memory comes first."""
    parts: dict[Snapshot, list[Label]] = defaultdict(list)
    for label in labels:
        parts[label.snapshot].append(label)
    stored = sorted(checkpoints)
    order: list[Snapshot | Checkpoint] = []
    for snapshot in sorted((one for one in parts if is_complete(parts[one])), reverse=True):
        while stored and stored[-1].step > snapshot.step:
            order.append(stored.pop())
        order.append(snapshot)
    return [*order, *reversed(stored)]


def snapshots_to_keep(labels: Collection[Label], loaded: Snapshot | None) -> set[Snapshot]:
    """Return the earlier snapshots that a generation keeps until it has committed a snapshot of its own.

    That is usually the loaded snapshot. But if its ranks failed before they had mirrored it, it wouldn't survive the
    loss of a node, so the snapshot before it is kept. The result has at most one snapshot of each generation.

    Args:
        labels: The labels of the parts on all nodes. The label of a mirrored part occurs twice.
        loaded: The snapshot that the generation has loaded, or None.
    """
    if loaded is None:
        return set()
    parts: dict[Snapshot, list[Label]] = defaultdict(list)
    for label in labels:
        if label.snapshot <= loaded:
            parts[label.snapshot].append(label)
    kept: dict[int, Snapshot] = {}
    for snapshot in sorted(parts, reverse=True):
        if not is_complete(parts[snapshot]):
            continue
        copies = Counter(label for label in parts[snapshot] if label.node_rank == -1)
        is_mirrored = min(copies.values()) > 1
        if is_mirrored:
            kept[snapshot.generation] = snapshot
            break
        kept.setdefault(snapshot.generation, snapshot)
    return set(kept.values())


def parts_to_free(
    result: SaveResult, *, inherited: Collection[T], committed: Collection[T], attempted: Collection[T]
) -> list[T]:
    """Return the parts that are freed after an attempt to save.

    Args:
        result: The result of the attempt.
        inherited: The parts of the snapshots that `snapshots_to_keep` has chosen.
        committed: The parts in the slot that was committed before the attempt.
        attempted: The parts in the other slot.
    """
    if result is SaveResult.SNAPSHOT_FAILED:
        # The cause may be the death of an agent, after which the next generation needs the parts on the other nodes.
        return [*attempted]
    if result is SaveResult.SNAPSHOT_COMMITTED:
        return [*inherited]  # The next snapshot reuses the memory of the older slot.
    return [*inherited, *committed, *attempted]


def mirror_targets(node_ranks: Sequence[int]) -> list[int]:
    """Return, for each rank, the rank on the next node that keeps its mirror; nothing if there is only one node.

    `node_ranks`: each rank's node. The nodes form a ring, so there may be any number of them, of any sizes.
    """
    ranks: dict[int, list[int]] = defaultdict(list)
    for rank, node in enumerate(node_ranks):
        ranks[node].append(rank)
    nodes, targets = list(ranks.values()), {}
    for own, following in zip(nodes, [*nodes[1:], *nodes[:1]], strict=True):
        targets.update({rank: following[position % len(following)] for position, rank in enumerate(own)})
    return [targets[rank] for rank in range(len(node_ranks))] if len(nodes) > 1 else []
