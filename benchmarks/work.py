"""The ranks' code, which is the same for every peer. It records its own times, so that no launcher has to provide them.

After the first all-reduce of its group, each rank writes a file. Times are `time.monotonic()`, which is the same clock
for all processes of a machine (CLOCK_MONOTONIC).

    torchrun ... -m benchmarks.work FOLDER TASK
"""

from __future__ import annotations

import os
import sys
import time

import torch
import torch.distributed as dist

from benchmarks.peers import Order, write

#: The time between two all-reduces of `idle`, in seconds. It leaves the cores to the launcher.
IDLE_SECONDS = 0.02
#: For `digits`: the number of untimed steps at first, the number of timed windows, and the steps in each.
WARM_STEPS, WINDOWS, WINDOW_STEPS = 30, 3, 200
#: The batch size of all ranks together.
GLOBAL_BATCH = 96


def idle(folder: str) -> None:
    """Do one all-reduce, record it, and repeat all-reduces until the file `folder`/stop exists."""
    _form()
    dist.all_reduce(torch.ones(1))
    note(folder)
    while not _agreed(folder, "stop"):
        time.sleep(IDLE_SECONDS)


def once(folder: str) -> None:
    """Do one all-reduce, and record it."""
    _form()
    dist.all_reduce(torch.ones(1))
    note(folder)


def ddp(folder: str) -> None:
    """Take one optimizer step with DDP, record it, and repeat all-reduces until the file `folder`/stop exists."""
    from torch.nn.parallel import DistributedDataParallel

    _form()
    model = DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(4, 8)).sum().backward()
    optimizer.step()
    note(folder)
    while not _agreed(folder, "stop"):
        time.sleep(IDLE_SECONDS)


def digits(folder: str) -> None:
    """Train on the handwritten digits with DDP. Once the file `folder`/go exists, time some windows of steps."""
    from sklearn.datasets import load_digits
    from torch import nn
    from torch.nn.parallel import DistributedDataParallel

    _form()
    rank, world_size = dist.get_rank(), dist.get_world_size()
    data = load_digits()
    images, labels = torch.tensor(data.data, dtype=torch.float32) / 16, torch.tensor(data.target)
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)))
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)

    def train(steps: int) -> None:
        for step in range(steps):
            order = torch.randperm(len(images), generator=torch.Generator().manual_seed(step))
            mine = order[:GLOBAL_BATCH][rank::world_size]
            loss = nn.functional.cross_entropy(model(images[mine]), labels[mine])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()

    train(WARM_STEPS)
    note(folder)
    while not _agreed(folder, "go"):
        time.sleep(IDLE_SECONDS)
    speeds = []
    for _ in range(WINDOWS):
        dist.barrier()
        started = time.monotonic()
        train(WINDOW_STEPS)
        dist.barrier()
        speeds.append(WINDOW_STEPS / (time.monotonic() - started))
    if rank == 0:
        write(os.path.join(folder, "speeds.json"), speeds)
    while not _agreed(folder, "stop"):
        time.sleep(IDLE_SECONDS)


def transformer(folder: str) -> None:
    """Train a transformer without end, and save it."""
    from benchmarks.transformer import train

    _form()
    train(Order.load(folder), lambda step: note(folder, step))


def saving_costs(folder: str) -> None:
    """Measure what it costs to save that transformer."""
    from benchmarks.transformer import costs

    _form()
    costs(Order.load(folder))


TASKS = {task.__name__: task for task in (idle, once, ddp, digits, transformer, saving_costs)}


def note(folder: str, step: int = 0) -> None:
    """Record that this rank has now done its first all-reduce, or the optimizer step with this number."""
    now = time.monotonic()
    found = {
        "rank": dist.get_rank(),
        "world_size": dist.get_world_size(),
        "pid": os.getpid(),
        "step": step,
        "at": now,
    }
    # Ranks on different hosts can have the same pid.
    write(os.path.join(folder, f"note-{dist.get_rank()}-{os.getpid()}.json"), found)


def _form() -> None:
    """Join the process group, unless the launcher has already done that."""
    if not dist.is_initialized():
        dist.init_process_group("gloo")


def _agreed(folder: str, name: str) -> bool:
    """Return whether the file exists. Rank 0 checks and sends the result, so that all see it after the same step."""
    there = torch.tensor(dist.get_rank() == 0 and os.path.exists(os.path.join(folder, name)), dtype=torch.int32)
    dist.all_reduce(there)
    return bool(there)


if __name__ == "__main__":
    TASKS[sys.argv[2]](sys.argv[1])
