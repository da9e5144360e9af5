"""Elastic training in one file: DDP on one or two workers, with `raylaunch.State` to resume after a failure."""

from __future__ import annotations

import tempfile

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import raylaunch


def train(checkpoint_dir: str, epochs: int) -> float:
    """Train until the accuracy reaches 98% or the epochs are over, and return the accuracy."""
    digits = load_digits()
    all_images = torch.tensor(digits.data, dtype=torch.float32) / 16
    all_labels = torch.tensor(digits.target)

    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.9)

    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "accuracy": 0.0}
    with raylaunch.State(entries, path=checkpoint_dir) as state:
        loader = state.loader(TensorDataset(all_images, all_labels), global_batch_size=64)
        for _epoch in state.epochs(epochs):
            for _index, batches in loader.steps():
                for (images, labels), weight in batches:
                    loss = nn.functional.cross_entropy(model(images), labels)
                    (loss * weight).backward()
                optimizer.step()
                optimizer.zero_grad()
            scheduler.step()

            with torch.no_grad():
                predictions = model(all_images).argmax(dim=1)
                accuracy = (predictions == all_labels).float().mean()
            torch.distributed.broadcast(accuracy, src=0)  # All ranks must leave the loop together.
            state["accuracy"] = accuracy.item()
            if state["accuracy"] >= 0.98:
                break
    return float(state["accuracy"])


if __name__ == "__main__":
    # On a cluster, choose a directory that all nodes share.
    with tempfile.TemporaryDirectory() as checkpoint_dir:
        result = raylaunch.run(train, args=(checkpoint_dir, 10), num_workers=(1, 2))
    print(f"{result.world_size} workers, {result.restart_count} restarts, {result[0]:.1%} of the images recognized")
