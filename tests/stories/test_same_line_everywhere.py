"""The same launcher is started several times with one id, as under Slurm: one launches, the others follow its run."""

from __future__ import annotations

import re
import signal

import pytest
from drivers import Driver
from harness import eventually, nothing_is_left

LINE = "LOGS --rdzv-id=same-{} train.py"
WAITS = 'say("up"); wait_for("enough"); sys.exit(int((OUT / "enough").read_text()))'


#: A sitecustomize.py for the launchers of another machine: its clock is ten minutes ahead, and one of them is slow.
ELSEWHERE = """
import os, sys, time
real = time.time
time.time = lambda: real() + 600
class Slow:
    def find_spec(self, name, path=None, target=None):
        while name == "ray" and "WAIT_FOR" in os.environ and not os.path.exists(os.environ["WAIT_FOR"]):
            time.sleep(0.05)
sys.meta_path.insert(0, Slow())
"""


FAILS = """
sys.stdout.write(f"hello from {RANK}\\n")
say(f"up-{RANK}")
wait_for("enough")
if RANK == "1":
    print("out of luck", file=sys.stderr)
    sys.exit(5)
time.sleep(1000)
"""


def test_every_launcher_reports_the_failure(one_node, command, tmp_path):
    """The first one shows a table with the root cause. The others follow its run, or learn that it is over."""
    line = "LOGS --nproc-per-node=2 --rdzv-id=same-a train.py"
    (tmp_path / "sitecustomize.py").write_text(ELSEWHERE)
    first = command(line, FAILS)
    late = command(line, FAILS, PYTHONPATH=str(tmp_path), WAIT_FOR=str(tmp_path / "over"))
    for rank in (0, 1):
        first.wait_for(f"up-{rank}")
    second = command(line, FAILS, PYTHONPATH=str(tmp_path))
    eventually(lambda: "following it" in second.stderr, "the second follows")
    (first.out / "enough").touch()
    assert first.exit_code() == 5, first.stderr
    table = first.stderr[first.stderr.index("train.py FAILED") :]
    assert "rank      : 1 (local_rank: 1)" in table
    assert "exitcode  : 5" in table
    stderr = tmp_path / "runs/same-a/generation_1/1/stderr.log"
    assert stderr.read_text() == "out of luck\n"
    assert f"stderr    : {stderr}" in table
    assert "out of luck" in table
    assert "Other failures" not in table  # rank 0 was ended by us
    assert sorted(first.stdout.splitlines()) == ["hello from 0", "hello from 1"]  # no notice of Ray that a worker died
    assert second.exit_code() == 5, second.stderr
    assert "exit code is 5" in second.stderr
    assert second.stdout == ""
    (tmp_path / "over").touch()
    assert late.exit_code() == 5, late.stderr
    assert "already been run" in late.stderr


@pytest.mark.slow
def test_a_stopped_follower_leaves_the_run_alone(one_node, command):
    first = command(LINE.format("b"), WAITS)
    first.wait_for("up")
    second = command(LINE.format("b"), WAITS)
    eventually(lambda: "following it" in second.stderr, "the second follows")
    later = command(LINE.format("b"), WAITS)  # meanwhile the second begins to wait in a call to Ray
    eventually(lambda: "following it" in later.stderr, "the later one follows")
    for follower in (later, second):
        follower.signal(signal.SIGTERM)
    assert (later.exit_code(), second.exit_code()) == (143, 143)
    (first.out / "enough").write_text("0")
    assert first.exit_code() == 0, first.stderr
    third = command(LINE.format("b"), WAITS)  # a new job of the same name
    assert third.exit_code() == 0, third.stderr
    assert "already been run" not in third.stderr
    assert "following it" not in third.stderr


@pytest.mark.slow
def test_elastic_launch_on_every_node_has_one_result(one_node, tmp_path):
    """Each launch has its own result, though all have one id; an error is shared, too."""
    script = """
from raylaunch.torchrun import ChildFailedError
from raylaunch.torchrun import LaunchConfig
from raylaunch.torchrun import elastic_launch
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

def train(step):
    if step == 3:
        raise ValueError("no more steps")
    return step, os.getpid()

config = LaunchConfig(1, 1, 1, run_id="everywhere", logs_specs=DefaultLogsSpecs(log_dir), max_restarts=0)
for step in (1, 2):
    say(f"result-{step}", elastic_launch(config, train)(step))
try:
    elastic_launch(config, train)(3)
except ChildFailedError as error:
    say("error", error.get_first_failure()[1].message["message"])
"""
    drivers = [Driver(one_node, tmp_path, script, name=name) for name in ("one", "two")]
    try:
        for name in ("result-1", "result-2", "error"):
            assert drivers[0].wait_for(name) == drivers[1].wait_for(name)
        assert "ValueError: no more steps" in drivers[0].wait_for("error")
        assert [driver.exit_code() for driver in drivers] == [0, 0]
    finally:
        for driver in drivers:
            driver.end()
    nothing_is_left(tmp_path / "runs")


@pytest.mark.slow
def test_followers_of_a_launcher_that_was_killed_fail(one_node, command):
    first = command(LINE.format("c"), WAITS)
    first.wait_for("up")
    second = command(LINE.format("c"), WAITS)
    eventually(lambda: "following it" in second.stderr, "the second follows")
    first.signal(signal.SIGKILL)
    assert first.exit_code() == -signal.SIGKILL
    assert second.exit_code() == 1
    assert re.search("launcher.*without.*exit code", second.stderr)
