"""`State` copies tensors and the generator from a rank's own GPU, and back."""

from __future__ import annotations

from command_lines import said

SCRIPT = """
import torch, torch.distributed as dist, raylaunch
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("gloo")
restart = os.environ["TORCHELASTIC_RESTART_COUNT"]
value = torch.tensor([0.0]).cuda()
state = raylaunch.State({}, per_rank={"value": value}, path="checkpoints")
for step in state.steps(2):
    value.copy_(torch.tensor([10.0 * int(RANK) + step]))
    torch.cuda.manual_seed(7 + int(RANK))
say(f"value-{restart}-{RANK}", [value.item(), torch.cuda.initial_seed(), state["value"] is value])
dist.barrier()
sys.exit(restart == "0")
"""


def test_a_gpus_state_survives_a_restart(script):
    run = script("--nproc-per-node=2 --max-restarts=1", SCRIPT, on=["two"])
    assert run.exit_code() == 0, run.stderr
    assert [said(run, f"value-1-{rank}") for rank in range(2)] == [[1.0, 7, True], [11.0, 8, True]]
