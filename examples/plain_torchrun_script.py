"""An ordinary torchrun script that doesn't import raylaunch. Either command runs it, and the second uses Ray.

torchrun      --standalone --nproc-per-node=2 --max-restarts=3 examples/plain_torchrun_script.py digits.pt
raylaunch run --standalone --nproc-per-node=2 --max-restarts=3 examples/plain_torchrun_script.py digits.pt

Each rank takes a GPU if the machine has GPUs. So with a single GPU, write --nproc-per-node=1.
"""

from __future__ import annotations

import os
import sys

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def main(checkpoint: str, epochs: int = 5) -> None:
    use_gpu = torch.cuda.is_available()
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if use_gpu else torch.device("cpu")
    if use_gpu:
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if use_gpu else "gloo")

    digits = load_digits()
    data = TensorDataset(torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target))
    sampler: DistributedSampler[TensorDataset] = DistributedSampler(data, seed=0)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)).to(device)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    first_epoch = 0
    # After a failure, the script starts again from the top and resumes from the checkpoint.
    if os.path.exists(checkpoint):
        saved_state = torch.load(checkpoint, map_location=device)
        model.load_state_dict(saved_state["model"])
        optimizer.load_state_dict(saved_state["optimizer"])
        first_epoch = saved_state["epoch"]

    ddp_model = DistributedDataParallel(model)
    for epoch in range(first_epoch, epochs):
        sampler.set_epoch(epoch)
        for images, labels in DataLoader(data, batch_size=32, sampler=sampler):
            loss = nn.functional.cross_entropy(ddp_model(images.to(device)), labels.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()

        if dist.get_rank() == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch + 1}
            # Write and then rename, so that a failure never leaves a partial checkpoint.
            torch.save(state, f"{checkpoint}.new")
            os.replace(f"{checkpoint}.new", checkpoint)
            print(f"epoch {epoch + 1} of {epochs}, {dist.get_world_size()} ranks: loss {loss.item():.3f}", flush=True)

    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
