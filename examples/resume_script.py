"""A script for `raylaunch run` that continues after a failure. The tutorial shows this by killing one of its ranks.

raylaunch run --standalone --nproc-per-node=3 --no-use-gpu --max-restarts=3 examples/resume_script.py
"""

import os
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import raylaunch

dist.init_process_group("gloo")
rank = dist.get_rank()
world_size = dist.get_world_size()

model = DistributedDataParallel(nn.Linear(10, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.003)
# After a restart, State restores the model and the optimizer.
state = raylaunch.State({"model": model, "optimizer": optimizer})

# Print the process IDs, so that you can kill a rank.
pids = [0] * world_size
dist.all_gather_object(pids, os.getpid())
if rank == 0:
    print(f"step {state.step}: {world_size} ranks train, in the processes {pids}", flush=True)

for step in state.steps(400):
    inputs = torch.randn(64, 10)
    loss = nn.functional.mse_loss(model(inputs), inputs.sum(dim=1, keepdim=True))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    time.sleep(0.1)  # Simulate the step time of a larger model.
    if rank == 0 and (step + 1) % 50 == 0:
        print(f"step {step + 1}: loss {loss.item():.4f}", flush=True)

dist.destroy_process_group()
