"""Planned changes of a run that calls `between_steps`: no step is lost, and none is repeated."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest
from harness import LONGEST, eventually
from jobs import ray_command
from steps import step_and_save_until, steps_made, wait_for_steps

import raylaunch
from raylaunch import Timeouts


@pytest.fixture
def evicted(changing_nodes):
    """Add a node as administrators do, whose Ray drains it when it gets SIGTERM. Return its process."""
    folder = tempfile.mkdtemp(prefix="rl-node-")  # short: the paths of Ray's sockets begin with it
    options = ["--block", f"--address={changing_nodes.address}", "--num-cpus=2", f"--temp-dir={folder}"]
    environment = {**os.environ, "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "600"}
    with Path(folder, "output.txt").open("wb") as output:
        node = subprocess.Popen(ray_command("start", *options), stdout=output, stderr=output, env=environment)
    yield node
    node.kill()
    node.wait()
    shutil.rmtree(folder)


def test_a_node_that_gets_sigterm_costs_no_step(evicted, changing_nodes, start, tmp_path):
    """As an evicted Pod. Its Ray ends when the run has left it. Then the driver's node, without ranks, is drained."""
    drivers_node = changing_nodes.nodes[0]
    checkpoint = tmp_path / "checkpoint"
    enough = tmp_path / "enough"
    run = start(
        step_and_save_until,
        args=(enough,),
        num_workers=(1, 2),
        resources_per_worker={"CPU": 2},
        exclude_nodes=[drivers_node.node_id],
        max_restarts=0,
        isolation="process",
        timeouts=Timeouts(min_generation_age=0),
    )
    wait_for_steps(run, tmp_path, ranks=2)

    evicted.send_signal(signal.SIGTERM)
    wait_for_steps(run, tmp_path, ranks=1)
    evicted.wait(LONGEST)

    saved = checkpoint.read_text()
    changing_nodes.drain_node(drivers_node, seconds=600)
    run.wait_until(lambda: checkpoint.read_text() not in ("", saved), "the run saves, because it ends with the driver")
    enough.touch()
    result = run.result()
    assert result.restarts == 0
    assert steps_made(tmp_path) == list(range(1, result[0] + 1))
    with pytest.raises(ConnectionError, match="drained"):
        raylaunch.run(print, log_dir=str(tmp_path / "runs"))


def test_a_script_saves_when_told_and_when_stopped(one_node, command):
    """SIGUSR1 comes from batch systems, before they end the whole job. The first attempt to save fails."""
    script = """
import raylaunch, torch.distributed as dist
dist.init_process_group("gloo")
context = raylaunch.get_context()
step = 1000 * context.generation  # so that no file of the first generation looks like progress of the second

def save():
    if context.generation == 1 and context.rank == 0:
        raise OSError("the disk is full")
    say(f"saved-{RANK}", step)

while context.between_steps(step, save=save):
    dist.barrier()
    time.sleep(0.05)
    step += 1
    say(f"step-{RANK}", step)
"""
    run = command("LOGS --preload=torch --nproc-per-node=2 --max-restarts=1 train.py", script)
    for rank in range(2):
        run.wait_for(f"step-{rank}")
    run.process.send_signal(signal.SIGUSR1)
    saved = int(run.wait_for("saved-0"))
    eventually(lambda: int((run.out / "step-0").read_text()) > saved, "it goes on")
    run.process.send_signal(signal.SIGINT)
    assert run.exit_code() == 128 + signal.SIGINT
    made = {(run.out / f"{what}-{rank}").read_text() for what in ("saved", "step") for rank in range(2)}
    assert len(made) == 1
    assert ", in save\n" in run.stderr  # the traceback
    assert "OSError: the disk is full" in run.stderr
