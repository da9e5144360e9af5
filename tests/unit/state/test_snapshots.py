"""Which snapshot is loaded: a model of the ranks' two slots, in which they may die at any point."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylaunch.state._saving.candidates import (
    CheckpointId,
    PartLabel,
    SnapshotId,
    candidates,
    mirror_targets,
    snapshots_to_keep,
)

#: How far a rank has got with a snapshot.
NOT_BEGUN, COPYING, SEALED, MIRRORING, MIRRORED = range(5)


def parts_of(nodes: list[int], step: int, rank: int, *, own: bool, mirror: bool) -> list[tuple[int, PartLabel]]:
    """Return a rank's sealed parts, each with the node that holds it."""
    snapshot, node = SnapshotId(1, step, len(nodes)), nodes[rank]
    shared = PartLabel(snapshot, node, nodes[:rank].count(node), nodes.count(node))
    label = PartLabel(snapshot, -1, rank, len(nodes))
    return [(node, label), (node, shared)] * own + ([(nodes[mirror_targets(nodes)[rank]], label)] if mirror else [])


@pytest.mark.slow
@given(st.lists(st.integers(1, 3), min_size=2, max_size=5), st.data())
def test_a_committed_step_survives_the_loss_of_any_node(sizes, data):
    """Step 2 is committed. Step 3 is overwriting the slot of step 1."""
    nodes, parts = [node for node, size in enumerate(sizes) for _ in range(size)], []
    for rank in range(len(nodes)):
        progress = data.draw(st.integers(NOT_BEGUN, MIRRORED))
        parts += parts_of(nodes, 1, rank, own=progress == NOT_BEGUN, mirror=progress < MIRRORING)
        parts += parts_of(nodes, 2, rank, own=True, mirror=True)
        parts += parts_of(nodes, 3, rank, own=progress >= SEALED, mirror=progress == MIRRORED)
    for lost in range(len(sizes)):
        labels = [label for node, label in parts if node != lost]
        chosen = candidates(labels, [])[0]
        assert chosen.step >= 2
        assert chosen == candidates(data.draw(st.permutations(labels)), [])[0]
        own = {label.index for label in labels if label.snapshot == chosen and label.node_rank < 0}
        assert own == set(range(len(nodes)))


@given(st.lists(st.integers(1, 3), min_size=2, max_size=5), st.data())
def test_the_snapshot_that_a_new_generation_keeps_survives_the_loss_of_any_node(sizes, data):
    """Step 2 is committed. The ranks have sealed step 3, and fail while they mirror it."""
    nodes = [node for node, size in enumerate(sizes) for _ in range(size)]
    parts = []
    for rank in range(len(nodes)):
        parts += parts_of(nodes, 2, rank, own=True, mirror=True)
        parts += parts_of(nodes, 3, rank, own=True, mirror=data.draw(st.booleans()))
    labels = [label for _, label in parts]
    (kept,) = snapshots_to_keep(labels, candidates(labels, [])[0])
    for lost in range(len(sizes)):
        assert candidates([label for node, label in parts if node != lost and label.snapshot == kept], []) == [kept]


def test_the_newest_generation_comes_first_unless_storage_is_further():
    abandoned, current = SnapshotId(1, 90, 1), SnapshotId(2, 50, 1)
    labels = [PartLabel(snapshot, node, 0, 1) for snapshot in (abandoned, current) for node in (-1, 0)]
    older, same, newer = (CheckpointId(step, "") for step in (40, 50, 60))
    assert candidates(labels, [same, newer, older]) == [newer, current, abandoned, same, older]
