"""The coordinator actor is killed in every phase: training doesn't wait for it, and the run goes on.

test_drivers.py kills the coordinator during a stop.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

import raylaunch
from raylaunch._internal.core.driver import coordinator_link
from raylaunch._internal.core.driver.coordinator_link import CoordinatorLink
from tests.helpers.harness import coordinator_pid, eventually, kill_coordinator, runs
from tests.integration.programs.steps import step_until, wait_for_file, wait_for_more_steps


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


def answer_and_step(folder: Path) -> tuple[int, int, int]:
    """When the file `question` exists, say whether this rank is current. Then step until the file `enough` exists."""
    wait_for_file(folder / "question")
    if raylaunch.get_context().is_current():
        (folder / "answer").touch()
    return step_until(folder / "enough", folder)


def kill_coordinator_and_freeze_its_successor(cluster) -> int:
    """Kill the coordinator, and stop its successor just before the driver restores it. Return the successor's pid."""
    frozen = []

    async def freeze_and_restore(link, *, original=CoordinatorLink._restore, **counts):
        if not frozen:
            pid = coordinator_pid(cluster)
            os.kill(pid, signal.SIGSTOP)
            frozen.append(pid)
        await original(link, **counts)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CoordinatorLink, "_restore", freeze_and_restore)
        kill_coordinator(cluster)
        eventually(lambda: frozen, "the driver restores the next coordinator")
    return frozen[0]


def test_the_coordinators_death_costs_no_restart_in_any_phase(one_node, start, tmp_path, snapshots):
    run = start(answer_and_step, args=(tmp_path,))

    # The first generation is forming.
    run.wait_for_event("WorkerStarted")
    kill_coordinator(one_node)
    rank = run.running().members[0].process

    # No event makes the driver call the coordinator, but the driver must restore it within the rank's lease.
    run.wait_for_event("Tick")  # the last one that the coordinator had requested: now nothing is due
    kill_coordinator(one_node)
    (tmp_path / "question").touch()
    run.wait_until((tmp_path / "answer").exists, "the answer that the rank is current")

    # The next coordinator hangs while it is restored from a snapshot. The driver replaces it within the default lease.
    eventually(lambda: any(snapshots), "a snapshot")
    frozen = kill_coordinator_and_freeze_its_successor(one_node)
    wait_for_more_steps(run, tmp_path, generation=1)
    eventually(lambda: not runs(frozen), "the driver kills the frozen coordinator")
    assert run.running().generation == 1

    # The coordinator dies together with the rank.
    os.kill(rank.pid, signal.SIGKILL)
    kill_coordinator(one_node)
    run.running(generation=2)

    # The rank returns its value.
    os.kill(coordinator_pid(one_node), signal.SIGSTOP)  # Otherwise the run could end before the kill.
    (tmp_path / "enough").touch()
    kill_coordinator(one_node)
    result = run.result()
    assert list(result) == [(0, 1, 2)]
    (recovery,) = result.recoveries
    assert "SIGKILL" in recovery.cause
