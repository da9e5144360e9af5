"""The same launcher is started several times with one id, as under Slurm: one launches, the others follow its run."""

from __future__ import annotations

import re
import signal
import socket

import pytest
import ray

from raylaunch._internal.core.coordinator.actor import NAMESPACE, actor_name
from tests.helpers.drivers import Driver
from tests.helpers.harness import eventually, kill_coordinator, nothing_is_left, runs

pytestmark = pytest.mark.nightly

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
    """The first one shows a table with the root cause. The others follow its run, or learn that it is over.

    A launcher with another command is refused while the run is active, and runs afterwards.
    """
    line = "LOGS --nproc-per-node=2 --rdzv-id=same-a train.py"
    (tmp_path / "sitecustomize.py").write_text(ELSEWHERE)
    first = command(line, FAILS)
    late = command(line, FAILS, PYTHONPATH=str(tmp_path), WAIT_FOR=str(tmp_path / "over"))
    late_trial = command(
        "LOGS --rdzv-id=same-a missing.py", FAILS, PYTHONPATH=str(tmp_path), WAIT_FOR=str(tmp_path / "all-over")
    )
    for rank in (0, 1):
        first.wait_for(f"up-{rank}")
    second = command(line, FAILS, PYTHONPATH=str(tmp_path))
    other_trial = command(f"{line} --lr=2", FAILS)
    eventually(lambda: "following it" in second.stderr, "the second follows")
    assert other_trial.exit_code() == 2, other_trial.stderr
    assert "train.py --lr=2" in other_trial.stderr
    assert "--rdzv-id" in other_trial.stderr
    (first.out / "enough").touch()
    assert first.exit_code() == 5, first.stderr
    table = first.stderr[first.stderr.index("train.py FAILED") :]
    assert "rank      : 1 (local_rank: 1)" in table
    assert "exitcode  : 5" in table
    stderr = tmp_path / "runs/same-a/latest/generation_1/1/stderr.log"
    assert stderr.read_text() == "out of luck\n"
    assert f"stderr    : {stderr.resolve()}" in table
    assert "out of luck" in table
    assert "Other failures" not in table  # rank 0 was ended by us
    assert sorted(first.stdout.splitlines()) == ["hello from 0", "hello from 1"]  # no notice of Ray that a worker died
    assert second.exit_code() == 5, second.stderr
    assert "exit code is 5" in second.stderr
    assert second.stdout == ""
    (tmp_path / "over").touch()
    assert late.exit_code() == 5, late.stderr
    assert "already been run" in late.stderr

    # Another command runs, although its launcher started before the run's end. The node reports the missing script.
    (tmp_path / "all-over").touch()
    assert late_trial.exit_code() == 1, late_trial.stderr
    assert f"no script {tmp_path / 'missing.py'}" in late_trial.stderr

    # A launcher that is started after the run's end begins a new job, even with the same command.
    new_job = command("LOGS --rdzv-id=same-a missing.py")
    assert new_job.exit_code() == 1, new_job.stderr
    assert new_job.stderr.count(f"no script {tmp_path / 'missing.py'}") == 1
    assert f"node {socket.gethostname()}" in new_job.stderr


def test_elastic_launch_on_every_node_has_one_result(one_node, tmp_path):
    """Each launch has its own result, though all have one id; an error and a stop are shared, too."""
    script = """
import signal
from raylaunch.torchrun import ChildFailedError
from raylaunch.torchrun import LaunchConfig
from raylaunch.torchrun import elastic_launch
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

launcher_pid = os.getpid()

def train(step):
    if step == 3:
        os.kill(launcher_pid, signal.SIGTERM)
        signal.pause()
    if step == 2:
        raise ValueError("no more steps")
    return step, os.getpid()

config = LaunchConfig(1, 1, 1, run_id="everywhere", logs_specs=DefaultLogsSpecs(log_dir), max_restarts=0)
config.spares = 0
say("ready")
wait_for("go")
say("result", elastic_launch(config, train)(1))
try:
    elastic_launch(config, train)(2)
except ChildFailedError as error:
    say("error", error.get_first_failure()[1].message["message"])
try:
    elastic_launch(config, train)(3)
except Exception as error:
    say("stop", type(error).__name__)
"""
    drivers = [Driver(one_node, tmp_path, script, name=name) for name in ("one", "two")]
    try:
        for driver in drivers:
            driver.wait_for("ready")  # A launcher that starts after the end of a run would begin a new job.
        for driver in drivers:
            (driver.gates / "go").touch()
        for name in ("result", "error"):
            assert drivers[0].wait_for(name) == drivers[1].wait_for(name)
        assert "ValueError: no more steps" in drivers[0].wait_for("error")
        assert {driver.wait_for("stop") for driver in drivers} == {"SignalException", "RunStoppedError"}
        assert [driver.exit_code() for driver in drivers] == [0, 0]
    finally:
        for driver in drivers:
            driver.end()
    nothing_is_left(tmp_path / "runs")


#: `raylaunch run`, but it waits only briefly for the exit code of the launcher that it follows.
IMPATIENT = """
import sys
from raylaunch._internal.torchrun import attach
from raylaunch._internal.torchrun.run_command import main

attach.COMPLETION_TIMEOUT = 0.5
sys.exit(main(sys.argv[1:]))
"""


def test_a_follower_may_be_stopped_and_fails_if_its_launcher_is_killed(one_node, command, tmp_path):
    line = "LOGS --rdzv-id=same-b train.py"
    (tmp_path / "impatient.py").write_text(IMPATIENT)
    first = command(line, 'say("up", os.getpid()); time.sleep(1000)')
    rank_pid = int(first.wait_for("up"))
    stopped = command(line)
    eventually(lambda: "following it" in stopped.stderr, "the second launcher follows")
    remaining = command(line, module=["impatient"])  # Meanwhile, the second launcher begins to wait in a call to Ray.
    eventually(lambda: "following it" in remaining.stderr, "the third launcher follows")

    # Both followers keep waiting while Ray restarts the coordinator.
    kill_coordinator(one_node)
    coordinator = ray.get_actor(actor_name("same-b"), namespace=NAMESPACE)
    ray.get(coordinator.status.options(max_task_retries=-1).remote(), timeout=60)

    stopped.signal(signal.SIGTERM)
    assert stopped.exit_code() == 143
    assert one_node.status("same-b").is_running
    assert runs(rank_pid)
    assert "exit code" not in remaining.stderr

    first.signal(signal.SIGKILL)
    assert remaining.exit_code() == 1
    assert re.search("launcher.*without.*exit code", remaining.stderr)
