"""A run with `world_sizes` has only the listed sizes, and keeps the nodes that hold the snapshot of `State`."""

from __future__ import annotations

import itertools
import json
from collections import Counter

import pytest

from raylaunch._internal.core.coordinator.journal import decode, encode
from raylaunch._internal.core.coordinator.ranks import snapshot_holders
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.options import RunSpec
from raylaunch.state.candidates import mirror_targets
from tests.helpers.scenario import Story


def pending_groups(story: Story) -> list[int]:
    return [group.id for group in story.coordinator.cluster.groups.values() if not group.bundles[0].placed]


def add_bundles(story: Story, nodes: str) -> None:
    """Place one requested growth bundle on each of these nodes, and start the workers."""
    for node in nodes:
        story.place(pending_groups(story)[0], node)
    story.start()


def running(sizes: tuple[int, ...], nodes: str, **options) -> Story:
    """Return a run whose first generation had one bundle available for each letter of `nodes`."""
    story = Story((sizes[0], sizes[-1]), world_sizes=sizes, **options)
    minimum = story.spec.bounds.min_units
    story.place(1, *nodes[:minimum])
    add_bundles(story, nodes[minimum:])
    story.wait(3)
    story.join()
    return story.warm()


def nodes_of_ranks(story: Story) -> str:
    return "".join(node for node, *_ in story.ranks())


def settle(story: Story) -> None:
    """Give a recovery or a planned change the time and the workers that it needs."""
    for _ in range(3):
        story.wait(story.spec.timeouts.stop)
        story.start()


def lose_node(story: Story, node: str) -> None:
    story.send(e.NodeLost, node)
    for ping in story.new(c.PingWorkers):
        story.answer(*ping.workers)
    story.where = {place: host for place, host in story.where.items() if host != node}
    settle(story)


def released(story: Story) -> set[int]:
    return {group for command in story.new(c.ReleaseBundles) for group in command.groups}


def test_the_group_grows_only_when_a_larger_size_fits():
    story = running((2, 4, 8), "abc")
    settle(story)
    assert (story.generation, nodes_of_ranks(story)) == (1, "ab")
    assert story.logged().count("world_sizes") == 1

    add_bundles(story, "de")
    settle(story)
    story.join()
    assert (story.generation, nodes_of_ranks(story)) == (2, "abcd")

    add_bundles(story, "fg")
    settle(story)
    assert story.generation == 2
    assert not released(story)


def test_requests_for_single_nodes_add_up_to_the_next_size():
    """An autoscaler sees one pending node at a time."""
    story = running((2, 8), "a", workers_per_node=2)
    for node in "bcd":
        assert story.generation == 1
        add_bundles(story, node)
        settle(story)
    assert nodes_of_ranks(story) == "aabbccdd"


def test_growth_is_cancelled_if_the_larger_size_no_longer_fits():
    story = running((2, 4), "abc", spares=1)
    story.lose(story.spare_of(0))
    story.wait(1)  # The change waits for this spare's replacement.
    story.place(pending_groups(story)[0], "d")
    story.start(max(story.starts))
    assert story.coordinator.generation.plan is not None
    lose_node(story, "d")
    assert story.generation == 1


@pytest.mark.parametrize(("lost", "staying"), [("a", "bd"), ("b", "ac"), ("c", "bd"), ("d", "ac")])
def test_after_a_loss_the_nodes_with_the_snapshot_stay(lost, staying):
    story = running((2, 4), "abcd")
    lose_node(story, lost)
    assert nodes_of_ranks(story) == staying


def test_a_drain_shrinks_the_group_to_a_listed_size():
    story = running((2, 4), "abcd")
    story.send(e.NodeDraining, "d")
    settle(story)
    story.join()
    assert nodes_of_ranks(story) == "ac"
    assert "from 4 to 2 ranks" in story.logged()
    assert story.succeed().restarts == 0


def test_an_unused_node_replaces_a_lost_node():
    story = running((2, 4), "abc")
    lose_node(story, "a")
    assert nodes_of_ranks(story) == "cb"


def test_a_warm_unused_node_does_not_displace_the_node_with_the_snapshot():
    story = running((1, 4), "ab", spares=0)
    story.fail(0)
    story.wait(20)
    story.start()
    assert (story.generation, nodes_of_ranks(story)) == (2, "a")


@pytest.mark.parametrize(
    ("sizes", "nodes", "ranks_per_node"),
    [
        ((1, 4, 8), "aaabbb", [2, 2]),
        ((1, 4, 8), "abbbbc", [4]),
        ((1, 6, 9), "aaaabbcc", [2, 2, 2]),
        ((1, 5, 9), "aaabbb", [3, 2]),
    ],
)
def test_nodes_get_equal_numbers_of_ranks_if_possible(sizes, nodes, ranks_per_node):
    assert list(Counter(nodes_of_ranks(running(sizes, nodes))).values()) == ranks_per_node


def test_unused_bundles_are_released_for_other_jobs():
    story = running((2, 4), "abc")
    story.send(e.OthersWaiting, True)
    assert story.coordinator.cluster.requested == 2
    assert story.generation == 1


def test_a_run_that_does_not_grow_releases_unused_bundles():
    assert running((2, 4), "abc", grow=False).coordinator.cluster.requested == 2


@pytest.mark.parametrize("size", range(2, 9))
def test_half_of_the_nodes_hold_a_snapshot(size):
    ring = [str(node) for node in range(size)]
    mirrors = [ring[target] for target in mirror_targets(range(size))]
    for lost in itertools.chain([None], ring):
        holders = snapshot_holders(ring, available=set(ring) - {lost})
        assert lost not in holders
        assert len(holders) == (size + 1) // 2
        assert all(node in holders or mirror in holders for node, mirror in zip(ring, mirrors, strict=True))


def test_journals_with_and_without_the_option_can_be_read():
    spec = Story((2, 4), world_sizes=(2, 4)).spec
    fields = json.loads(encode(spec))
    assert decode(RunSpec, fields) == spec
    del fields["world_sizes"]
    assert list(decode(RunSpec, fields).bounds.sizes) == [2, 3, 4]
