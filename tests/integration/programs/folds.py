"""A program with one process group for each fold. For functions and, as a script, for `raylaunch run`."""

from __future__ import annotations

import datetime as dt
import os
import time

import torch
import torch.distributed as dist

import raylaunch

#: The world size of each fold. The last rank skips the smaller one.
SIZES = (3, 3, 2, 3, 3)


def train(*, fails_once: bool) -> list[int]:
    """Return how many ranks each fold's group and its subgroup had."""
    context, sizes = raylaunch.get_context(), []
    for fold, size in enumerate(SIZES):
        if context.rank >= size:
            continue
        if context.rank == fold % size:
            time.sleep(0.2)  # the others find the addresses of its previous group in the store
        if not dist.is_initialized():  # a function's first group exists
            address = f"tcp://{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}" if fold % 2 else "env://"
            dist.init_process_group("gloo", address, dt.timedelta(seconds=60), size, context.rank)
        if context.rank == fold % 2:
            time.sleep(0.2)
        pair = dist.new_group([0, 1])
        for group in (None, pair) if context.rank < 2 else (None,):
            count = torch.ones(1)
            dist.all_reduce(count, group=group)
            sizes.append(int(count))
        if size == context.world_size:
            assert context.between_steps(fold)
        if fails_once and (context.generation, context.rank, fold) == (1, 1, 1):
            raise ValueError("once more")
        dist.destroy_process_group()
    return sizes


if __name__ == "__main__":
    print("sizes:", train(fails_once=True))
