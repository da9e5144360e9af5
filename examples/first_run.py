"""A script for `raylaunch run` that continues after a failure. docs/start.md kills one of its ranks."""

import os
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import raylaunch

dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
model = DistributedDataParallel(nn.Linear(10, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.003)
state = raylaunch.State({"model": model, "optimizer": optimizer})  # after a restart, this restores both

processes = [0] * ranks
dist.all_gather_object(processes, os.getpid())
if rank == 0:
    print(f"step {state.step}: {ranks} ranks train, in the processes {processes}", flush=True)

for step in state.steps(400):
    inputs = torch.randn(64, 10)
    loss = nn.functional.mse_loss(model(inputs), inputs.sum(dim=1, keepdim=True))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    time.sleep(0.1)  # a real model takes longer, too
    if rank == 0 and (step + 1) % 50 == 0:
        print(f"step {step + 1}: loss {loss.item():.4f}", flush=True)
dist.destroy_process_group()
