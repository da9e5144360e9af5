"""Starts that fail or hang after the first generation: the run waits, replaces them, and prefers other nodes."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.scenario import KILLED, Scenario

FULL = Ending(EndKind.CANNOT_WORK, message="OSError: No space left on device", traceback="in register_process")
NO_MODULE = Ending(
    EndKind.CANNOT_WORK, error_type="ModuleNotFoundError", message="no module 'data'", _cause=Cause.WRONG_SETUP
)
NO_SCRIPT = Ending(EndKind.CANNOT_WORK, message="there is no script train.py", _cause=Cause.UNFIT_NODE)


def fail_starts(scenario: Scenario, nodes: str, seconds: float, ending: Ending = FULL) -> None:
    """For some time, let every start fail on these nodes, whose names are single letters. Others succeed."""
    until = scenario.now + seconds
    while scenario.now < until and scenario.phase is not Phase.DONE:
        for worker in scenario.due():
            if scenario.where[scenario.starts[worker].group, scenario.starts[worker].bundle] in nodes:
                scenario.lose(worker, ending)
            else:
                scenario.start(worker)
        scenario.wait(0.2)


def test_only_a_slow_start_is_reported():
    scenario = Scenario(2, spares=0)
    scenario.place(1, "a", "b")
    scenario.wait(14)
    assert not scenario.all(c.Log)
    scenario.wait(2)
    (told,) = scenario.all(c.Log)
    assert told.text.startswith("waiting for workers: 0/2 ready on 2 nodes")


@pytest.mark.parametrize("ending", [FULL, NO_MODULE, NO_SCRIPT, KILLED])
def test_a_node_that_cannot_start_workers_gets_time(ending: Ending):
    scenario = Scenario(2, spares=0).run("a", "b")
    scenario.fail(0)
    fail_starts(scenario, "b", 120, ending)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(60)
    scenario.start()
    assert scenario.phase is Phase.FORMING
    assert scenario.coordinator.run.restarts.total == 1


@pytest.mark.parametrize("ending", [NO_MODULE, NO_SCRIPT])
@pytest.mark.parametrize("seconds", [20, 1000])
def test_an_outage_on_all_nodes_leaves_training_and_the_next_restart_alone(ending: Ending, seconds: float):
    scenario = Scenario(2).run("a", "b")
    fail_starts(scenario, "ab", seconds, ending)
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 1)
    assert scenario.logged().count(ending.message) == 1

    scenario.fail(0)
    scenario.start()
    scenario.join()
    assert scenario.succeed().restart_count == 1
    assert "excluded" not in scenario.logged()


def test_a_restart_outlasts_an_outage_on_all_nodes():
    scenario = Scenario(2, max_restarts=1).run("a", "b")
    scenario.fail(0)
    fail_starts(scenario, "ab", 200, NO_SCRIPT)
    fail_starts(scenario, "", 60)
    scenario.join()
    assert scenario.succeed().restart_count == 1


def test_a_script_that_is_missing_at_the_first_start_ends_the_run():
    scenario = Scenario(2, max_restarts=-1)
    scenario.place(1, "a", "b")
    fail_starts(scenario, "b", 1, NO_SCRIPT)
    assert scenario.finish.root_cause.ending == NO_SCRIPT


def test_growth_waits_for_the_end_of_an_outage():
    scenario = Scenario((2, 3)).run("a", "b")
    scenario.place(2, "c")
    fail_starts(scenario, "ab", 400, NO_SCRIPT)
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 1)
    fail_starts(scenario, "", 61)
    assert len(scenario.ranks()) == 3


def test_a_spare_without_a_process_is_replaced_early_but_only_once():
    scenario = Scenario(1).run("a")
    scenario.wait_for_spares()
    (hung,) = scenario.due()
    scenario.fail(0)
    scenario.wait(31)
    (slow,) = scenario.due()
    assert slow != hung

    scenario.wait(200)
    scenario.start(slow)
    assert scenario.phase is Phase.FORMING
    assert scenario.coordinator.run.restarts.total == 1


def test_a_spare_with_a_process_has_the_whole_start_timeout():
    scenario = Scenario(1).run("a")
    scenario.wait_for_spares()
    (spare,) = scenario.due()
    scenario.start(get_ready=False)
    scenario.wait(scenario.spec.timeouts.start - 1)
    assert spare not in scenario.killed()
    scenario.wait(2)
    assert spare in scenario.killed()


def test_failed_starts_end_a_run_in_the_end():
    scenario = Scenario(2, spares=0, max_restarts=2).run("a", "b")
    scenario.fail(0)
    fail_starts(scenario, "b", 3 * scenario.spec.timeouts.start)
    assert (scenario.finish.outcome, scenario.finish.root_cause.ending) == (Outcome.FAILED, FULL)


@pytest.mark.slow
def test_failed_starts_may_go_on_for_months():
    scenario = Scenario(1, spares=0, max_restarts=-1).run("a")
    scenario.fail(0)
    for _ in range(1100):
        scenario.lose(max(scenario.starts), KILLED)
        scenario.wait(60)
    assert scenario.phase is Phase.RENDEZVOUS


def test_another_node_replaces_one_that_starts_nothing():
    scenario = Scenario(2, spares=0).run("a", "b")
    scenario.fail(0)
    fail_starts(scenario, "b", 1.2)
    (replacement,) = scenario.new(c.RequestBundles)
    assert (replacement.bundles, replacement.avoid_nodes) == (1, ("b",))
    scenario.place(replacement.group, "c")
    scenario.start(max(scenario.starts))
    assert {node for node, *_ in scenario.ranks()} == {"a", "c"}


def test_a_new_node_that_starts_nothing_is_released():
    scenario = Scenario((2, 3)).run("a", "b").warm()
    (growth,) = [request.group for request in scenario.all(c.RequestBundles) if not request.minimum]
    scenario.place(growth, "z")
    fail_starts(scenario, "z", 60)
    assert c.ReleaseBundles(groups=(growth,)) in scenario.new(c.ReleaseBundles)
    assert scenario.new(c.RequestBundles)[-1].avoid_nodes == ("z",)
    scenario.wait(120)
    assert scenario.new(c.RequestBundles)[-1].avoid_nodes == ()


def test_a_node_where_starts_hang_is_excluded():
    scenario = Scenario(2, spares=0, timeouts={"start": 20}).run("a", "b")
    scenario.fail(0)
    on_a, on_b = sorted(scenario.due())
    scenario.start(on_a)
    scenario.start(on_b, get_ready=False)
    scenario.wait(20.1)
    (replacement,) = scenario.new(c.RequestBundles)
    assert replacement.avoid_nodes == ("b",)
    scenario.place(replacement.group, "c")
    scenario.start(max(scenario.starts))
    scenario.wait(3)  # until the causes are settled
    assert {node for node, *_ in scenario.ranks()} == {"a", "c"}


def test_a_hanging_spare_is_replaced_in_time():
    scenario = Scenario(2)
    scenario.run("a", "b").wait_for_spares()
    hanging, other = scenario.due()
    scenario.start(hanging, get_ready=False)
    scenario.start(other)
    scenario.mark()
    scenario.wait(scenario.spec.timeouts.start + 1)
    assert scenario.killed() == {hanging}
    (start,) = scenario.new(c.StartWorker)
    assert start.bundle == scenario.starts[hanging].bundle
    assert scenario.coordinator.run.restarts.total == 0


def test_a_spare_in_a_lost_bundle_may_wait():
    """Ray starts it as soon as it has placed the bundle again."""
    scenario = Scenario((1, 2)).run("a")
    (growth,) = [request.group for request in scenario.all(c.RequestBundles) if not request.minimum]
    scenario.place(growth, "b")
    scenario.start()
    scenario.wait(20)
    scenario.start()
    scenario.join()
    scenario.warm()
    scenario.send(e.NodeLost, "a")
    scenario.join()
    scenario.warm()
    scenario.wait(2 * scenario.spec.timeouts.start)
    assert not scenario.new(c.StartWorker)


def test_a_node_whose_start_times_out_is_replaced_at_once():
    scenario = Scenario(2, spares=0)
    scenario.place(1, "a", "b")
    scenario.send(e.ClusterMeasured, nodes=3, enough=True, growth=e.Growth.BY_HAND)
    healthy, hanging = scenario.due()
    scenario.start(healthy)
    scenario.start(hanging, get_ready=False)
    scenario.wait(scenario.spec.timeouts.start + 1)
    (timeout,) = [decision for decision in scenario.decisions if "timeouts.start" in decision.reason]
    assert any(isinstance(command, c.RequestBundles) for command in timeout.commands)


def test_a_late_placement_on_a_dead_node_starts_no_worker():
    scenario = Scenario((1, 2))
    scenario.place(1, "a")
    scenario.send(e.NodeLost, "b")
    scenario.mark()
    scenario.place(2, "b")
    assert not scenario.new(c.StartWorker)


def test_resources_are_renewed_while_the_only_worker_is_being_replaced():
    scenario = Scenario(1)
    scenario.place(1, "a")
    scenario.lose(*scenario.due(), FULL)
    scenario.send(e.NodeDraining, "a", "spot", 600.0)
    assert scenario.all(c.ReleaseBundles)


def test_a_run_does_not_leave_a_suspect_node_in_order_to_grow():
    scenario = Scenario((2, 3)).run("a", "b").warm()
    scenario.lose(scenario.spare_of(1), Ending(EndKind.NODE_LOST))
    scenario.place(2, "c")
    scenario.start(scenario.due()[-1])
    scenario.wait(scenario.spec.timeouts.min_generation_age + 1)
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 1)
