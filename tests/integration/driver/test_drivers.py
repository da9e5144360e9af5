"""run() works wherever Python does, and a driver that is interrupted or stopped leaves nothing behind.

For killed drivers, see test_killed_driver.py. For Ray tasks as drivers, see test_callers.py.
"""

from __future__ import annotations

import signal
import threading
import time
from pathlib import Path

import pytest
import ray

import raylaunch
from raylaunch._internal.core.driver.signals import DEBOUNCE_SECONDS
from tests.helpers.drivers import Driver
from tests.helpers.harness import (
    NO_GROUP,
    eventually,
    kill_coordinator,
    leftovers,
    light_forks,
    listens,
    nothing_is_left,
)
from tests.integration.programs.steps import wait_for_file

#: Ray tasks and actors that call run() need this module, as they would with a working_dir.
CODE = {"env_vars": {"PYTHONPATH": str(Path(__file__).parents[3])}}


@pytest.fixture
def drive(one_node, tmp_path):
    """Start drivers; end those that are left."""
    drivers: list[Driver] = []

    def drive(script: str, **arguments: str) -> Driver:
        drivers.append(Driver(one_node, tmp_path, script, **arguments))
        return drivers[-1]

    yield drive
    for driver in drivers:
        driver.end()


# -- where run() is called from --------------------------------------------------------------------------------------


@pytest.mark.nightly
def test_a_killed_ray_actor_leaves_nothing(one_node, tmp_path, gate):
    @ray.remote(num_cpus=0, runtime_env=CODE)
    class Pipeline:
        def train(self, log_dir, enough):
            return raylaunch.run(wait_for_file, args=(enough,), spares=0, log_dir=log_dir, run_id="inner", **NO_GROUP)

    pipeline = Pipeline.remote()
    pipeline.train.remote(str(tmp_path / "runs"), gate("never"))
    eventually(lambda: is_running(one_node, "inner"), "the inner run runs")
    ray.kill(pipeline)
    nothing_is_left(tmp_path / "runs", 60)  # Ray leaves an actor's own actors five seconds


SHUTS_RAY_DOWN = """
from concurrent.futures import ThreadPoolExecutor
import ray

ray.init(address=os.environ["RAY_ADDRESS"])

def train():
    say("training")
    wait_for("never")

with ThreadPoolExecutor() as threads:
    future = threads.submit(raylaunch.run, train, spares=0, preload=None, backend=None, log_dir=log_dir)
    wait_for("training")
    ray.shutdown()
    say("error", future.exception())
"""


@pytest.mark.nightly
def test_a_run_ends_when_its_driver_shuts_ray_down(drive):
    driver = drive(SHUTS_RAY_DOWN)
    # Now and then, Ray 2.60 ends the driver itself, because the run's thread uses Ray during the shutdown.
    ended_by_ray = driver.exit_code() == 1 and "Traceback" not in driver.said()
    assert ended_by_ray or "ray.shutdown() was called" in driver.wait_for("error")
    nothing_is_left(driver.log_dir)


def is_running(cluster, run_id: str) -> bool:
    try:
        return cluster.status(run_id).is_running
    except ValueError:  # not yet
        return False


# -- how a driver ends -----------------------------------------------------------------------------------------------


#: A notebook's session. The first cell is interrupted while it waits for resources, and the second while it trains.
NOTEBOOK = """
def train():
    subprocess.Popen(["sleep", "1000"], start_new_session=True)  # as some data loaders do
    try:
        say("port", raylaunch.get_context()._master_port)
        wait_for("never")
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        say("cleaning-up")
        wait_for("never")

os.environ.pop("PYTHONBREAKPOINT", None)
signal.signal(signal.SIGTERM, lambda *_: say("own handler", os.environ.get("PYTHONBREAKPOINT")))
try:
    raylaunch.run(print, num_workers=9, run_id="waiting", log_dir=log_dir, timeouts=raylaunch.Timeouts(placement=600))
except KeyboardInterrupt as interrupt:
    (line_in_jupyter,) = interrupt._render_traceback_()
    say("interrupted")
wait_for("continue")
raylaunch.run(train, run_id=run_id, log_dir=log_dir, timeouts=raylaunch.Timeouts(shutdown=600))
"""


def test_an_interrupt_lets_ranks_clean_up_and_a_second_interrupt_kills_them(one_node, drive):
    """The run follows another run that was interrupted in the same process."""
    driver = drive(NOTEBOOK)
    eventually(lambda: any("PENDING" in leftover for leftover in leftovers(driver.log_dir)), "the first run waits")
    driver.signal(signal.SIGINT)
    driver.wait_for("interrupted")
    nothing_is_left(driver.log_dir)
    driver.signal(signal.SIGTERM)
    assert driver.wait_for("own handler") == "None", "the program keeps its handler and its debugger"

    (driver.gates / "continue").touch()
    port = int(driver.wait_for("port"))
    assert listens(port)
    assert any("sleep" in leftover for leftover in leftovers(driver.log_dir))
    driver.signal(signal.SIGINT)
    driver.wait_for("cleaning-up")

    time.sleep(DEBOUNCE_SECONDS)  # An earlier signal would count as the same request.
    driver.signal(signal.SIGINT)
    assert driver.exit_code() != 0
    assert "KeyboardInterrupt in the driver" in driver.said()
    nothing_is_left(driver.log_dir, port=port)


@pytest.mark.nightly
def test_ranks_have_timeouts_stop_after_sigterm_even_if_the_coordinator_dies(one_node, drive):
    driver = drive("""
def train():
    try:
        say("up")
        wait_for("never")
    finally:
        say("stopping")
        time.sleep(4)  # Ray 2.60 by itself aborts a driver three seconds after its SIGTERM
        wait_for("enough")
        say("saved")

timeouts = raylaunch.Timeouts(shutdown=600)
raylaunch.run(train, spares=0, run_id=run_id, log_dir=log_dir, timeouts=timeouts, backend=None, preload=None)
""")
    driver.wait_for("up")
    driver.signal(signal.SIGTERM)
    driver.signal(signal.SIGTERM)  # `timeout` sends two signals, which are one request
    driver.wait_for("stopping")
    kill_coordinator(one_node)
    (driver.gates / "enough").touch()
    assert driver.exit_code() == signal.SIGTERM
    assert (driver.gates / "saved").exists()
    nothing_is_left(driver.log_dir)


# -- two at once -----------------------------------------------------------------------------------------------------


@pytest.mark.nightly
def test_runs_at_once_do_not_disturb_each_other(one_node, start, gate):
    threads = set(threading.enumerate())
    failing = start(wait_for_file, args=(gate("enough"),), **light_forks())
    other = start(wait_for_file, args=(gate("enough"),), **light_forks())
    failing.running()
    other.running()
    with pytest.raises(raylaunch.RunInUseError, match=other.id):
        raylaunch.run(print, run_id=other.id, log_dir=other.journal.parents[2], **NO_GROUP)
    one_node.kill_worker(failing, 0)
    failing.running(generation=2)
    gate("enough").touch()
    assert failing.result().generation == 2
    assert other.result().generation == 1

    def threads_of_runs():
        return [thread for thread in set(threading.enumerate()) - threads if thread.name.startswith("raylaunch-")]

    eventually(lambda: not threads_of_runs(), "no thread is left")


# -- further interruptions --------------------------------------------------------------------------------------------


@pytest.mark.nightly
@pytest.mark.parametrize("interrupted_call", ["runner.Journal", "executor.Executor.prestart", "runner._request_run"])
def test_an_interrupted_start_leaves_nothing(one_node, tmp_path, monkeypatch, caplog, interrupted_call):
    def interrupt(*_args, **_kwargs):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    monkeypatch.setattr(f"raylaunch._internal.core.driver.{interrupted_call}", interrupt)
    monkeypatch.setattr("raylaunch._internal.core.driver.loop.PRESTART_TIMEOUT", 60)
    with pytest.raises(KeyboardInterrupt):
        raylaunch.run(print, num_workers=4, preload=None, log_dir=tmp_path / "runs")
    assert "ERROR" not in caplog.text  # A shutdown that has to wait for its timeout logs an error.
    nothing_is_left(tmp_path / "runs")


@pytest.mark.nightly
def test_a_second_interrupt_during_the_release_is_quiet_and_leaves_nothing(one_node, drive):
    driver = drive("""
import gc, threading
from raylaunch._internal.core.driver.loop import DriverLoop
from raylaunch._internal.core.driver.signals import DEBOUNCE_SECONDS

def train():
    say("up")
    wait_for("never")

async def interrupted_shut_down(loop, shut_down=DriverLoop._shut_down):
    time.sleep(DEBOUNCE_SECONDS)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    wait_for("abandoned")
    await shut_down(loop)

def announced_abandon(loop, abandon=DriverLoop.abandon):
    abandon(loop)
    say("abandoned")

DriverLoop._shut_down = interrupted_shut_down
DriverLoop.abandon = announced_abandon
try:
    raylaunch.run(train, spares=0, run_id=run_id, log_dir=log_dir, backend=None, preload=None)
except KeyboardInterrupt:
    say("interrupted")
gc.collect()
sys.stdin.read()
""")
    driver.wait_for("up")
    driver.signal(signal.SIGINT)
    driver.wait_for("interrupted")
    nothing_is_left(driver.log_dir)
    assert driver.exit_code() == 0
    for noise in ("Event loop is closed", "Task was destroyed", "Exception ignored", "never retrieved"):
        assert noise not in driver.said()
