"""A driver is killed: no process of its run is left, and the run's status is `died`."""

from __future__ import annotations

import os
import signal

from raylaunch._internal.plugins.status.coordinator import Activity
from raylaunch._internal.plugins.status.driver import published_statuses
from tests.helpers.drivers import Driver
from tests.helpers.harness import LONGEST, eventually, nothing_is_left

#: Every rank ignores SIGTERM, and has children of all kinds: a program and a fork in sessions of their own, and a
#: DataLoader's worker. It reports its own pid and theirs in a file.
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
    say(f"pids-{os.environ['RANK']}", f"{os.getpid()} {program.pid} {fork} {loader._workers[0].pid}")
    wait_for("never")

raylaunch.run(live, num_workers=2, run_id=run_id, log_dir=log_dir, timeouts=raylaunch.Timeouts(shutdown=600))
"""


def pids_of_rank(driver: Driver, rank: int) -> list[int]:
    """Wait until a rank has all its children. Return the rank's pid, followed by theirs."""
    return [int(pid) for pid in driver.wait_for(f"pids-{rank}").split()]


def published_states(driver: Driver) -> list[Activity]:
    return [status.state for status in published_statuses() if status.run == driver.run_id]


def test_a_killed_driver_leaves_nothing(one_node, tmp_path):
    """One rank is stopped, so it can't notice the end of its agent."""
    driver = Driver(one_node, tmp_path, SCRIPT)
    try:
        running = pids_of_rank(driver, 0)
        stopped = pids_of_rank(driver, 1)
        os.kill(stopped[0], signal.SIGSTOP)
    finally:
        driver.end()

    nothing_is_left(driver.log_dir, LONGEST, pids=running + stopped)
    eventually(lambda: published_states(driver) == [Activity.DIED], "the status says that the driver has died")
