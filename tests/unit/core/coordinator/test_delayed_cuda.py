"""CUDA can't start on a node yet, as while its fabric manager starts. Only a run that needs the node waits for it."""

from __future__ import annotations

from raylaunch._internal.core.coordinator.decisions.exclusion import START_EXCLUSION_SECONDS
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.scenario import Scenario

PROBLEM = "cuInit returns 802"


def with_late_node(num_workers: int | tuple[int, int]) -> Scenario:
    """Return a run whose worker 1 is ready on the node "good", while worker 2 waits for CUDA on the node "late"."""
    scenario = Scenario(num_workers)
    scenario.place(1, "good", "late")
    scenario.start(get_ready=False)
    scenario.send(e.CudaDelayed, node="late", problem=PROBLEM, seconds=150.0)
    scenario.get_ready(1)
    return scenario


def nodes(scenario: Scenario) -> set[str]:
    return {node for node, *_ in scenario.ranks()}


def test_a_run_waits_for_a_node_that_it_needs():
    scenario = with_late_node(num_workers=2)
    scenario.send(e.ClusterMeasured, 1, False, e.Growth.BY_HAND)
    scenario.wait(140)
    assert PROBLEM in scenario.logged()
    assert "too small" not in scenario.logged()

    scenario.get_ready(2)
    scenario.join()
    assert nodes(scenario) == {"good", "late"}
    assert scenario.succeed().restart_count == 0


def test_an_elastic_run_starts_elsewhere_and_adds_the_node_later():
    scenario = with_late_node(num_workers=(2, 3))
    scenario.place(scenario.all(c.RequestBundles)[-1].group, "other")
    scenario.start(*scenario.due())
    scenario.wait(scenario.spec.timeouts.last_call + 1)
    scenario.join()
    assert scenario.phase is Phase.RUNNING
    assert nodes(scenario) == {"good", "other"}

    scenario.get_ready(2)
    scenario.warm()
    scenario.wait(START_EXCLUSION_SECONDS + scenario.spec.timeouts.shutdown)
    assert nodes(scenario) == {"good", "other", "late"}


def test_a_lasting_error_is_the_first_thing_in_the_runs_error():
    scenario = with_late_node(num_workers=2)
    scenario.wait(150)
    scenario.send(e.WorkerFailed, 2, 0, Ending(EndKind.CANNOT_WORK, message=PROBLEM, _cause=Cause.UNHEALTHY_NODE))
    scenario.send(e.ClusterMeasured, 1, False, e.Growth.BY_HAND)
    scenario.wait(60)

    reason = scenario.finish.reason
    assert reason.index(PROBLEM) < reason.index("capacity")
    assert "fewer workers" not in scenario.logged()
    assert not any(log.shortage for log in scenario.all(c.Log))
