"""A training that proves unable to continue at another size fixes the size of its run."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.protocol import events as e
from tests.helpers.scenario import NODE_LOST
from tests.unit.core.coordinator.growth import add_bundles, form, grown, nodes_of_ranks, pending_groups, step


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


def test_an_earlier_generation_does_not_fix_the_size():
    scenario = grown()
    scenario.send(e.StateUsed, scenario.generation - 1, e.StateAction.NEEDS_FIXED_SIZE)
    step(scenario)
    add_bundles(scenario, "d")
    assert form(scenario) == "abcd"
