"""The runs of a launcher follow one another, and no failure is carried over. All tests share one launcher."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import signal
import sys
from concurrent.futures import CancelledError
from pathlib import Path

import pytest
from harness import LONGEST, actor_pids, eventually, journal_lines, nothing_is_left, runs
from steps import any_rank, step_until

import raylaunch
from raylaunch import ConfigError


@pytest.fixture(scope="module")
def launcher(one_node, tmp_path_factory):
    """A launcher of two forked ranks."""
    logs = tmp_path_factory.mktemp("runs")
    with raylaunch.Launcher(num_workers=2, log_dir=logs, isolation="process", no_progress=1) as launcher:
        yield launcher
    nothing_is_left(logs)


def wait_for_phase(cluster, launcher, phase: str, *, spares: int = 0) -> None:
    """Wait until the launcher is in a phase, with this many ready spares."""

    def is_there() -> bool:
        with contextlib.suppress(ValueError, TimeoutError):  # the coordinator doesn't answer yet
            status = cluster.status(launcher.name)
            return status.phase == phase and status.ready_spares >= spares
        return False

    eventually(is_there, f"launcher {launcher.name} is {phase} with {spares} ready spares")


class Diverged(Exception):
    pass


def diverge() -> None:
    any_rank(False)
    if raylaunch.get_context().rank == 1:
        raise Diverged("loss is nan")
    any_rank(False)


def die_once() -> int:
    """Kill rank 1 in the run's first generation."""
    context = raylaunch.get_context()
    any_rank(False)
    if context.rank == 1 and context.restart_count == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    any_rank(False)
    return context.restart_count


def test_each_run_has_its_own_budget(launcher):
    with pytest.raises(Diverged, match="loss is nan") as raised:
        launcher.run(diverge, max_restarts=0)
    assert raised.value.run_id.startswith(f"{launcher.name}-")
    result = launcher.run(die_once, max_restarts=1)
    assert list(result) == [1, 1]
    assert result.restarts == 1
    (recovery,) = result.recoveries
    assert re.search("rank 1.*killed by SIGKILL", recovery.cause)


def test_a_run_without_progress_ends_although_its_budget_is_unlimited(launcher):
    def diverge_at_step_7():
        raylaunch.get_context().progress(7)
        diverge()

    with pytest.raises(raylaunch.NoProgressError) as raised:
        launcher.run(diverge_at_step_7, max_restarts=-1)
    assert isinstance(raised.value, Diverged)


def surroundings() -> tuple[list[str], str, int]:
    return sys.argv, os.getcwd(), logging.getLogger("training").level


def test_each_run_has_the_drivers_settings_at_its_submission(launcher, tmp_path, monkeypatch):
    """The first run returns from its second generation."""

    def after_a_restart():
        die_once()
        return surroundings()

    futures = {}
    for function, level in ((after_a_restart, logging.INFO), (surroundings, logging.ERROR)):
        folder = tmp_path / str(level)
        folder.mkdir()
        monkeypatch.chdir(folder)
        monkeypatch.setattr(sys, "argv", ["train.py", f"--level={level}"])
        monkeypatch.setattr(logging.getLogger("training"), "level", level)
        futures[level] = launcher.submit(function)
    for level, future in futures.items():
        expected = (["train.py", f"--level={level}"], str(tmp_path / str(level)), level)
        assert list(future.result(LONGEST)) == [expected, expected]


def test_a_missing_working_directory_is_reported_once(launcher, tmp_path, monkeypatch, caplog):
    """The folder disappears during the first generation. The next run begins in a deleted folder."""
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.chdir(folder)

    def train():
        context = raylaunch.get_context()
        any_rank(False)
        if context.rank == 0 and context.restart_count == 0:
            folder.rmdir()
        die_once()
        return os.getcwd()

    directories = list(launcher.run(train))
    assert str(folder) not in directories
    (warning,) = [message for message in caplog.messages if str(folder) in message]
    assert directories[0] in warning
    assert list(launcher.run(os.getcwd)) == directories
    assert "deleted" in caplog.text


def test_submitted_runs_follow_one_another(one_node, launcher, gate):
    results = []
    first = launcher.submit(step_until, args=(gate("enough"),))
    failing = launcher.submit(diverge, max_restarts=0)
    withdrawn = launcher.submit(os.getpid)
    last = launcher.submit(os.getpid)
    last.add_done_callback(lambda future: results.append(future.result()))
    try:
        assert withdrawn.cancel()
        wait_for_phase(one_node, launcher, "running")
        assert not first.cancel()
        assert not any(future.done() for future in (first, failing, last))
    finally:
        gate("enough").touch()
    eventually(lambda: results, "the last run's callback")
    assert results[0].generation == first.result(LONGEST).generation + 2
    assert isinstance(failing.exception(LONGEST), Diverged)
    with pytest.raises(CancelledError):
        withdrawn.result()


def test_an_impossible_run_leaves_the_launcher_usable(launcher):
    for function, arguments, words in (
        (diverge, {"args": (1,)}, "don't fit train_fn"),
        (diverge, {"max_restarts": -2}, "max_restarts=-2"),
        (diverge, {"no_retry": (3,)}, "no_retry"),
        (diverge, {"num_workers": 3}, "num_workers: no such argument"),
        (7, {}, "must be callable"),
    ):
        with pytest.raises(ConfigError, match=words):
            launcher.run(function, **arguments)
    assert len(launcher.run(os.getpid)) == 2


def test_deaths_between_runs_cost_nothing(one_node, launcher):
    before = launcher.run(os.getpid)

    def started() -> list[int]:
        return [line["pid"] for line in journal_lines(Path(before.journal)) if line.get("event") == "WorkerStarted"]

    def spares() -> list[int]:
        return [pid for pid in started() if pid not in before.values and runs(pid)]

    victim = eventually(lambda: len(found := spares()) == 2 and found[-1], "two spares")
    wait_for_phase(one_node, launcher, "held", spares=2)
    os.kill(victim, signal.SIGKILL)
    eventually(lambda: started()[-1] != victim, "another spare")
    wait_for_phase(one_node, launcher, "held", spares=2)

    (coordinator,) = actor_pids(one_node.nodes[0], "CoordinatorActor")
    os.kill(coordinator, signal.SIGKILL)
    eventually(lambda: not runs(coordinator), "the coordinator is gone")
    after = launcher.run(os.getpid, max_restarts=0)
    assert victim not in list(after)
    assert (after.restarts, after.generation) == (0, before.generation + 1)
