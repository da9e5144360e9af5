"""Elastic training in one file: one or two workers, DDP, and State."""

from __future__ import annotations

import tempfile

import ray
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import raylaunch


def train(folder: str, epochs: int) -> float:
    digits = load_digits()
    all_images = torch.tensor(digits.data, dtype=torch.float32) / 16
    all_labels = torch.tensor(digits.target)
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.9)

    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "accuracy": 0.0}
    with raylaunch.State(entries, path=folder) as state:
        loader = state.loader(TensorDataset(all_images, all_labels), global_batch_size=64)
        for _epoch in state.epochs(epochs):
            for _index, (images, labels) in loader:
                loss = nn.functional.cross_entropy(model(images), labels)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
            scheduler.step()

            with torch.no_grad():
                accuracy = (model(all_images).argmax(1) == all_labels).float().mean()
            torch.distributed.broadcast(accuracy, src=0)  # All ranks must leave the loop together.
            state["accuracy"] = accuracy.item()
            if state["accuracy"] >= 0.98:
                break
    return float(state["accuracy"])


if __name__ == "__main__":
    # Starts Ray on this machine. On a cluster, leave this out, and choose a folder that all nodes share.
    ray.init(address="local", num_cpus=2, include_dashboard=False)
    with tempfile.TemporaryDirectory() as folder:
        result = raylaunch.run(train, args=(folder, 10), num_workers=(1, 2))
    print(f"{result.world_size} workers, {result.restarts} restarts, {result[0]:.1%} of the images recognised")
