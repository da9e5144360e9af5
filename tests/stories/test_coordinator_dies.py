"""The coordinator actor is killed in every phase: training doesn't wait for it, and the run goes on."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import psutil
import pytest
from drivers import Driver
from harness import actor_pids, eventually, nothing_is_left, runs
from steps import step_until, wait_for_file, wait_for_more_steps

import raylaunch
from raylaunch.core.driver import coordinator_link
from raylaunch.core.driver.coordinator_link import CoordinatorLink


def coordinator_pid(cluster) -> int:
    """Return the pid of the coordinator actor, the only one below this cluster's first raylet."""

    def find():
        found = actor_pids(cluster.nodes[0], "CoordinatorActor")
        return found if len(found) == 1 else None

    (pid,) = eventually(find, "the coordinator's process")
    return pid


def kill_coordinator(cluster) -> None:
    pid = coordinator_pid(cluster)
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: not psutil.pid_exists(pid), "the coordinator is gone")


@pytest.fixture
def snapshots(monkeypatch):
    """Take snapshots after 5 events. Returns how many events each covers."""
    taken = []

    async def take(link, original=CoordinatorLink.shorten_history):
        await original(link)
        taken.append(link._backup[0])

    monkeypatch.setattr(coordinator_link, "MAX_HISTORY_EVENTS", 5)
    monkeypatch.setattr(CoordinatorLink, "shorten_history", take)
    return taken


def test_killed_while_forming_training_and_collecting_it_costs_no_restart(one_node, start, gate, tmp_path, snapshots):
    run = start(step_until, args=(gate("enough"), tmp_path), num_workers=2)
    run.wait_for_event("WorkerStarted")
    kill_coordinator(one_node)
    run.running()

    # The next coordinator starts from a snapshot. The ranks step while there is no coordinator that answers.
    eventually(lambda: any(snapshots), "a snapshot")
    os.kill(coordinator_pid(one_node), signal.SIGSTOP)
    wait_for_more_steps(run, tmp_path, generation=1)
    kill_coordinator(one_node)
    assert run.running().generation == 1

    os.kill(coordinator_pid(one_node), signal.SIGSTOP)  # Otherwise the run could end before the kill.
    gate("enough").touch()
    kill_coordinator(one_node)
    assert list(run.result()) == [(0, 2, 1), (1, 2, 1)]


def test_a_coordinator_that_hangs_while_it_is_restored_is_replaced(one_node, start, gate, snapshots, monkeypatch):
    frozen = []

    async def freeze_and_restore(link, *, original=CoordinatorLink._restore, **counts):
        if not frozen:
            frozen.append(coordinator_pid(one_node))
            os.kill(frozen[0], signal.SIGSTOP)
        await original(link, **counts)

    monkeypatch.setattr(CoordinatorLink, "_restore", freeze_and_restore)
    run = start(wait_for_file, args=(gate("enough"),))
    run.running()
    eventually(lambda: any(snapshots), "a snapshot")

    kill_coordinator(one_node)
    eventually(lambda: frozen, "the driver restores the next coordinator")
    eventually(lambda: not runs(frozen[0]), "the driver kills the frozen coordinator")
    gate("enough").touch()
    assert run.result().restarts == 0


def answer_and_wait(question: Path, answer: Path, enough: Path) -> None:
    wait_for_file(question)
    if raylaunch.get_context().is_current():
        answer.touch()
    wait_for_file(enough)


def test_killed_while_quiet_stopped_or_killed_with_a_rank_it_adds_no_restart(one_node, start, gate):
    run = start(answer_and_wait, args=(gate("question"), gate("answer"), gate("enough")))
    rank = run.running().members[0].process.pid

    # No event makes the driver call the coordinator, but the driver must restore it within the rank's lease.
    run.wait_for_event("Tick")  # the last one that the coordinator had requested: now nothing is due
    kill_coordinator(one_node)
    gate("question").touch()
    run.wait_until(gate("answer").exists, "the answer that the rank is current")
    assert run.running().generation == 1

    # With the default lease, the driver replaces a stopped coordinator before the rank ends itself.
    frozen = coordinator_pid(one_node)
    os.kill(frozen, signal.SIGSTOP)
    eventually(lambda: not runs(frozen), "the coordinator is killed")
    assert run.running().generation == 1

    # The coordinator dies together with the rank, and again while the next generation forms.
    os.kill(rank, signal.SIGKILL)
    kill_coordinator(one_node)
    run.wait_for_event("WorkerStarted", count=2)
    kill_coordinator(one_node)
    gate("enough").touch()
    result = run.result()
    assert result.restarts == 1
    assert "SIGKILL" in result.recoveries[0].cause


STOPS_SLOWLY = """
def stop(*_):
    say("stopping")
    wait_for("enough")
    say("saved")
    raise SystemExit

def train():
    signal.signal(signal.SIGTERM, stop)
    say("started")
    wait_for("never")

raylaunch.run(train, spares=0, run_id=run_id, log_dir=log_dir, timeouts=raylaunch.Timeouts(stop=600))
"""


def test_killed_during_a_stop_the_stop_goes_on(one_node, tmp_path):
    driver = Driver(one_node, tmp_path, STOPS_SLOWLY)
    try:
        driver.wait_for("started")
        driver.signal(signal.SIGINT)
        driver.wait_for("stopping")
        kill_coordinator(one_node)
        (driver.gates / "enough").touch()
        assert driver.exit_code() != 0
        assert "KeyboardInterrupt" in driver.said()
        assert (driver.gates / "saved").exists()
    finally:
        driver.end()
    nothing_is_left(driver.log_dir)
