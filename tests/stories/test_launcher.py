"""A launcher reserves once and runs often: fresh processes each time, no failure carried over, nothing left behind."""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import threading
import time
from concurrent.futures import CancelledError
from pathlib import Path

import pytest
from drivers import Driver
from harness import eventually, journal_lines, leftovers, nothing_is_left, runs
from steps import any_rank, step_until
from test_coordinator_dies import kill_coordinator

import raylaunch
from raylaunch import ConfigError, LauncherClosedError, RunFailedError, Timeouts, ray_private
from raylaunch.coordinator import journal
from raylaunch.coordinator.actor import NAMESPACE
from raylaunch.coordinator.run_status import Activity
from raylaunch.driver.session import Session
from raylaunch.driver.signals import ONE_REQUEST_SECONDS
from raylaunch.driver.status_publisher import published
from raylaunch.options import Options


@pytest.fixture
def launcher(tmp_path):
    """A launcher of two workers on the module's cluster; afterwards nothing of it may be left."""
    yield functools.partial(raylaunch.Launcher, num_workers=2, log_dir=str(tmp_path / "runs"))
    nothing_is_left(tmp_path / "runs")


def status(cluster, launcher, phase: str, spares: int = 2):
    """Wait until the launcher is in a phase, with this many ready spares; return its status."""

    def there():
        with contextlib.suppress(ValueError):  # not yet
            found = cluster.status(launcher.name)
            return found.phase == phase and found.ready_spares >= spares and found

    return eventually(there, f"launcher {launcher.name} is {phase} with {spares} ready spares")


def groups(launcher) -> set[str]:
    """Return the ids of the placement groups that the launcher holds."""
    from ray.util.placement_group import placement_group_table

    mine = [i for i in placement_group_table().values() if i["name"].startswith(f"raylaunch:{launcher.name}:")]
    return {info["placement_group_id"] for info in mine if info["state"] == "CREATED"}


def started(launcher, tmp_path: Path) -> list[dict]:
    """Return every worker process that the launcher has had, in order."""
    lines = journal_lines(tmp_path / "runs" / launcher.name / "journal.jsonl")
    return [line for line in lines if line.get("event") == "WorkerStarted"]


def who() -> tuple[int, int, str, int, str, str]:
    any_rank(False)
    context = raylaunch.get_context()
    environment = (os.environ["RAYLAUNCH_RUN_ID"], os.environ["TORCHELASTIC_RESTART_COUNT"])
    return os.getpid(), context.rank, context.run_id, context.max_restarts, *environment


# -- one run after the other -----------------------------------------------------------------------------------------


def test_two_runs_share_groups_and_journal(one_node, launcher, tmp_path, gate):
    with launcher(name="twice") as held:
        eventually(lambda: ("twice", Activity.IDLE) in [(one.run, one.state) for one in published()], "it is listed")
        first = held.submit(step_until, args=(gate("enough"),))
        before = status(one_node, held, "running", spares=2)
        reserved = groups(held)
        assert len(reserved) == 1
        gate("enough").touch()
        assert list(first.result(60)) == [(0, 2, 1), (1, 2, 1)]
        second = held.run(who, max_restarts=1)
        assert groups(held) == reserved
        old = {member.process.pid for member in before.members.values()}
        eventually(lambda: not any(map(runs, old)), "the first run's processes are gone")
    assert [value[1:] for value in second] == [(rank, "twice-2", 1, "twice-2", "0") for rank in (0, 1)]
    assert old.isdisjoint(value[0] for value in second)
    assert [first.result().run_id, second.run_id] == ["twice-1", "twice-2"]
    assert (second.generation, second.restarts, second.recoveries) == (2, 0, ())
    assert first.result().journal == second.journal == str(tmp_path / "runs" / "twice" / "journal.jsonl")
    steps = list(journal.replay(second.journal))
    assert all(step.same for step in steps)
    assert steps[-1].decision.after.value == "done"
    assert not leftovers(tmp_path / "runs")
    assert ray_private.get(b"status:twice", NAMESPACE) is None


class Diverged(Exception):
    pass


def diverges():
    if raylaunch.get_context().rank == 1:
        raise Diverged("loss is nan")
    any_rank(False)


def dies(until: Path | None = None):
    """Kill rank 1 in every generation, until a file exists."""
    context = raylaunch.get_context()
    any_rank(False)
    if context.rank == 1 and not (until and until.exists()):
        if until:
            until.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    any_rank(False)
    return context.restart_count


@pytest.mark.slow
def test_each_run_has_its_own_budget(two_nodes, launcher, gate):
    with launcher() as held:
        with pytest.raises(Diverged, match="loss is nan") as raised:
            held.run(diverges, max_restarts=0)
        assert isinstance(raised.value, RunFailedError)
        assert raised.value.run_id == f"{held.name}-1"
        reserved = groups(held)
        with pytest.raises(Diverged, match="no_retry"):
            held.run(diverges, no_retry=(Diverged,))
        with pytest.raises(RunFailedError, match="max_restarts=0") as killed:
            held.run(dies, max_restarts=0)
        assert killed.value.root_cause.rank == 1
        result = held.run(dies, args=(gate("once"),), max_restarts=1)
        assert list(result) == [1, 1]
        assert (result.restarts, len(result.recoveries)) == (1, 1)
        assert groups(held) == reserved


@pytest.mark.slow
def test_a_run_without_room_fails_alone(two_nodes, launcher):
    with contextlib.ExitStack() as room:
        big = room.enter_context(launcher(num_workers=4))
        assert len(big.run(who)) == 4
        with launcher(timeouts=Timeouts(placement=5)) as small:
            with pytest.raises(raylaunch.PlacementTimeout, match="wanted: 2 x"):
                small.run(who)
            room.close()
            assert len(small.run(who)) == 2


# -- submit ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_submitted_runs_follow_one_another(two_nodes, launcher, gate):
    heard = []
    with launcher() as held:
        first = held.submit(step_until, args=(gate("enough"),))
        failing = held.submit(diverges, max_restarts=0)
        withdrawn = held.submit(who)
        last = held.submit(who)
        last.add_done_callback(lambda future: heard.append(future.result()[0][2]))
        assert withdrawn.cancel()
        status(two_nodes, held, "running", spares=0)
        assert not first.cancel()
        assert not any(future.done() for future in (first, failing, last))
        gate("enough").touch()
    assert all(future.done() for future in (first, failing, last))
    assert isinstance(failing.exception(), Diverged)
    with pytest.raises(CancelledError):
        withdrawn.result()
    assert len({value[0] for value in last.result()}) == 2
    assert heard == [f"{held.name}-4"]


@pytest.mark.slow
def test_an_exception_in_the_block_stops_all_runs(two_nodes, launcher, gate):
    with contextlib.suppress(ZeroDivisionError), launcher() as held:
        running = held.submit(step_until, args=(gate("never"),))
        waiting = held.submit(who)
        status(two_nodes, held, "running", spares=0)
        _ = 1 / 0
    assert "was stopped" in str(running.exception(0))
    assert isinstance(waiting.exception(0), LauncherClosedError)


# -- use and misuse --------------------------------------------------------------------------------------------------


def test_a_launcher_works_only_in_its_block(one_node, launcher, tmp_path):
    held = launcher(name="once")
    with pytest.raises(LauncherClosedError, match=r"launcher once .* inside `with raylaunch\.Launcher"):
        held.run(who)
    with held:
        pass  # without a run: nothing need be ready
    lines = journal_lines(tmp_path / "runs" / "once" / "journal.jsonl")
    assert next(line["event"] for line in lines if "event" in line) == "HoldRequested"  # else the release takes 30 s
    for use in (held.run, held.submit):
        with pytest.raises(LauncherClosedError, match="launcher once is closed"):
            use(who)
    with pytest.raises(LauncherClosedError, match="once"), held:
        pass


@pytest.mark.slow
def test_an_impossible_run_leaves_the_launcher_usable(two_nodes, launcher):
    for arguments, words in (
        ({"num_workers": 0}, "num_workers=0:.*1"),
        ({"name": "a b"}, "name='a b':.*64"),
        ({"env": {"RANK": "3"}}, r"env\['RANK'\]: raylaunch sets"),
        ({"preload": "torch"}, "preload='torch':.*tuple"),
        ({"max_restarts": 3}, "max_restarts: no such argument"),
    ):
        with pytest.raises(ConfigError, match=words):
            launcher(**arguments)
    with launcher() as held:
        for function, arguments, words in (
            (who, {"args": (1,)}, "don't fit train_fn"),
            (who, {"max_restarts": -2}, "max_restarts=-2"),
            (who, {"no_retry": (3,)}, "no_retry"),
            (who, {"num_workers": 3}, "num_workers: no such argument"),
            (7, {}, "must be callable"),
        ):
            with pytest.raises(ConfigError, match=words):
                held.run(function, **arguments)
        assert len(held.run(who)) == 2


# -- what is lost between the runs -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_deaths_between_runs_cost_nothing(two_nodes, launcher, tmp_path):
    with launcher() as held:
        status(two_nodes, held, "held", spares=2)
        victim = started(held, tmp_path)[0]["pid"]
        os.kill(victim, signal.SIGKILL)
        eventually(lambda: len(started(held, tmp_path)) == 3, "another spare")
        status(two_nodes, held, "held", spares=2)
        kill_coordinator(two_nodes)
        result = held.run(who, max_restarts=0)
        assert victim not in {value[0] for value in result}
        assert (result.restarts, result.generation) == (0, 1)


@pytest.mark.slow
def test_a_node_lost_between_runs_costs_nothing(two_nodes, launcher, tmp_path):
    with launcher(num_workers=2, placement_strategy="SPREAD") as held:
        assert len(held.run(who, max_restarts=0)) == 2
        status(two_nodes, held, "held", spares=2)
        gone = two_nodes.nodes[1]
        two_nodes.kill_node(gone)
        eventually(lambda: len([w for w in started(held, tmp_path) if w["node"] != gone.node_id]) >= 3, "another spare")
        status(two_nodes, held, "held", spares=2)
        result = held.run(who, max_restarts=0)
        assert (len(result), result.restarts) == (2, 0)
    two_nodes.add_node()


@pytest.mark.slow
def test_a_cancelled_run_leaves_nothing(two_nodes, tmp_path):
    with Session(Options(preload=(), log_dir=tmp_path / "runs"), "taken-back", held=False):
        # as after an interrupt between the run's request and its beginning
        began = time.monotonic()
    assert time.monotonic() - began < raylaunch.Timeouts().stop
    nothing_is_left(tmp_path / "runs")


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["journal", "first agents"])
def test_an_interrupted_start_leaves_nothing(two_nodes, tmp_path, monkeypatch, moment):
    def interrupt(*_):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    name, replacement = {
        "journal": ("driver.session.Journal", interrupt),
        "first agents": ("driver.executor.Executor.prestart", interrupt),
    }[moment]
    monkeypatch.setattr(f"raylaunch.{name}", replacement)
    monkeypatch.setattr("raylaunch.driver.loop.PRESTART_SECONDS", 60)
    with pytest.raises(KeyboardInterrupt):
        Session(Options(num_workers=4, preload=(), log_dir=tmp_path / "runs"), "interrupted", held=False)
    nothing_is_left(tmp_path / "runs")


# -- interrupts ------------------------------------------------------------------------------------------------------


@pytest.fixture
def drive(two_nodes, tmp_path):
    """Start drivers; end those that are left."""
    drivers: list[Driver] = []

    def drive(script: str) -> Driver:
        drivers.append(Driver(two_nodes, tmp_path, script))
        return drivers[-1]

    yield drive
    for driver in drivers:
        driver.end()
    nothing_is_left(tmp_path / "runs")


@pytest.mark.slow
def test_a_run_follows_an_interrupted_one(drive):
    driver = drive("""
def train():
    try:
        say(f"at-{raylaunch.get_context().rank}")
        wait_for("never")
    finally:
        say(f"cleaned-up-{raylaunch.get_context().rank}")

with raylaunch.Launcher(num_workers=2, name=run_id, log_dir=log_dir) as launcher:
    try:
        launcher.run(train)
    except KeyboardInterrupt:
        say("interrupted")
    print(list(launcher.run(os.getpid, max_restarts=0)))
""")
    for rank in (0, 1):
        driver.wait_for(f"at-{rank}")
    driver.signal(signal.SIGINT)
    driver.wait_for("interrupted")
    assert [(driver.gates / f"cleaned-up-{rank}").exists() for rank in (0, 1)] == [True, True]
    assert driver.exit_code() == 0, driver.said()
    requests = [line for line in journal_lines(driver.journal) if "RequestBundles" in str(line.get("commands"))]
    assert len(requests) == 1


@pytest.mark.slow
def test_an_interrupt_on_leaving_releases_everything(drive):
    driver = drive("""
def train():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    subprocess.Popen(["sleep", "1000"], start_new_session=True)
    say(f"deaf-{raylaunch.get_context().rank}")
    wait_for("never")

timeouts = raylaunch.Timeouts(stop=600)
with raylaunch.Launcher(num_workers=2, name=run_id, log_dir=log_dir, timeouts=timeouts) as launcher:
    launcher.submit(train)
""")
    for rank in (0, 1):
        driver.wait_for(f"deaf-{rank}")
    assert [one for one in leftovers(driver.log_dir) if "sleep" in one]
    driver.signal(signal.SIGINT)  # it waits for the run, and begins to stop it
    driver.wait_for_event("ReleaseRequested")
    time.sleep(ONE_REQUEST_SECONDS)
    driver.signal(signal.SIGINT)
    assert driver.exit_code() != 0
    assert "KeyboardInterrupt" in driver.said()
