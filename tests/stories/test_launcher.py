"""A launcher's life: it reserves once, and leaves nothing behind however its block ends.

For what happens within the block, see test_launcher_runs.py.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import threading
import time

import pytest
from drivers import Driver
from harness import eventually, journal_lines, leftovers, nothing_is_left, runs
from ray.util.placement_group import placement_group_table

import raylaunch
from raylaunch import LauncherClosedError, ray_private
from raylaunch.core.coordinator import journal
from raylaunch.core.coordinator.actor import NAMESPACE
from raylaunch.core.driver.runner import Runner
from raylaunch.core.driver.signals import DEBOUNCE_SECONDS
from raylaunch.options import Options
from raylaunch.plugins import PLUGINS
from raylaunch.plugins.status.coordinator import Activity
from raylaunch.plugins.status.driver import published_statuses


@pytest.fixture
def launcher(tmp_path):
    """Create a launcher of one actor without torch on the module's cluster; afterwards nothing of it may be left."""
    yield functools.partial(raylaunch.Launcher, spares=0, backend=None, preload=(), log_dir=tmp_path / "runs")
    nothing_is_left(tmp_path / "runs")


def groups(launcher) -> set[str]:
    """Return the ids of the placement groups that the launcher holds."""
    mine = [i for i in placement_group_table().values() if i["name"].startswith(f"raylaunch:{launcher.name}:")]
    return {info["placement_group_id"] for info in mine if info["state"] == "CREATED"}


# -- one run after the other -----------------------------------------------------------------------------------------


def test_two_runs_share_groups_and_journal(one_node, launcher, tmp_path):
    def identify():
        environment = os.environ["RAYLAUNCH_RUN_ID"], os.environ["TORCHELASTIC_RESTART_COUNT"]
        return os.getpid(), raylaunch.get_context(), environment

    with launcher(name="twice") as held:
        eventually(
            lambda: ("twice", Activity.IDLE) in [(run.run, run.state) for run in published_statuses()], "it is listed"
        )
        first = held.run(os.getpid)
        reserved = groups(held)
        assert len(reserved) == 1
        second = held.run(identify, max_restarts=1)
        assert groups(held) == reserved
        eventually(lambda: not runs(first[0]), "the first run's process is gone")
    pid, context, environment = second[0]
    assert pid != first[0]
    assert (context.run_id, context.max_restarts) == ("twice-2", 1)
    assert environment == ("twice-2", "0")
    assert [first.run_id, second.run_id] == ["twice-1", "twice-2"]
    assert (second.generation, second.restarts, second.recoveries) == (2, 0, ())
    assert first.journal == second.journal == str(tmp_path / "runs" / "twice" / "journal.jsonl")
    steps = list(journal.replay(second.journal))
    assert all(step.same for step in steps)
    assert steps[-1].decision.after.value == "done"
    assert ray_private.get(b"status:twice", NAMESPACE) is None


def test_an_exception_in_the_block_stops_all_runs(one_node, launcher, gate):
    up = gate("up")

    def train():
        up.touch()
        signal.pause()

    with contextlib.suppress(ZeroDivisionError), launcher() as held:
        running = held.submit(train)
        waiting = held.submit(os.getpid)
        eventually(up.exists, "the first run's rank is up")
        _ = 1 / 0
    assert "was stopped" in str(running.exception(0))
    assert isinstance(waiting.exception(0), LauncherClosedError)


# -- use and misuse --------------------------------------------------------------------------------------------------


def test_a_launcher_works_only_in_its_block(one_node, launcher, tmp_path):
    held = launcher(name="once")
    with pytest.raises(LauncherClosedError, match=r"launcher once .* inside `with raylaunch\.Launcher"):
        held.run(os.getpid)
    with held:
        pass  # without a run: nothing need be ready
    lines = journal_lines(tmp_path / "runs" / "once" / "journal.jsonl")
    assert next(line["event"] for line in lines if "event" in line) == "HoldRequested"  # else the release takes 30 s
    for use in (held.run, held.submit):
        with pytest.raises(LauncherClosedError, match="launcher once is closed"):
            use(os.getpid)
    with pytest.raises(LauncherClosedError, match="once"), held:
        pass


def test_a_runner_without_a_run_leaves_nothing(one_node, tmp_path, caplog):
    """An interrupt between a run's request and its beginning leaves the runner in this state."""
    with Runner(Options(preload=(), log_dir=tmp_path / "runs"), "taken-back", for_launcher=False, plugins=PLUGINS):
        pass
    assert "ERROR" not in caplog.text  # a release that has to wait for its timeout logs an error
    nothing_is_left(tmp_path / "runs")


@pytest.mark.parametrize("moment", ["journal", "first agents"])
def test_an_interrupted_start_leaves_nothing(one_node, tmp_path, monkeypatch, moment):
    def interrupt(*_):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    name, replacement = {
        "journal": ("core.driver.runner.Journal", interrupt),
        "first agents": ("core.driver.executor.Executor.prestart", interrupt),
    }[moment]
    monkeypatch.setattr(f"raylaunch.{name}", replacement)
    monkeypatch.setattr("raylaunch.core.driver.loop.PRESTART_TIMEOUT", 60)
    with pytest.raises(KeyboardInterrupt):
        Runner(
            Options(num_workers=4, preload=(), log_dir=tmp_path / "runs"),
            "interrupted",
            for_launcher=False,
            plugins=PLUGINS,
        )
    nothing_is_left(tmp_path / "runs")


# -- interrupts ------------------------------------------------------------------------------------------------------


INTERRUPTED_LAUNCHER = """
def train():
    try:
        say("up")
        wait_for("never")
    finally:
        say("cleaned-up")

def ignore_sigterm():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    subprocess.Popen(["sleep", "1000"], start_new_session=True)
    say("deaf")
    wait_for("never")

options = {"spares": 0, "backend": None, "preload": (), "timeouts": raylaunch.Timeouts(stop=600)}
with raylaunch.Launcher(name=run_id, log_dir=log_dir, **options) as launcher:
    try:
        launcher.run(train)
    except KeyboardInterrupt:
        launcher.submit(ignore_sigterm)
"""


def test_an_interrupt_stops_a_run_and_later_ones_release_everything(one_node, tmp_path):
    driver = Driver(one_node, tmp_path, INTERRUPTED_LAUNCHER)
    try:
        driver.wait_for("up")
        driver.signal(signal.SIGINT)
        driver.wait_for("deaf")
        assert (driver.gates / "cleaned-up").exists()
        requests = [line for line in journal_lines(driver.journal) if "RequestBundles" in str(line.get("commands"))]
        assert len(requests) == 1
        assert any("sleep" in leftover for leftover in leftovers(driver.log_dir))

        driver.signal(signal.SIGINT)  # the end of the block waits for the second run, and now begins to stop it
        driver.wait_for_event("ReleaseRequested")
        time.sleep(DEBOUNCE_SECONDS)  # an earlier signal would count as the same request
        driver.signal(signal.SIGINT)
        assert driver.exit_code() != 0
        assert "KeyboardInterrupt" in driver.said()
    finally:
        driver.end()
    nothing_is_left(driver.log_dir)
