"""Elastic training in one file: one or two workers, DDP, and State."""

from __future__ import annotations

import tempfile

import ray
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import raylaunch


def train(folder: str, steps: int) -> float:
    digits = load_digits()
    data = TensorDataset(torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target))
    model = DistributedDataParallel(nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    state = raylaunch.State({"model": model, "optimizer": optimizer}, path=folder)
    loader = DataLoader(data, batch_sampler=state.batches(len(data), global_batch_size=64))
    for _step, (images, labels) in zip(state.steps(steps), loader, strict=False):
        loss = nn.functional.cross_entropy(model(images), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    images, labels = data.tensors
    return float((model(images).argmax(1) == labels).float().mean())


if __name__ == "__main__":
    # Starts Ray on this machine. On a cluster, leave this out, and choose a folder that all nodes share.
    ray.init(address="local", num_cpus=2, include_dashboard=False)
    with tempfile.TemporaryDirectory() as folder:
        result = raylaunch.run(train, args=(folder, 150), num_workers=(1, 2))
    print(f"{result.world_size} workers, {result.restarts} restarts, {result[0]:.1%} of the images recognised")
