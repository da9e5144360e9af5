"""A grown generation fails before its first step: the run returns to the size that has worked."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raylaunch._internal.core.coordinator.decisions.scaling import COLLECTION_PERIOD_SECONDS, COLLECTION_SECONDS
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.endings import Ending
from tests.helpers.scenario import CLOSED, FATAL, NODE_LOST, RAISED, SIGABRT, SIGKILL, Scenario, nan
from tests.unit.core.coordinator.growth import add_bundles, form, grown, nodes_of_ranks, pending_groups, returned, step


@pytest.mark.parametrize("ending", [RAISED, FATAL, SIGABRT])
@pytest.mark.parametrize("is_first_report", [True, False])
def test_the_run_returns_without_using_a_restart(ending: Ending, is_first_report: bool):
    scenario = grown()
    if not is_first_report:
        scenario.fail(0, CLOSED)
    scenario.fail(2, ending)
    assert form(scenario) == "ab"
    assert "world_sizes" in scenario.logged()
    step(scenario)
    scenario.warm().wait(200)
    assert scenario.generation == 3
    assert scenario.succeed().restart_count == 0


def test_the_run_returns_to_the_nodes_with_the_snapshot():
    scenario = grown("cccccc")
    scenario.fail(0)
    assert form(scenario) == "ab"


def test_other_sizes_are_tried():
    scenario = returned()
    add_bundles(scenario, "d")
    assert form(scenario) == "abcd"


def test_a_smaller_size_is_tried_after_training_has_resumed():
    assert len(form(returned("cde"))) == 4


@pytest.mark.parametrize("ending", [SIGKILL, NODE_LOST])
@pytest.mark.parametrize("is_first_report", [True, False])
@pytest.mark.parametrize("max_restarts", [0, 1])
def test_a_kill_is_an_ordinary_failure(ending: Ending, is_first_report: bool, max_restarts: int):
    scenario = grown(max_restarts=max_restarts)
    if not is_first_report:
        scenario.fail(0, CLOSED)
    scenario.lose(scenario.rank(2), ending)
    if max_restarts:
        assert form(scenario) == "abc"
        assert scenario.succeed().restart_count == 1
    else:
        scenario.wait(5)
        assert scenario.finish.root_cause.ending == ending
    assert "world_sizes" not in scenario.logged()


@pytest.mark.parametrize("is_report_late", [True, False])
def test_an_error_after_the_first_step_is_an_ordinary_failure(is_report_late: bool):
    scenario = grown()
    if not is_report_late:
        step(scenario)
    scenario.fail(0)
    step(scenario)
    scenario.wait(5)
    assert scenario.finish.root_cause.ending == RAISED


def test_an_error_that_returns_at_the_old_size_ends_the_run():
    scenario = grown()
    scenario.fail(0)
    form(scenario)
    scenario.fail(0)
    scenario.wait(5)
    assert scenario.finish.root_cause.ending == RAISED


def diverge(scenario: Scenario) -> None:
    suspect_steps, ending = nan(4, 8)
    scenario.send(e.StateUsed, scenario.generation, e.StateAction.DIVERGED, **suspect_steps)
    last_rank = len(scenario.ranks()) - 1
    scenario.fail(last_rank, replace(ending, error_type="NotFiniteError", message="weight has NaN"))


def test_a_nan_that_only_the_new_size_has_had_does_not_end_the_run():
    scenario = grown()
    scenario.asks = True
    # A failure on a draining node doesn't count against the size, so the run tries that size again.
    scenario.send(e.NodeDraining, "c", "preempted", 60.0)
    diverge(scenario)
    add_bundles(scenario, "d")
    scenario.join()
    assert nodes_of_ranks(scenario) == "abd"

    diverge(scenario)
    assert form(scenario) == "ab"

    diverge(scenario)
    scenario.wait(5)
    assert "NaN or infinity has returned" in scenario.finish.reason


@pytest.mark.parametrize(("seconds", "nodes"), [(1, "ab"), (60, "abc")])
def test_running_time_decides_if_steps_are_invisible(seconds: float, nodes: str):
    scenario = Scenario((2, 3)).run("a", "b")
    add_bundles(scenario, "c")
    form(scenario)
    scenario.wait(seconds)
    scenario.fail(0)
    assert form(scenario) == nodes


def test_resources_are_released_at_once_if_no_larger_size_remains():
    scenario = returned(maximum=3)
    assert len(scenario.coordinator.cluster.groups) == 1
    scenario.mark()
    scenario.warm().wait(2 * COLLECTION_PERIOD_SECONDS)
    assert not scenario.new(c.RequestBundles)


@pytest.mark.parametrize("does_node_join", [True, False])
def test_useless_resources_are_released_and_growth_is_tried_again(does_node_join: bool):
    scenario = returned().warm()
    scenario.wait(COLLECTION_SECONDS)
    assert len(scenario.coordinator.cluster.groups) == 1
    assert scenario.phase is Phase.RUNNING

    if does_node_join:
        scenario.send(e.ClusterMeasured, nodes=4, enough=True, growth=e.Growth.BY_HAND)
    else:
        scenario.wait(COLLECTION_PERIOD_SECONDS - COLLECTION_SECONDS)
    for node in "cd":
        scenario.place(pending_groups(scenario)[0], node)
    assert form(scenario) == "abcd"
