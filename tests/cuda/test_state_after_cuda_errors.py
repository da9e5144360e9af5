"""The restart after a CUDA error trains while it writes the loaded snapshot as a checkpoint."""

from __future__ import annotations

import pytest

from tests.helpers.command_lines import said

pytestmark = pytest.mark.nightly

#: The storage accepts no checkpoint until the training has reached step 5.
SLOW_STORAGE = """
import torch, torch.distributed as dist, raylaunch
from raylaunch.state._saving.checkpoints.storage import CheckpointStore

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("gloo")
write = CheckpointStore.write

def slow_write(*arguments):
    wait_for("trained")
    write(*arguments)

CheckpointStore.write = slow_write
value = torch.zeros(10**4).cuda()
with raylaunch.State({"value": value}, path=OUT / "run", overhead="every_step") as state:
    loaded_step = state.step
    for step in state.steps(6):
        value.copy_(torch.full([10**4], step + 1.0))
        if (loaded_step, step, dist.get_rank()) == (0, 3, 1):
            raise torch.AcceleratorError("CUDA error: unspecified launch failure")
        if step == 5:
            (OUT / "trained").touch()
raylaunch.State.load(OUT / "run", {"value": value}, step=loaded_step)
say(f"saved-{RANK}", [loaded_step, value.cpu().unique().tolist()])
dist.destroy_process_group()
"""


def test_a_script_trains_during_the_checkpoint_after_a_cuda_error(script):
    run = script("--nnodes=2 --nproc-per-node=1 --max-restarts=2 --preload=torch", SLOW_STORAGE, on=["two", "three"])
    assert run.exit_code() == 0, run.stderr
    assert said(run, "saved-0") == said(run, "saved-1") == [3, [3]]
