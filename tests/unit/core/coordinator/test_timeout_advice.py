"""A collective's timeout names `Timeouts.collective`, but only where that option helps."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.helpers.scenario import CLOSED, RAISED, Scenario

TIMED_OUT = replace(CLOSED, message="Timed out waiting 1800000ms for recv operation to complete")


@pytest.mark.parametrize(
    ("backend", "ending", "names_option"),
    [
        pytest.param("gloo", TIMED_OUT, True, id="raylaunch's group"),
        pytest.param(None, TIMED_OUT, False, id="the program's group"),
        pytest.param("gloo", CLOSED, False, id="lost peer"),
        pytest.param("gloo", replace(RAISED, message="Timed out waiting for the database"), False, id="other timeout"),
    ],
)
def test_the_option_is_named_where_it_helps(backend, ending, names_option):
    scenario = Scenario(2, backend=backend, max_restarts=0).run("a", "b")
    scenario.fail(1, ending)
    scenario.wait(10)
    assert ("Timeouts(collective=" in scenario.finish.reason) is names_option
    assert ("init_process_group" in scenario.finish.reason) is (backend is None)
