"""`State` copies tensors from a rank's own GPU, and back."""

from __future__ import annotations

import pytest

from tests.helpers.command_lines import said

pytestmark = pytest.mark.nightly

#: The steps run on a stream of their own, which neither waits for the default stream nor is waited for.
#: The State isn't closed, because that would take another snapshot and release the pinned memory.
OWN_STREAM = """
import ctypes, gc, torch, torch.distributed as dist, raylaunch
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("gloo")
def simulated(name):
    return ctypes.c_long.in_dll(ctypes.CDLL(None), f"simulated_{name}").value
value = torch.tensor([0.0]).cuda()
state = raylaunch.State({}, per_rank={"value": value}, overhead="every_step")  # no snapshot is skipped, at any pace
say(f"seed-{os.environ['TORCHELASTIC_RESTART_COUNT']}-{RANK}", torch.cuda.initial_seed())
if state.step:
    say(f"loaded-{RANK}", [state.step, len(value), value.cpu().unique().tolist()])
    sys.exit()
results = [torch.full([size], 10.0 * int(RANK) + step + 1).cuda() for step, size in enumerate([1, 10**6, 10**6])]
stream = torch.cuda.Stream()
for step in state.steps(9):
    with torch.cuda.stream(stream):
        if step == 1:  # outgrows its slot
            value.data = torch.empty(10**6, device="cuda")
        value.copy_(results[step])
    if step == 2:
        stream.synchronize()
        break
if not (child := os.fork()):  # as a loader does
    del state
    gc.collect()
    os._exit(0)
seen = [os.waitpid(child, 0)[1], simulated("side_stream_bytes"), simulated("registered_ranges")]
del state
while gc.collect() or simulated("registered_ranges"):  # State's thread may still refer to it
    time.sleep(0.01)
say(f"seen-{RANK}", seen)
dist.barrier()
sys.exit(1)
"""


@pytest.mark.usefixtures("asynchronous_gpus")
def test_a_snapshot_is_copied_to_pinned_memory_between_the_steps_of_any_stream(script):
    run = script("--nproc-per-node=2 --max-restarts=1 --preload=torch", OWN_STREAM, on=["two"])
    assert run.exit_code() == 0, run.stderr
    for rank in range(2):
        assert said(run, f"loaded-{rank}") == [2, 10**6, [10.0 * rank + 2]]
        childs_status, side_stream_bytes, pinned_slots = said(run, f"seen-{rank}")
        assert (childs_status, side_stream_bytes, pinned_slots) == (0, 4 + 4 + 4 * 10**6, 2)
    assert said(run, "seed-0-0") == said(run, "seed-1-0") != said(run, "seed-1-1")


#: Rank 0's host runs ahead of its GPU, which waits for rank 1.
RUNS_AHEAD = """
import torch, torch.distributed as dist, raylaunch
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
value, other = torch.tensor([0.0]).cuda(), torch.tensor([0.0]).cuda()
state = raylaunch.State({}, per_rank={"value": value}, overhead="every_step")
if state.step:
    say(f"loaded-{RANK}", value.item())
    sys.exit()
dist.all_reduce(other)  # the first one blocks the host
for step in state.steps(4):
    value.copy_(torch.tensor([step + 1.0]))
    other.add_(1)  # a kernel raises the last error of its thread
    if RANK == "1":
        wait_for(f"enqueued-{step}")
        time.sleep(0.5)
    dist.all_reduce(other)
    if RANK == "0":
        say(f"enqueued-{step}")
page = state._loop._meter._page
import statistics
copy = statistics.median_low(state._loop._saver._snapshotter._copy_durations)
say(f"times-{RANK}", {"copy": copy, "training": page.loop_seconds - page.blocked})
wait_for(f"times-{1 - int(RANK)}")
sys.exit(1)
"""


@pytest.mark.usefixtures("asynchronous_gpus")
def test_snapshots_work_unpinned_and_the_pace_counts_the_gpus_work_as_the_steps(script, nodes):
    nodes["two"].inject("cudaHostRegister", 2)
    run = script("--nproc-per-node=2 --max-restarts=1 --preload=torch", RUNS_AHEAD, on=["two"])
    assert run.exit_code() == 0, run.stderr
    assert [said(run, f"loaded-{rank}") for rank in range(2)] == [4.0, 4.0]
    assert (run.stdout + run.stderr).count("can't be pinned") == 1
    times = said(run, "times-0")
    assert 0 < times["copy"] < 0.5
    assert times["training"] >= 1.0


#: Only copies between equal strides are defined on asynchronous GPUs, so the values show that no copy reordered them.
#: The loop is left early and the State isn't closed, because the last checkpoint would look for NaN with a kernel.
CHANNELS_LAST = """
import torch, torch.distributed as dist, raylaunch
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("gloo")

def numbers(first):
    return torch.arange(first, first + 24.0).view(2, 3, 2, 2).contiguous(memory_format=torch.channels_last).cuda()

def describe(tensor):
    return [tensor.stride(), str(tensor.device), tensor.detach().cpu().flatten().tolist()]

def train(name, path):
    model = torch.nn.ParameterDict({"weight": torch.nn.Parameter(numbers(0))})
    weight = model["weight"]
    optimizer = torch.optim.Adam(model.parameters())
    options = {"save_interval_seconds": 0, "overhead": "every_step"}
    state = raylaunch.State({"model": model, "optimizer": optimizer, "late": None}, path=path, **options)
    if not state.step:
        for step in state.steps(9):
            if step == 0:
                weight.detach().copy_(numbers(100))
                optimizer.state[weight].update(step=torch.tensor(1.0), exp_avg=numbers(200), exp_avg_sq=numbers(300))
                state["late"] = numbers(400)
            if step == 2:  # The snapshot of step 1 is committed, and the checkpoint of that step is being written.
                while not list(Path(path).glob("*/.committed")):
                    time.sleep(0.01)
                break
    moments = optimizer.state[weight]
    tensors = [weight, moments["exp_avg"], moments["exp_avg_sq"], state["late"]]
    say(f"{name}-{RANK}", [describe(tensor) for tensor in tensors])

is_first_start = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
if is_first_start:
    train("saved", "checkpoints")
else:
    train("memory", "checkpoints")
    train("checkpoint", "/proc/self/cwd/checkpoints")  # Another absolute path has no snapshots.
dist.barrier()
sys.exit(is_first_start)
"""


@pytest.mark.usefixtures("asynchronous_gpus")
def test_channels_last_tensors_keep_their_strides_device_and_values(script):
    run = script("--nproc-per-node=2 --max-restarts=1 --preload=torch._dynamo", CHANNELS_LAST, on=["two"])
    assert run.exit_code() == 0, run.stderr
    for rank in range(2):
        expected = [[[12, 1, 6, 3], f"cuda:{rank}", list(range(first, first + 24))] for first in (100, 200, 300, 400)]
        for name in ("saved", "memory", "checkpoint"):
            assert said(run, f"{name}-{rank}") == expected, name
    output = run.stdout + run.stderr
    assert "continuing from the snapshot" in output
    assert "continuing from the checkpoint" in output
    assert "differ from the saved state" not in output


#: A simulated copy within a GPU stays pending until its stream is synchronized, and the host can read the GPU's memory.
#: The writer is held back until the training has enqueued such a copy.
PENDING_WORK = """
import ctypes, threading, torch, raylaunch
from raylaunch.state._saving.checkpoints.storage import CheckpointStore
is_enqueued = threading.Event()
write = CheckpointStore.write
CheckpointStore.write = lambda *args: is_enqueued.wait() and write(*args)

source = torch.tensor([1.0]).cuda()
target = torch.tensor([0.0]).cuda()
result = ctypes.c_float.from_address(target.data_ptr())
options = {"save_interval_seconds": 0, "overhead": "no_regular_snapshots"}
state = raylaunch.State({}, per_rank={"value": torch.ones(10**6).cuda()}, path="checkpoints", **options)
for step in state.steps(9):
    if step == 3:
        target.copy_(source)
        is_enqueued.set()
        while not list(Path("checkpoints").glob("*/.committed")):
            time.sleep(0.01)
        after_checkpoint = result.value
        torch.cuda.current_stream().synchronize()
        say("results", [after_checkpoint, result.value])
        break
"""


@pytest.mark.usefixtures("asynchronous_gpus")
def test_a_background_checkpoint_does_not_synchronize_the_trainings_stream(script):
    run = script("--nproc-per-node=1", PENDING_WORK, on=["two"])
    assert run.exit_code() == 0, run.stderr
    assert said(run, "results") == [0.0, 1.0]
