"""The coordinator actor is killed in every phase: training doesn't miss a step, and the run goes on."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import psutil
import pytest
import ray
from harness import actor_pids, eventually, nothing_is_left, runs
from steps import step_until

import raylaunch
from raylaunch.coordinator.actor import NAMESPACE, actor_name
from raylaunch.driver import coordinator_link
from raylaunch.driver.coordinator_link import CoordinatorLink

#: In a trial, three ranks had at most 14 ms between two steps. A coordinator takes 1.7 s to come back: a rank that
#: waited for it would exceed this limit.
LONGEST_GAP = 1.0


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


def seconds_to_restore(run) -> float:
    """Return how long a restarted coordinator's first answer takes, without the start of its process."""
    coordinator = ray.get_actor(actor_name(run.id), NAMESPACE)

    def starts() -> bool:
        try:
            ray.get(coordinator.heartbeat.remote([]))  # needs no state
        except ray.exceptions.RayActorError:
            return False
        return True

    eventually(starts, "the coordinator's process is back")
    began = time.monotonic()
    ray.get(coordinator.status.remote())
    return time.monotonic() - began


@pytest.fixture
def snapshots(monkeypatch):
    """Take snapshots after 5 events. Returns how many events each covers."""
    taken = []

    async def take(link, original=CoordinatorLink.shorten_history):
        await original(link)
        taken.append(link._snapshot[0])

    monkeypatch.setattr(coordinator_link, "SNAPSHOT_EVENTS", 5)
    monkeypatch.setattr(CoordinatorLink, "shorten_history", take)
    return taken


def longest_gap(steps: Path) -> float:
    times = [float(line.split()[3]) for line in steps.read_text().splitlines()]
    return max(later - earlier for earlier, later in pairwise(times))


@pytest.mark.parametrize("kills", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_killed_while_training_no_step_is_missed(one_node, start, gate, snapshots, kills):
    gate("steps").mkdir()
    run = start(step_until, args=(gate("enough"), gate("steps")), num_workers=2)
    run.running()
    eventually(lambda: any(snapshots), "a snapshot")
    for _ in range(kills):
        kill_coordinator(one_node)
    assert seconds_to_restore(run) < 2
    status = run.running()  # it has kept its state
    assert status.generation == 1
    one_node.kill_worker(run.id, 1)  # and it decides again
    run.running(generation=2)
    gate("enough").touch()
    result = run.result()
    assert result.generation == 2
    assert "rank 1" in result.recoveries[0].cause
    for rank in (0, 1):
        assert longest_gap(gate("steps") / f"1-{rank}") < LONGEST_GAP


@pytest.mark.slow
def test_killed_while_forming_the_run_goes_on(one_node, start, gate):
    run = start(step_until, args=(gate("enough"),), num_workers=2)
    run.wait_for_event("WorkerStarted")
    kill_coordinator(one_node)
    run.running()
    gate("enough").touch()
    assert run.result().generation == 1


@pytest.mark.slow
def test_killed_together_with_a_rank(one_node, start, gate):
    run = start(step_until, args=(gate("enough"),), num_workers=2)
    victim = run.running().members[1].process.pid
    os.kill(victim, signal.SIGKILL)
    kill_coordinator(one_node)
    run.running(generation=2)
    gate("enough").touch()
    result = run.result()
    assert result.restarts == 1
    assert "killed by SIGKILL" in result.recoveries[0].cause


@pytest.mark.slow
def test_killed_while_re_forming(one_node, start, gate):
    run = start(step_until, args=(gate("enough"),), num_workers=2)
    run.running()
    one_node.kill_worker(run.id, 0)
    run.wait_for_event("WorkerStarted", count=3)
    kill_coordinator(one_node)
    run.running(generation=2)
    gate("enough").touch()
    assert run.result().restarts == 1


@pytest.mark.slow
def test_killed_while_results_are_collected(one_node, start, gate):
    run = start(step_until, args=(gate("enough"),), num_workers=2)
    run.running()
    pid = coordinator_pid(one_node)
    gate("enough").touch()
    os.kill(pid, signal.SIGKILL)
    assert [rank for rank, _, _ in run.result()] == [0, 1]


def asks_whether_it_is_current(enough: Path, answers: Path) -> None:
    context = raylaunch.get_context()
    while not enough.exists():
        asked = time.monotonic()
        current = context.is_current()
        with answers.open("a") as file:
            file.write(f"{current} {asked} {time.monotonic()}\n")
        time.sleep(0.02)


@pytest.mark.slow
def test_killed_while_quiet_it_answers_again(one_node, start, gate):
    run = start(asks_whether_it_is_current, args=(gate("enough"), gate("answers")), num_workers=1)
    run.running()
    run.wait_for_event("Tick")  # the last one that the coordinator had requested: now nothing is due
    killed = time.monotonic()
    kill_coordinator(one_node)

    def answers() -> list[tuple[str, float, float]]:
        lines = gate("answers").read_text().splitlines()
        return [(line.split()[0], *map(float, line.split()[1:])) for line in lines if len(line.split()) == 3]

    eventually(lambda: [a for a in answers() if a[1] > killed + 1], "it answers again")
    gate("enough").touch()
    run.result()
    assert {current for current, _, _ in answers()} == {"True"}
    assert max(answered - asked for _, asked, answered in answers()) < 15  # its lease is 30


@pytest.mark.slow
def test_stopped_for_good_it_is_replaced(one_node, start, gate):
    run = start(step_until, args=(gate("enough"),), num_workers=2)
    run.running()
    pid = coordinator_pid(one_node)
    os.kill(pid, signal.SIGSTOP)
    os.kill(run.events("WorkerStarted")[0]["pid"], signal.SIGKILL)
    eventually(lambda: not runs(pid), "it is killed")
    run.running(generation=2)
    gate("enough").touch()
    assert run.result().restarts == 1


@pytest.mark.slow
def test_killed_during_a_stop_the_stop_goes_on(one_node, tmp_path):
    folder = tmp_path / "runs"
    script = (
        "import sys, time, ray, raylaunch\n"
        f"ray.init(address={one_node.address!r}, log_to_driver=False)\n"
        "def waits(started):\n"
        "    import pathlib, signal, time\n"
        "    def slowly(*_):\n"
        "        pathlib.Path(started + '.stopping').touch(); time.sleep(3); raise SystemExit\n"
        "    signal.signal(signal.SIGTERM, slowly)\n"
        "    pathlib.Path(started).touch()\n"
        "    time.sleep(100)\n"
        f"raylaunch.run(waits, args=({str(tmp_path / 'started')!r},), log_dir={str(folder)!r}, spares=0)\n"
    )
    with subprocess.Popen([sys.executable, "-c", script]) as driver:
        eventually((tmp_path / "started").exists, "the run trains")
        driver.send_signal(signal.SIGINT)
        eventually((tmp_path / "started.stopping").exists, "the rank stops")
        kill_coordinator(one_node)
        assert driver.wait(60) != 0
    nothing_is_left(folder)
