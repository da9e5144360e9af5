"""What a run asks of an autoscaler, and what the run says while nodes boot."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.decisions.scaling import BATCH_SECONDS, GROWTH_BATCH_SECONDS
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from tests.helpers.scenario import Scenario
from tests.unit.core.coordinator.growth import add_bundles, form, pending_groups


def on_one_of_four_nodes() -> Scenario:
    scenario = Scenario((1, 4), workers_per_node=1, spares=0, timeouts={"min_generation_age": 0}).run("a")
    scenario.asks = True
    return scenario


def with_one_of_two_new_nodes_ready() -> Scenario:
    scenario = on_one_of_four_nodes()
    for node in "bc":
        scenario.place(pending_groups(scenario)[0], node)
    scenario.start(scenario.due()[0])
    return scenario


def test_all_missing_nodes_are_requested_at_once_and_stay_requested():
    """Ray may already have placed the other requests when the run learns about the first node."""
    scenario = on_one_of_four_nodes()
    first, *others = pending_groups(scenario)
    assert len(others) == 2
    scenario.place(first, "b")
    assert pending_groups(scenario) == others


@pytest.mark.parametrize("order", [list, reversed])
def test_requests_that_land_on_one_node_are_repeated_for_other_nodes(order):
    scenario = on_one_of_four_nodes()
    for group in order(pending_groups(scenario)):
        scenario.place(group, "b")
    requests = {request.group: request.avoid_nodes for request in scenario.new(c.RequestBundles)}
    assert [requests[group] for group in pending_groups(scenario)] == [("a", "b")] * 2

    scenario.asks = False
    add_bundles(scenario, "cd")
    while scenario.coordinator.generation.world_size < 4:
        nodes = form(scenario)
    assert sorted(nodes) == list("abcd")


def test_nodes_that_are_ready_seconds_apart_cost_one_restart():
    scenario = with_one_of_two_new_nodes_ready()
    scenario.wait(GROWTH_BATCH_SECONDS - 1)
    assert not scenario.new(c.Notify)
    scenario.start()
    assert scenario.new(c.Notify)


def test_a_drain_ends_the_long_wait_for_further_nodes():
    scenario = with_one_of_two_new_nodes_ready()
    scenario.send(e.NodeDraining, "a")
    scenario.wait(BATCH_SECONDS + 1)
    assert scenario.coordinator.generation.exit_request is not None


@pytest.mark.parametrize("use_gpu", [False, True])
def test_a_run_says_how_long_it_waits_for_the_autoscaler_and_advises_only_afterwards(use_gpu):
    scenario = Scenario(4, use_gpu=use_gpu)
    scenario.send(e.ClusterMeasured, nodes=1, enough=False, growth=e.Growth.MANAGED, has_gpus=False)
    assert "autoscaler" in scenario.logged()
    assert "600 s" in scenario.logged()

    scenario.wait(610)
    advice = "use_gpu=False" if use_gpu else "fewer workers"
    assert advice not in scenario.logged()
    assert advice in scenario.finish.reason
    assert "autoscaler" in scenario.finish.reason
