"""The function of the project's README, under `raylaunch.run` with State, or under `mp.spawn` without State.

python linear.py FOLDER LAUNCHER
"""

import sys
from collections.abc import Iterable

import torch
import torch.distributed as dist

from benchmarks.programs.train_ddp import note_first_step

RANKS = 2
STEPS = 100


def train(folder: str, *, uses_state: bool) -> None:
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(10, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    steps: Iterable[int] = range(STEPS)
    if uses_state:
        import raylaunch

        steps = raylaunch.State({"model": model, "optimizer": optimizer}).steps(STEPS)

    for step in steps:
        inputs = torch.randn(64, 10)
        loss = torch.nn.functional.mse_loss(model(inputs), inputs.sum(dim=1, keepdim=True))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if step == 0:
            note_first_step(folder, step=1)


def train_after_spawn(rank: int, folder: str) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=RANKS)
    train(folder, uses_state=False)
    dist.destroy_process_group()


def main(folder: str, launcher: str) -> None:
    if launcher == "raylaunch":
        import raylaunch

        raylaunch.run(train, args=(folder,), kwargs={"uses_state": True}, num_workers=RANKS)
    else:
        torch.multiprocessing.spawn(train_after_spawn, args=(folder,), nprocs=RANKS)


if __name__ == "__main__":
    main(*sys.argv[1:])
