"""A training that proves unable to continue at another size fixes the size of its run."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.scenario import NODE_LOST, Scenario
from tests.unit.core.coordinator.growth import add_bundles, form, grown, nodes_of_ranks, pending_groups, step

REFUSAL = Ending(EndKind.RAISED, error_type="StateError", message="another total", _cause=Cause.WRONG_STATE)


def fixed():
    scenario = grown(max_restarts=5)
    scenario.send(e.StateUsed, scenario.generation, e.StateAction.NEEDS_FIXED_SIZE)
    return scenario


def test_the_run_stops_growing():
    scenario = fixed()
    assert pending_groups(scenario) == []
    assert "keeps its size of 3" in scenario.logged()
    assert scenario.succeed().restart_count == 0


def test_the_run_waits_for_a_replacement_instead_of_shrinking():
    scenario = fixed()
    step(scenario)
    scenario.lose(scenario.rank(2), NODE_LOST)
    scenario.send(e.NodeLost, "c")
    with pytest.raises(AssertionError, match="no generation is formed"):
        form(scenario)
    add_bundles(scenario, "d")
    scenario.join()
    assert nodes_of_ranks(scenario) == "abd"


def test_an_error_before_the_first_step_does_not_undo_the_growth():
    scenario = fixed()
    scenario.fail(0)
    assert form(scenario) == "abc"


def test_the_run_keeps_the_limit_for_outages_that_its_agents_have():
    assert fixed().coordinator.spec.unreachable_seconds == grown(max_restarts=5).coordinator.spec.unreachable_seconds


def test_an_earlier_generation_does_not_fix_the_size():
    scenario = grown()
    scenario.send(e.StateUsed, scenario.generation - 1, e.StateAction.NEEDS_FIXED_SIZE)
    step(scenario)
    add_bundles(scenario, "d")
    assert form(scenario) == "abcd"


def ask_for(scenario, size):
    """Announce a size from each node, and fail as the ranks then do."""
    generation = scenario.generation
    rank = scenario.rank(0)
    for _ in range(2):
        scenario.send(e.StateUsed, generation, e.StateAction.NEEDS_FIXED_SIZE, world_size=size, reason="of its total")
    scenario.send(e.WorkerFailed, rank, generation, REFUSAL)


def test_a_grown_run_returns_to_the_needed_size_and_to_its_nodes():
    scenario = grown("cd")
    ask_for(scenario, 2)
    assert form(scenario) == "ab"
    step(scenario)
    assert len(scenario.coordinator.cluster.groups) == 1
    assert scenario.succeed().restart_count == 0


def test_a_first_generation_moves_to_the_size_of_an_earlier_run():
    scenario = Scenario((2, 8)).run("a", "b")
    ask_for(scenario, 3)
    add_bundles(scenario, "c")
    scenario.join()
    assert nodes_of_ranks(scenario) == "abc"
    assert scenario.succeed().restart_count == 0


def shrunk():
    scenario = grown(max_restarts=1)
    step(scenario)
    scenario.lose(scenario.rank(2), NODE_LOST)
    scenario.send(e.NodeLost, "c")
    assert form(scenario) == "ab"
    return scenario


def test_a_shrunk_run_waits_for_the_needed_size():
    scenario = shrunk()
    ask_for(scenario, 3)
    with pytest.raises(AssertionError, match="no generation is formed"):
        form(scenario)
    add_bundles(scenario, "d")
    scenario.join()
    assert nodes_of_ranks(scenario) == "abd"
    assert scenario.succeed().restart_count == 1


def test_the_error_of_a_wait_in_vain_says_why_the_run_needs_the_size():
    scenario = shrunk()
    ask_for(scenario, 3)
    scenario.wait(700)
    assert scenario.coordinator.phase is Phase.DONE
    assert "needs this size because of its total" in scenario.witness.finish.reason


@pytest.mark.parametrize("is_measured_first", [True, False])
@pytest.mark.parametrize(("bundles", "phase"), [(2, Phase.DONE), (3, Phase.RENDEZVOUS)])
def test_only_a_cluster_that_could_hold_the_needed_size_is_awaited_without_a_limit(is_measured_first, bundles, phase):
    scenario = shrunk()
    if not is_measured_first:
        ask_for(scenario, 3)
    scenario.send(e.ClusterMeasured, nodes=bundles, enough=True, growth=e.Growth.BY_HAND, bundles=bundles)
    if is_measured_first:
        ask_for(scenario, 3)
    scenario.wait(700)
    assert scenario.coordinator.phase is phase


def test_a_size_that_the_run_does_not_allow_ends_the_run():
    scenario = shrunk()
    ask_for(scenario, 9)
    scenario.wait(30)
    assert scenario.coordinator.phase is Phase.DONE
    assert "failed: rank 0 raised StateError" in scenario.logged()
