"""Train with raylaunch.distutils: the same function runs on a Ray cluster, or in this process alone for debugging.

python examples/distutils_helpers.py          # two workers
python examples/distutils_helpers.py --alone  # rank 0 of 1, without Ray
"""

from __future__ import annotations

import sys

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn

import raylaunch
from raylaunch import distutils


def train(images: Tensor, labels: Tensor, steps: int) -> float:
    """Train on this rank's share of the images, and return the mean accuracy of all ranks."""
    distutils.setup({"submit": False, "world_size": None, "cpu": True, "distributed_backend": "gloo"})
    rank = distutils.get_rank()
    world_size = distutils.get_world_size()
    images = images[rank::world_size]
    labels = labels[rank::world_size]

    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    for weight in model.parameters():
        distutils.broadcast(weight, src=0)

    for step in range(1, steps + 1):
        loss = nn.functional.cross_entropy(model(images), labels)
        model.zero_grad()
        loss.backward()
        with torch.no_grad():
            for weight in model.parameters():
                mean_gradient = distutils.all_reduce(weight.grad, average=True)
                weight.sub_(0.5 * mean_gradient)
        if step % 50 == 0:
            loss = distutils.all_reduce(loss, average=True)
            if distutils.is_master():
                print(f"step {step} of {steps}, {world_size} ranks: loss {loss.item():.3f}", flush=True)

    predictions = model(images).argmax(dim=1)
    local_accuracy = (predictions == labels).float().mean().item()
    accuracy: float = distutils.all_reduce(local_accuracy, average=True)
    distutils.cleanup()
    return accuracy


if __name__ == "__main__":
    digits = load_digits()
    images = torch.tensor(digits.data, dtype=torch.float32) / 16
    labels = torch.tensor(digits.target)
    steps = 150

    if "--alone" in sys.argv:
        accuracy = train(images, labels, steps)
    else:
        result = raylaunch.run(train, args=(images, labels, steps), num_workers=2)
        accuracy = result[0]
    print(f"{accuracy:.1%} of the images recognized")
