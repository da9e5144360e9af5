"""A minimal run: two workers sum their ranks with an all-reduce, and this process prints their return values."""

from __future__ import annotations

import torch
import torch.distributed as dist

import raylaunch


def hello() -> str:
    context = raylaunch.get_context()
    total = torch.tensor(context.rank)
    dist.all_reduce(total)  # raylaunch has already initialized the process group.
    return f"rank {context.rank} of {context.world_size} on {context.device}: the sum of all ranks is {total.item()}"


if __name__ == "__main__":
    for line in raylaunch.run(hello, num_workers=2):
        print(line)
