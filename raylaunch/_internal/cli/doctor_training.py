"""The short training run with which `raylaunch doctor` tests a process group, State and a recovery.

The ranks train with DDP, and the last rank pauses halfway. The doctor kills it once the spares are ready. The spares
resume from State's snapshots, and finish the training. They then repeat the whole training run without State or a
failure, and compare the weights.

The functions import torch themselves, because the doctor must also work where torch can't be imported.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import TYPE_CHECKING

from raylaunch._context import get_context

if TYPE_CHECKING:
    from torch.nn.parallel import DistributedDataParallel
    from torch.optim import Optimizer

STEPS = 20
KILLED_STEP = 10
#: The newest snapshots may be incomplete at the kill. An earlier step means lost snapshots, or an unplanned failure.
EARLIEST_RESUMED_STEP = KILLED_STEP - 2
#: GPUs and collectives may add numbers in a different order after a restart. The model therefore uses float64, whose
#: rounding errors are far below this limit, whereas a lost step or a lost momentum is far above it.
TOLERANCE = 1e-9
FEATURES = 64
BATCH_SIZE = 8


def train_and_compare() -> tuple[int, float]:
    """Return the step at which this rank has resumed, and the largest difference from the undisturbed weights."""
    import torch.distributed as dist

    from raylaunch.state._state import State

    context = get_context()
    context.report({"device": "CPU" if context.device.type == "cpu" else _describe_gpu()})
    is_killed_rank = context.generation == 1 and context.rank == context.world_size - 1

    model, optimizer = _set_up()
    with State({"model": model, "optimizer": optimizer}, overhead="every_step") as state:
        resumed_step = state.step
        for step in state.steps(STEPS):
            _train_step(model, optimizer)
            if is_killed_rank and step == KILLED_STEP:
                context.report({"awaits_kill": True})
                threading.Event().wait()

    undisturbed_model, undisturbed_optimizer = _set_up()
    for _ in range(STEPS):
        _train_step(undisturbed_model, undisturbed_optimizer)

    # A faulty all-reduce would affect both models alike. The mean over all ranks exposes such a fault.
    expected_weights = undisturbed_model.module.weight.detach() / context.world_size
    dist.all_reduce(expected_weights)
    return resumed_step, (model.module.weight - expected_weights).abs().max().item()


def _set_up() -> tuple[DistributedDataParallel, Optimizer]:
    import torch

    torch.manual_seed(get_context().rank)  # Each rank draws its own batches, and DDP broadcasts rank 0's weights.
    layer = torch.nn.Linear(FEATURES, FEATURES, bias=False, device=get_context().device, dtype=torch.float64)
    return torch.nn.parallel.DistributedDataParallel(layer), torch.optim.SGD(layer.parameters(), lr=0.1, momentum=0.9)


def _train_step(model: DistributedDataParallel, optimizer: Optimizer) -> None:
    batch = model.module.weight.new_empty(BATCH_SIZE, FEATURES).normal_()
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def _describe_gpu() -> str:
    import torch

    toolkit = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    nccl_version = ".".join(str(number) for number in torch.cuda.nccl.version())
    driver_file = Path("/sys/module/nvidia/version")
    driver_version = driver_file.read_text().strip() if driver_file.exists() else "unknown"
    return f"{torch.cuda.get_device_name()} ({toolkit}, NCCL {nccl_version}, driver {driver_version})"
