"""What a run has cost: recoveries, repeated steps, goodput."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.run import Saved
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.plugins.status.coordinator import Activity, status_of
from tests.helpers.scenario import Scenario


def restart(scenario: Scenario, seconds: float = 2.0) -> None:
    scenario.fail(0)
    scenario.wait(seconds)
    scenario.start()
    scenario.join()


def train(scenario: Scenario, loaded: int, last: int, source: e.StepSource = e.StepSource.OPTIMIZER) -> None:
    """Set up for 20 s, and then make a step each second."""
    scenario.wait(20)
    scenario.send(e.FirstStep, scenario.generation)
    scenario.wait(last - loaded - 1)
    scenario.send(e.StepReached, last, scenario.generation, 0, loaded + 1, last - loaded - 1.0, loaded, source)


def test_the_start_of_ray_counts_in_the_time_and_the_goodput():
    scenario = Scenario(1, spares=0, ray_start_seconds=30.0).run("a")
    train(scenario, 0, 100)
    costs = scenario.succeed().costs
    assert costs.elapsed_seconds == pytest.approx(30 + scenario.now)
    assert costs.goodput == pytest.approx(100 / (30 + scenario.now), rel=0.02)
    assert costs.describe() == ""  # Goodput is shown only after a recovery.


def test_a_recovery_lasts_until_the_first_step():
    scenario = Scenario(1, spares=0).run("a")
    train(scenario, 0, 100)
    restart(scenario)
    scenario.wait(15)
    scenario.send(e.Tick)
    status = status_of(scenario.coordinator, 0)
    assert (status.state, status.costs.recovery_seconds) == (Activity.SETTING_UP, pytest.approx(17))
    assert "waiting for the first step" in scenario.logged()
    train(scenario, 80, 200)
    scenario.send(e.FirstStep, scenario.generation)  # from another node
    status = status_of(scenario.coordinator, 0)
    assert (status.state, status.step) == (Activity.TRAINING, 200)
    assert "37 s after the failure" in scenario.logged()
    finish = scenario.succeed()
    (one,), costs = finish.recoveries, finish.costs
    assert (one.total_seconds, one.reforming_seconds, one.setup_seconds, one.repeated_steps) == pytest.approx(
        (37, 2, 35, 20)
    )
    assert (costs.recovery_seconds, costs.reforming_seconds, costs.setup_seconds) == pytest.approx((37, 2, 35))
    assert costs == status.costs
    assert (costs.repeated_steps, costs.goodput) == (20, pytest.approx(199 / scenario.now))
    assert "lost" not in scenario.logged()


def test_a_generation_that_fails_before_its_first_step_is_lost_time():
    scenario = Scenario(1, spares=0).run("a")
    train(scenario, 0, 100)
    restart(scenario)
    scenario.wait(7)
    restart(scenario)
    train(scenario, 100, 200)
    finish = scenario.succeed()
    assert [(round(one.total_seconds), one.setup_seconds is None) for one in finish.recoveries] == [
        (9, True),
        (22, False),
    ]
    assert finish.costs.recovery_seconds == pytest.approx(31)


def test_a_first_step_may_be_reported_after_the_next_failure():
    scenario = Scenario(1, spares=0).run("a")
    restart(scenario)
    scenario.wait(7)
    restart(scenario)
    scenario.send(e.FirstStep, 2, 3.0)
    assert scenario.succeed().recoveries[0].setup_seconds == pytest.approx(6)


def test_a_recovery_includes_the_time_to_notice_the_failure():
    scenario = Scenario(1, spares=0).run("a")
    silent = scenario.spec.timeouts.unresponsive
    scenario.send(e.HeartbeatMissed, scenario.rank(0), silent, after=1000)
    scenario.start()
    scenario.join()
    assert scenario.succeed().recoveries[0].total_seconds == pytest.approx(silent)


@pytest.mark.parametrize("earlier_steps", [False, True])
def test_work_without_steps_is_not_taken_for_a_set_up(earlier_steps: bool):
    scenario = Scenario(1, spares=0).run("a")
    if earlier_steps:  # then only the final evaluation is left
        train(scenario, 0, 100)
    restart(scenario)
    scenario.wait(3600)
    finish = scenario.succeed()
    assert (finish.recoveries[0].setup_seconds, finish.costs.setup_seconds) == (None, None)
    assert finish.costs.recovery_seconds == pytest.approx(2)
    assert "at least 2 s" in finish.reason


def test_without_the_loaded_step_the_goodput_is_unknown_after_a_restart():
    scenario = Scenario(1, spares=0).run("a")
    train(scenario, 0, 100, e.StepSource.COUNT)
    assert status_of(scenario.coordinator, 0).costs.goodput == pytest.approx(99 / 119)
    restart(scenario)
    train(scenario, 0, 50, e.StepSource.COUNT)
    assert status_of(scenario.coordinator, 0).step_is_relative
    finish = scenario.succeed()
    assert (finish.costs.goodput, finish.costs.repeated_steps, finish.recoveries[0].repeated_steps) == (None,) * 3
    assert finish.recoveries[0].total_seconds == pytest.approx(22)
    assert "lost" not in scenario.logged()


def test_beginning_at_step_0_again_is_one_warning_and_does_not_end_the_run():
    """The program may have loaded its weights, and only created a new optimizer."""
    scenario = Scenario(1, spares=0, max_restarts=3).run("a")
    for last in (123, 100, 100):
        train(scenario, 0, last)
        restart(scenario)
    assert scenario.logged().count("{latest:") == 1
    assert "123 steps were lost" in scenario.logged()
    assert scenario.succeed().outcome is c.Outcome.SUCCEEDED


def test_a_node_that_is_behind_changes_no_costs():
    scenario = Scenario(1).run("a")
    train(scenario, 0, 100, e.StepSource.PROGRAM)
    costs = status_of(scenario.coordinator, 0).costs
    scenario.send(e.StepReached, 50, 1, 0, 1, 49.0, 0)
    scenario.send(e.StepReached, 400, 1, 0, 1, 49.0, 0, e.StepSource.OPTIMIZER)  # its ranks report nothing
    assert status_of(scenario.coordinator, 0).costs == costs


def test_repeated_steps_lower_the_goodput():
    scenario = Scenario(1, spares=0).run("a")
    for first, last in ((0, 100), (80, 90), (80, 200)):  # the checkpoint is at step 80, and a step takes a second
        scenario.wait(last - first)
        scenario.send(e.StepReached, last, scenario.generation, 200, first, float(last - first))
        if last < 200:
            scenario.fail(0)
            scenario.wait(2)
            scenario.start()
            scenario.join()
    costs = scenario.succeed().costs
    assert costs.elapsed_seconds == scenario.now
    assert (costs.recovery_count, costs.recovery_seconds) == (2, pytest.approx(4))
    assert costs.repeated_steps == 10 + 20
    assert costs.goodput == pytest.approx(200 / scenario.now)


def test_the_status_has_the_final_checkpoint_although_the_snapshot_is_gone():
    scenario = Scenario(1, spares=0).run("a")
    for saved in (e.SaveProgress(snapshot=8), e.SaveProgress(checkpoint=8)):
        scenario.send(e.StepReached, 8, scenario.generation, saved=saved)
    assert status_of(scenario.coordinator, 0).saved.checkpoint_step == 8


def test_the_status_has_what_a_state_has_saved():
    scenario = Scenario(1, spares=0).run("a")

    def reports(step: int, loaded: int, *saved: float) -> Saved | None:
        scenario.send(e.StepReached, step, scenario.generation, loaded=loaded, saved=e.SaveProgress(*saved))
        return status_of(scenario.coordinator, 0).saved

    assert status_of(scenario.coordinator, 0).saved is None
    assert reports(0, 0) == Saved(None, None, 0, 0, None)
    assert reports(1, 0, 0, -1, 1.0, 2.0) == Saved(0, None, 1, 1, 0.5)
    restart(scenario)
    assert reports(100, 0, 98, 60, 1.0, 98.0) == Saved(98, 60, 2, 40, 0.02), "the overhead is that of the whole run"
    assert "lost" not in scenario.logged()
    assert reports(100, 0, 100, 100, 1.0, 98.0) == Saved(100, 100, 0, 0, 0.02), "saved after the last step"
    assert reports(100, 0, 100, 60, 1.0, 98.0).checkpoint_step == 100, "another node's report is late"
    restart(scenario)
    assert reports(30, 0, -1, 20).steps_at_risk == 10, "without memory"
    assert "give it a path" in scenario.logged()
    restart(scenario)
    reports(30, 0)
    reports(40, 0)
    assert scenario.logged().count("give it a path") == 2, "each loss is reported, once"


def test_without_steps_there_is_no_goodput():
    assert Scenario(1).run("a").succeed().costs.goodput is None


@pytest.mark.parametrize("end", ["success", "failure", "stop"])
def test_every_run_ends_with_its_costs(end):
    scenario = Scenario(1, max_restarts=1).run("a")
    scenario.fail(0)
    scenario.start()
    scenario.join()
    if end == "success":
        scenario.succeed()
    elif end == "failure":
        scenario.fail(0)
        scenario.wait(60)
    else:
        scenario.send(e.StopRequested, "Ctrl-C")
        scenario.wait(60)
    assert "1 recovery cost" in scenario.all(c.Log)[-1].text
    if end != "success":  # `raylaunch status` still says why
        assert {"failure": "no such column", "stop": "Ctrl-C"}[end] in status_of(scenario.coordinator, 0).messages[
            -1
        ].text


def cut(scenario: Scenario, nodes: str, *, seconds: int) -> None:
    for second in range(1, seconds + 1):
        scenario.wait(1)
        for node in nodes:
            scenario.send(e.NodeUnreachable, node, float(second))


def test_outages_are_lost_time():
    scenario = Scenario(3, spares=0).run("a", "b", "c")
    train(scenario, 0, 101)
    for nodes in ("b", "bc"):
        cut(scenario, nodes, seconds=40)
        scenario.wait(10)
    scenario.send(e.StepReached, 121, 1, first=1, seconds=200.0, loaded=0, source=e.StepSource.OPTIMIZER)
    costs = scenario.succeed().costs
    assert costs.outage_seconds == pytest.approx(80)
    assert costs.goodput == pytest.approx(120 / scenario.now)
    assert "outages" in costs.describe()


def test_an_outage_that_causes_a_restart_counts_only_as_a_recovery():
    scenario = Scenario(2, spares=0).run("a", "b")
    train(scenario, 0, 101)
    cut(scenario, "b", seconds=60)
    scenario.wait(4)
    scenario.start()
    scenario.join()
    train(scenario, 101, 202)
    costs = scenario.succeed().costs
    assert (costs.outage_seconds, costs.reforming_seconds) == pytest.approx((0, 64), abs=0.01)
    assert costs.goodput == pytest.approx(200 / scenario.now)
