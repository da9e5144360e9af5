"""How long a stop or a planned change waits: ten minutes while the ranks can save, and the grace period otherwise."""

from __future__ import annotations

from typing import Any

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.plugins.hangs.events import RankActive, RankIdle
from tests.helpers.scenario import SIGKILL, Scenario


def training(**options: Any) -> Scenario:
    scenario = Scenario(2, **options)
    scenario.asks = True
    return scenario.run("a", "b").warm()


def check_saves(scenario: Scenario, *, can_save: bool) -> None:
    for rank in range(2):
        scenario.send(e.SaveChecked, scenario.rank(rank), can_save)


def stop(scenario: Scenario) -> Scenario:
    scenario.send(e.StopRequested, "Ctrl-C")
    check_saves(scenario, can_save=True)
    return scenario


def become_idle(scenario: Scenario, **fields: Any) -> None:
    for rank in range(2):
        scenario.send(RankIdle, scenario.rank(rank), 1, 60.0, "load (data.py:12)", timeout=1800.0, **fields)


def assert_ends_after(scenario: Scenario, seconds: float) -> None:
    scenario.wait(seconds - 1)
    assert scenario.phase is Phase.STOPPING
    scenario.wait(2)
    assert scenario.finish.outcome is c.Outcome.STOPPED


@pytest.mark.parametrize(
    ("timeouts", "name", "seconds"),
    [
        ({}, "save", 600),
        ({"shutdown": 10}, "save", 600),
        ({"shutdown": 30}, "save", 600),
        ({"save": 20}, "save", 20),
        ({"save": 900}, "save", 900),
        ({"shutdown": 900}, "shutdown", 900),
    ],
)
def test_ranks_that_can_save_get_ten_minutes_or_the_users_timeout(timeouts, name, seconds):
    scenario = stop(training(timeouts=timeouts))
    assert "raylaunch stop --now" in scenario.logged()
    assert [notice.seconds for notice in scenario.all(c.Notify)] == [seconds]
    assert_ends_after(scenario, seconds)
    assert f"timeouts.{name}={seconds} s (in `raylaunch run`: --{name}-timeout)" in scenario.logged()


def test_no_time_to_shut_down_still_leaves_time_to_save():
    scenario = training(timeouts={"shutdown": 0})
    scenario.send(e.StepReached, 10, 1, answers_notices=True)
    scenario.send(e.StopRequested, "Ctrl-C")
    scenario.wait(1)
    check_saves(scenario, can_save=True)
    assert_ends_after(scenario, 599)


@pytest.mark.parametrize(
    ("sources", "kills"),
    [
        ("ctrl_c ctrl_c", True),
        ("command ctrl_c", True),
        ("signal signal", True),
        ("pause signal signal", True),
        ("command_now", True),
        ("signal command_now", True),
        ("ctrl_c command command", False),
        ("command signal", False),
        ("pause signal", False),
        ("command exception", False),
    ],
)
def test_only_a_request_that_insists_interrupts_a_save(sources, kills):
    scenario = training()
    for source in sources.split():
        assert scenario.phase is not Phase.DONE
        scenario.send(e.StopRequested, source, source=e.StopSource(source))
    assert scenario.phase is (Phase.DONE if kills else Phase.STOPPING)
    assert [finish.kills_at_once for finish in scenario.all(c.Finish)] == [True] * kills


def test_a_ray_job_promises_no_more_than_rays_limit():
    scenario = stop(training(job_stop_seconds=3))
    assert [notice.seconds for notice in scenario.all(c.Notify)] == [3]
    assert "600" not in scenario.logged()


@pytest.mark.parametrize("asks", [True, False])
def test_ranks_that_cannot_save_get_the_grace_period(asks):
    scenario = training(timeouts={"save": 900})
    scenario.asks = asks
    scenario.send(e.StopRequested, "Ctrl-C")
    assert_ends_after(scenario, 10)
    assert "timeouts.shutdown=10 " in scenario.logged()


@pytest.mark.parametrize(
    ("happen", "seconds"),
    [
        pytest.param(lambda run: check_saves(run, can_save=False), 10, id="the ranks save and linger"),
        pytest.param(lambda run: run.lose(run.rank(1), SIGKILL), 10, id="a rank dies"),
        pytest.param(lambda run: run.send(e.NodeLost, "b"), 10, id="a node dies"),
        pytest.param(lambda run: run.send(e.NoticeIgnored, 1), 10, id="another rank ignores notices"),
        pytest.param(lambda run: become_idle(run, stopped=True, is_saving=True), 10, id="a certain hang"),
        pytest.param(become_idle, 10, id="a hang before any save"),
        pytest.param(lambda run: become_idle(run, is_saving=True), 500, id="the ranks may be waiting for storage"),
        pytest.param(lambda run: run.send(e.WorkerReturned, run.rank(1), 1, True), 500, id="rank 0 saves alone"),
    ],
)
def test_the_wait_lasts_only_while_a_save_can_come(happen, seconds):
    scenario = stop(training())
    scenario.wait(100)
    happen(scenario)
    assert_ends_after(scenario, seconds)


def test_the_users_hang_timeout_ends_the_wait():
    scenario = stop(training(timeouts={"hang": 60}))
    scenario.wait(60)
    become_idle(scenario, is_saving=True)
    assert_ends_after(scenario, 10)


@pytest.mark.parametrize(("wakes_up", "seconds"), [(False, 10), (True, 600)])
def test_a_reported_hang_is_stopped_quickly(wakes_up, seconds):
    scenario = training()
    become_idle(scenario)
    stop(scenario)
    if wakes_up:
        scenario.send(RankActive, scenario.rank(0), 1)
    assert_ends_after(scenario, seconds)


def test_a_stop_waits_for_a_write_that_already_looks_like_a_hang():
    scenario = training()
    become_idle(scenario, is_saving=True)
    assert_ends_after(stop(scenario), 600)


@pytest.mark.parametrize("has_formed", [True, False])
@pytest.mark.parametrize(("path", "checkpoint", "seconds"), [("/saved", 20, 600), ("/saved", 50, 10), ("", -1, 10)])
def test_the_setup_after_a_restart_is_awaited_if_a_snapshot_can_be_written(has_formed, path, checkpoint, seconds):
    scenario = Scenario(2).run("a", "a").warm()
    scenario.send(e.StateUsed, 1, e.StateAction.BEGAN, path)
    scenario.send(e.StepReached, 50, 1, loaded=0, saved=e.SaveProgress(snapshot=50, checkpoint=checkpoint))
    scenario.fail(0)
    if has_formed:
        scenario.join()
    scenario.send(e.StopRequested, "Ctrl-C")
    assert_ends_after(scenario, seconds)


def begin_change(change: str) -> Scenario:
    """Return a run whose ranks were asked to exit, and whose rank 0 saves alone after rank 1 has returned."""
    scenario = Scenario((1, 3))
    scenario.asks = True
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.wait(3)
    scenario.join()
    scenario.warm()
    scenario.send(e.StepReached, 10, 1, answers_notices=True)
    if change == "drain":
        scenario.send(e.NodeDraining, "b", "spot", 300.0)
    elif change == "growth":
        scenario.place(scenario.all(c.RequestBundles)[-1].group, "c")
        scenario.start()
    else:
        scenario.send(e.OthersWaiting, True, (e.WaitingRequest(name="their job", needed_groups=(2,)),))
    scenario.wait(70)
    assert scenario.all(c.Notify)[-1].leaves
    check_saves(scenario, can_save=True)
    scenario.send(e.WorkerReturned, scenario.rank(1), 1, True)
    return scenario


def assert_is_killed_after(scenario: Scenario, seconds: float) -> None:
    saving_worker = scenario.rank(0)
    scenario.wait(seconds - 1)
    assert saving_worker not in scenario.killed()
    scenario.wait(2)
    assert saving_worker in scenario.killed()
    assert scenario.coordinator.run.restarts.total == 0


@pytest.mark.parametrize("change", ["drain", "growth", "giving back"])
def test_a_planned_change_gives_a_save_the_same_time_as_a_stop(change):
    assert_is_killed_after(begin_change(change), 600)


@pytest.mark.parametrize(
    ("happen", "seconds"),
    [
        pytest.param(lambda run: check_saves(run, can_save=False), 10, id="the rank saves and lingers"),
        pytest.param(lambda run: run.send(RankIdle, run.rank(0), 1, 60.0, "", stopped=True), 10, id="a certain hang"),
        pytest.param(lambda run: run.send(e.NodeLost, "b"), 500, id="the drained node terminates"),
    ],
)
def test_a_planned_change_waits_only_while_a_save_can_come(happen, seconds):
    scenario = begin_change("drain")
    scenario.wait(100)
    happen(scenario)
    assert_is_killed_after(scenario, seconds)


@pytest.mark.parametrize("source", [e.StopSource.SIGNAL, e.StopSource.CTRL_C, e.StopSource.COMMAND])
def test_the_ranks_learn_whether_a_signal_terminates_the_run(source):
    scenario = training()
    scenario.send(e.StopRequested, "a stop", source=source)
    assert {notice.is_terminating for notice in scenario.all(c.Notify)} == {source is e.StopSource.SIGNAL}
