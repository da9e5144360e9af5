"""A program that can't start on nodes with unequal numbers of ranks gets the advice to set `workers_per_node`."""

from __future__ import annotations

import pytest

from tests.helpers.scenario import RAISED, SIGKILL, Scenario
from tests.unit.core.coordinator.growth import returned, step


@pytest.mark.parametrize(
    ("nodes", "ending", "has_stepped", "names_option"),
    [
        pytest.param("aab", RAISED, False, True, id="unequal"),
        pytest.param("aabb", RAISED, False, False, id="equal"),
        pytest.param("aab", RAISED, True, False, id="the layout has worked"),
        pytest.param("aab", SIGKILL, False, False, id="killed"),
    ],
)
def test_the_error_names_the_option_where_it_may_help(nodes, ending, has_stepped, names_option):
    scenario = Scenario(len(nodes), max_restarts=0).run(*nodes)
    if has_stepped:
        step(scenario)
    scenario.fail(1, ending)
    scenario.wait(10)
    assert ("workers_per_node" in scenario.finish.reason) is names_option


def test_a_failed_growth_names_the_option_where_it_may_help():
    assert "workers_per_node" in returned("cc").logged()
    assert "workers_per_node" not in returned("c").logged()
