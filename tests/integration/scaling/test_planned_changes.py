"""Planned changes of a run that calls `between_steps`: no step is lost, and none is repeated.

test_spot.py has the tests of evicted and preempted nodes.
"""

from __future__ import annotations

import signal

import pytest

from tests.helpers.harness import eventually

pytestmark = pytest.mark.nightly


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
