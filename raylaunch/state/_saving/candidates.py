"""Decides which snapshot or checkpoint a new generation loads, and which snapshots may be freed (ADR 32).

These functions are pure, so the simulator in the tests can call them too. When a State is restored, all ranks call them
with the same arguments and therefore load the same step. The main rule is that a committed snapshot is freed only after
a newer snapshot or checkpoint has been committed. `memory.py` explains parts, mirrors and buffers.
"""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")

#: The special values of `PartLabel.node_rank` that mark a rank part and a shard part, as opposed to a replica part.
RANK_PART = -1
SHARD_PART = -2


class SnapshotId(NamedTuple):
    """Identifies a snapshot. Newer snapshots compare as greater.

    The generation is compared before the step. If a generation resumes from an early step, it abandons the later steps
    of its predecessors, so its snapshots are newer even though their steps are lower.
    """

    generation: int
    step: int
    world_size: int
    #: Orders snapshots of the same step. They can differ, because the program may change its entries outside a loop.
    serial: int = 0
    #: The number of different shard parts, which exist only if several nodes have the same shards, as under HSDP.
    shard_part_count: int = 0


class CheckpointId(NamedTuple):
    """Identifies a committed checkpoint by its step and the name of its directory."""

    step: int
    name: str


class PartLabel(NamedTuple):
    """Identifies one part of a snapshot.

    Each rank writes two parts. Its *rank part* contains its structure and its rank-local tensors. Its *replica part*
    contains a share of the replicated tensors, such that the replica parts of one node form a full replica. Under
    HSDP, the rank's shards are in a third part, the *shard part*. Shard parts with equal contents have equal labels.
    """

    snapshot: SnapshotId
    #: For a replica part, the rank of the node that wrote it. Otherwise, `RANK_PART` or `SHARD_PART`.
    node_rank: int
    #: For a replica part, the writer's position among the ranks of its node. For a rank part, the writer's rank.
    #: For a shard part, see `shard_part_indices`.
    index: int  # type: ignore[assignment]  # This field hides `tuple.index`.
    #: The total number of parts in the snapshot that have the same `node_rank`.
    part_count: int

    @classmethod
    def for_rank_part(cls, snapshot: SnapshotId, rank: int) -> PartLabel:
        return cls(snapshot=snapshot, node_rank=RANK_PART, index=rank, part_count=snapshot.world_size)


class SaveResult(enum.Enum):
    """The result of an attempt to save, on which all ranks have agreed."""

    SNAPSHOT_COMMITTED = enum.auto()
    SNAPSHOT_FAILED = enum.auto()
    #: No more snapshots are being taken, and a checkpoint has superseded the last snapshot.
    CHECKPOINT_COMMITTED = enum.auto()


def is_complete(labels: Collection[PartLabel]) -> bool:
    """Return whether the given parts of one snapshot are sufficient to load the snapshot."""
    complete_node_ranks = _node_ranks_with_all_parts(labels)
    has_all_rank_parts = RANK_PART in complete_node_ranks
    needs_shard_parts = any(label.snapshot.shard_part_count for label in labels)
    has_all_shard_parts = SHARD_PART in complete_node_ranks or not needs_shard_parts
    return has_all_rank_parts and has_all_shard_parts and bool(complete_replicas(labels))


def complete_replicas(labels: Collection[PartLabel]) -> set[int]:
    """Return the ranks of the nodes whose replica parts are all among the given parts of one snapshot."""
    return _node_ranks_with_all_parts(labels) - {RANK_PART, SHARD_PART}


def _node_ranks_with_all_parts(labels: Collection[PartLabel]) -> set[int]:
    counts = Counter((label.node_rank, label.part_count) for label in set(labels))  # A mirror repeats a label.
    return {node_rank for (node_rank, part_count), count in counts.items() if count == part_count}


def _complete_snapshots(labels: Collection[PartLabel]) -> dict[SnapshotId, list[PartLabel]]:
    labels_by_snapshot: dict[SnapshotId, list[PartLabel]] = defaultdict(list)
    for label in labels:
        labels_by_snapshot[label.snapshot].append(label)
    return {snapshot: parts for snapshot, parts in labels_by_snapshot.items() if is_complete(parts)}


def candidates(labels: Collection[PartLabel], checkpoints: Collection[CheckpointId]) -> list[SnapshotId | CheckpointId]:
    """Return the complete snapshots and the checkpoints, in the order in which to try loading them.

    The newest candidate comes first. A snapshot is preferred to a checkpoint of the same step.
    """
    remaining_checkpoints = sorted(checkpoints)
    order: list[SnapshotId | CheckpointId] = []
    for snapshot in sorted(_complete_snapshots(labels), reverse=True):
        while remaining_checkpoints and remaining_checkpoints[-1].step > snapshot.step:
            order.append(remaining_checkpoints.pop())
        order.append(snapshot)
    return [*order, *reversed(remaining_checkpoints)]


def snapshots_to_keep(labels: Collection[PartLabel], loaded: SnapshotId | None) -> set[SnapshotId]:
    """Return the earlier snapshots that a generation keeps until it has committed a snapshot of its own.

    Usually only the loaded snapshot is kept. However, its writers may have failed before they mirrored it. Such a
    snapshot wouldn't survive the loss of a node, so an older snapshot is needed as a fallback.

    This function therefore walks back through the complete snapshots, from the loaded snapshot until it finds a
    mirrored snapshot. It keeps one snapshot from each generation on the way: the mirrored snapshot if it belongs to
    that generation, and otherwise the first snapshot that it encounters.

    Args:
        labels: The labels of the parts on all nodes. The label of a mirrored part occurs twice.
        loaded: The snapshot that the generation has loaded, or None.
    """
    if loaded is None:
        return set()

    labels_by_snapshot = _complete_snapshots([label for label in labels if label.snapshot <= loaded])

    kept_by_generation: dict[int, SnapshotId] = {}
    for snapshot in sorted(labels_by_snapshot, reverse=True):
        copies = Counter(label for label in labels_by_snapshot[snapshot] if label.node_rank == RANK_PART)
        is_mirrored = min(copies.values()) > 1
        if is_mirrored:
            kept_by_generation[snapshot.generation] = snapshot
            break
        kept_by_generation.setdefault(snapshot.generation, snapshot)
    return set(kept_by_generation.values())


def parts_to_free(
    result: SaveResult, *, inherited: Collection[T], committed: Collection[T], attempted: Collection[T]
) -> list[T]:
    """Return the parts that are freed after an attempt to save.

    Args:
        result: The result of the attempt.
        inherited: The parts of the snapshots that `snapshots_to_keep` has chosen.
        committed: The parts in the buffer that was committed before the attempt.
        attempted: The parts in the other buffer, to which the attempt wrote.
    """
    if result is SaveResult.SNAPSHOT_FAILED:
        # The attempt may have failed because an agent died. The next generation then needs the older parts that survive
        # on the other nodes.
        return [*attempted]
    if result is SaveResult.SNAPSHOT_COMMITTED:
        return [*inherited]  # The older buffer stays allocated, because the next snapshot reuses it.
    return [*inherited, *committed, *attempted]


def mirror_targets(node_ranks: Sequence[int]) -> list[int]:
    """Return, for each rank, the rank on the next node that stores its mirror. With one node, the list is empty.

    The nodes form a ring, which works for any number of nodes and any number of ranks per node.

    Args:
        node_ranks: The node rank of each rank.
    """
    ranks_by_node: dict[int, list[int]] = defaultdict(list)
    for rank, node_rank in enumerate(node_ranks):
        ranks_by_node[node_rank].append(rank)
    ring = list(ranks_by_node.values())
    if len(ring) <= 1:
        return []

    targets = {}
    for node_index, senders in enumerate(ring):
        receivers = ring[(node_index + 1) % len(ring)]
        for position, rank in enumerate(senders):
            targets[rank] = receivers[position % len(receivers)]
    return [targets[rank] for rank in range(len(node_ranks))]


def shard_part_indices(shards: Sequence[Hashable], node_ranks: Sequence[int], *, can_resize: bool) -> list[int]:
    """Return the index of each rank's shard part, or an empty list if the shards must be mirrored instead.

    Args:
        shards: A value for each rank, which is equal for ranks that have the same shards. Such ranks get equal indices.
        node_ranks: The node rank of each rank.
        can_resize: Whether the run may shrink. If a run has to give up healthy nodes, its coordinator keeps the nodes
            with their mirrors. The equal shards must then be on the node that would have received the mirror.
    """
    nodes_by_shard: dict[Hashable, set[int]] = defaultdict(set)
    for shard, node_rank in zip(shards, node_ranks, strict=True):
        nodes_by_shard[shard].add(node_rank)
    if any(len(nodes) == 1 for nodes in nodes_by_shard.values()):
        return []
    if can_resize:
        for shard, target in zip(shards, mirror_targets(node_ranks), strict=True):
            if node_ranks[target] not in nodes_by_shard[shard]:
                return []

    indices = {shard: index for index, shard in enumerate(nodes_by_shard)}
    return [indices[shard] for shard in shards]
