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
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch.state._saving.candidates import mirror_targets
from tests.helpers.scenario import Scenario
from tests.unit.core.coordinator.growth import add_bundles, nodes_of_ranks, pending_groups


def running(sizes: tuple[int, ...], nodes: str, **options) -> Scenario:
    """Return a run whose first generation had one bundle available for each letter of `nodes`."""
    scenario = Scenario((sizes[0], sizes[-1]), world_sizes=sizes, **options)
    minimum = scenario.spec.bounds.min_units
    scenario.place(1, *nodes[:minimum])
    add_bundles(scenario, nodes[minimum:])
    scenario.wait(3)
    scenario.join()
    return scenario.warm()


def settle(scenario: Scenario) -> None:
    """Give a recovery or a planned change the time and the workers that it needs."""
    for _ in range(3):
        scenario.wait(scenario.spec.timeouts.shutdown)
        scenario.start()


def lose_node(scenario: Scenario, node: str) -> None:
    scenario.send(e.NodeLost, node)
    scenario.where = {place: host for place, host in scenario.where.items() if host != node}
    settle(scenario)


def released(scenario: Scenario) -> set[int]:
    return {group for command in scenario.new(c.ReleaseBundles) for group in command.groups}


def test_the_group_grows_only_when_a_larger_size_fits():
    scenario = running((2, 4, 8), "abc")
    settle(scenario)
    assert (scenario.generation, nodes_of_ranks(scenario)) == (1, "ab")
    assert scenario.logged().count("world_sizes") == 1

    add_bundles(scenario, "de")
    settle(scenario)
    scenario.join()
    assert (scenario.generation, nodes_of_ranks(scenario)) == (2, "abcd")

    add_bundles(scenario, "fg")
    settle(scenario)
    assert scenario.generation == 2
    assert not released(scenario)


def test_requests_for_single_nodes_add_up_to_the_next_size():
    scenario = running((2, 8), "a", workers_per_node=2)
    for node in "bcd":
        assert scenario.generation == 1
        add_bundles(scenario, node)
        settle(scenario)
    assert nodes_of_ranks(scenario) == "aabbccdd"


def test_growth_is_cancelled_if_the_larger_size_no_longer_fits():
    scenario = running((2, 4), "abc", spares=1)
    scenario.lose(scenario.spare_of(0))
    scenario.wait(1)  # The change waits for this spare's replacement.
    scenario.place(pending_groups(scenario)[0], "d")
    scenario.start(max(scenario.starts))
    assert scenario.coordinator.generation.plan is not None
    lose_node(scenario, "d")
    assert scenario.generation == 1


@pytest.mark.parametrize(("lost", "staying"), [("a", "bd"), ("b", "ac"), ("c", "bd"), ("d", "ac")])
def test_after_a_loss_the_nodes_with_the_snapshot_stay(lost, staying):
    scenario = running((2, 4), "abcd")
    lose_node(scenario, lost)
    assert nodes_of_ranks(scenario) == staying


def test_a_drain_shrinks_the_group_to_a_listed_size():
    scenario = running((2, 4), "abcd")
    scenario.send(e.NodeDraining, "d")
    settle(scenario)
    scenario.join()
    assert nodes_of_ranks(scenario) == "ac"
    assert "from 4 to 2 ranks" in scenario.logged()
    assert scenario.succeed().restart_count == 0


def test_an_unused_node_replaces_a_lost_node():
    scenario = running((2, 4), "abc")
    lose_node(scenario, "a")
    assert nodes_of_ranks(scenario) == "cb"


def test_a_warm_unused_node_does_not_displace_the_node_with_the_snapshot():
    scenario = running((1, 4), "ab", spares=0)
    scenario.fail(0)
    scenario.wait(20)
    scenario.start()
    assert (scenario.generation, nodes_of_ranks(scenario)) == (2, "a")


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
    scenario = running((2, 4), "abc")
    scenario.send(e.OthersWaiting, True)
    assert scenario.coordinator.cluster.requested == 2
    assert scenario.generation == 1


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
    spec = Scenario((2, 4), world_sizes=(2, 4)).spec
    fields = json.loads(encode(spec))
    assert decode(RunSpec, fields) == spec
    del fields["world_sizes"]
    assert list(decode(RunSpec, fields).bounds.sizes) == [2, 3, 4]
