"""Fit a line on two ranks with `ElasticLauncher`. If the launch is stopped early, rank 0 saves a checkpoint first.

With --eager, the same script runs in one process, without Ray, for debugging.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import torch
from torch.nn.parallel import DistributedDataParallel

from raylaunch.elastic import ElasticLauncher, split_batch

STEPS = 300


def fit(launcher: ElasticLauncher, checkpoint: Path) -> float:
    """Fit the line y = 3x + 1, and return the learned slope. The launcher has already initialized the process group."""
    torch.manual_seed(0)
    device = launcher.assigned_device
    all_inputs = torch.linspace(-1, 1, 64, device=device).unsqueeze(1)
    model = DistributedDataParallel(torch.nn.Linear(1, 1).to(device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    inputs = split_batch(all_inputs)  # Each rank trains on its own part of the batch.
    targets = 3 * inputs + 1

    def save() -> None:
        if launcher.rank == 0:
            torch.save(model.module.state_dict(), checkpoint)

    step = 0
    # If the ranks must exit early, `between_steps` calls `save` and returns False.
    while step < STEPS and launcher.between_steps(step, STEPS, save=save):
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        step += 1

    if step == STEPS:
        save()
    return float(model.module.weight.item())


if __name__ == "__main__":
    eager = "--eager" in sys.argv
    # On a cluster with GPUs, use the devices "cuda:*".
    launcher = ElasticLauncher("cpu:0-1", max_restarts=3, eager_mode=eager).freeze()
    with tempfile.TemporaryDirectory() as directory:
        checkpoint = Path(directory, "line.pt")
        # This calls fit(launcher, checkpoint) on every rank.
        slopes = launcher(fit, launcher, checkpoint)
        saved_slope = float(torch.load(checkpoint)["weight"].item())

    print(f"slopes by rank: {[round(slope, 3) for slope in slopes]}; in the checkpoint: {saved_slope:.3f}")
    assert all(abs(slope - 3) < 0.01 for slope in [*slopes, saved_slope])
