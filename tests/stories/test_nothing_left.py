"""A driver dies in any phase: no process of its run is left, and the run's status is `died`."""

from __future__ import annotations

import contextlib
import os
import signal

import pytest
from drivers import Driver
from harness import LONGEST, eventually, nothing_is_left

from raylaunch.plugins.status.coordinator import Activity
from raylaunch.plugins.status.driver import published_statuses

#: Every rank ignores SIGTERM, and has children of all kinds: a program and a fork in sessions of their own, and a
#: DataLoader's worker. It reports its own pid and theirs in a file. The second generation does so before it has formed.
SCRIPT = """
def live():
    from torch.utils.data import DataLoader

    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    program = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    fork = os.fork()
    if not fork:
        os.setsid()
        while True:
            time.sleep(1000)
    loader = iter(DataLoader(range(1000), num_workers=1))
    next(loader)
    context = raylaunch.get_context()
    say(f"pids-{context.generation}-{context.rank}", f"{os.getpid()} {program.pid} {fork} {loader._workers[0].pid}")
    wait_for("never")

class Trap:
    def __reduce__(self):
        return spring, ()

def spring():
    if raylaunch.get_context().generation == 2:
        live()

raylaunch.run(
    lambda trap: live(), args=(Trap(),), num_workers=int(sys.argv[4]), spares=0, run_id=run_id, log_dir=log_dir,
    timeouts=raylaunch.Timeouts(stop=600),
)
"""


@pytest.fixture
def start_driver(one_node, tmp_path):
    """Start the script with this many ranks. The driver ends with the test."""
    with contextlib.ExitStack() as stack:

        def start(ranks: int) -> Driver:
            driver = Driver(one_node, tmp_path, SCRIPT, arguments=(str(ranks),))
            stack.callback(driver.end)
            return driver

        yield start


def pids_of(driver: Driver, *, generation: int, rank: int) -> list[int]:
    """Wait until a rank has all its children. Return the rank's pid, followed by theirs."""
    return [int(pid) for pid in driver.wait_for(f"pids-{generation}-{rank}").split()]


def kill_and_check(driver: Driver, pids: list[int]) -> None:
    def states() -> list[Activity]:
        return [status.state for status in published_statuses() if status.run == driver.run_id]

    driver.signal(signal.SIGKILL)
    nothing_is_left(driver.log_dir, LONGEST, pids=pids)
    eventually(lambda: states() == [Activity.DIED], "the status says that the driver has died")


def test_a_driver_killed_while_running_leaves_nothing(start_driver):
    driver = start_driver(ranks=2)
    running = pids_of(driver, generation=1, rank=0)
    stopped = pids_of(driver, generation=1, rank=1)
    os.kill(stopped[0], signal.SIGSTOP)
    kill_and_check(driver, running + stopped)


def test_a_driver_killed_while_re_forming_leaves_nothing(start_driver):
    driver = start_driver(ranks=1)
    first = pids_of(driver, generation=1, rank=0)
    os.kill(first[0], signal.SIGKILL)
    second = pids_of(driver, generation=2, rank=0)
    kill_and_check(driver, first + second)


def test_a_driver_killed_while_stopping_leaves_nothing(start_driver):
    driver = start_driver(ranks=1)
    pids = pids_of(driver, generation=1, rank=0)
    driver.signal(signal.SIGINT)
    driver.wait_for_event("StopRequested")
    kill_and_check(driver, pids)
