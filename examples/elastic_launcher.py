"""ElasticLauncher: two ranks fit a line. If the launch is stopped early, they save a checkpoint first.

With --eager, the same script runs in one process, without Ray, for debugging.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import torch
from torch.nn.parallel import DistributedDataParallel

from raylaunch import ElasticLauncher
from raylaunch.elastic import split_batch

STEPS = 300


def fit(launcher: ElasticLauncher, checkpoint: Path) -> float:
    torch.manual_seed(0)
    device = launcher.assigned_device
    x = torch.linspace(-1, 1, 64, device=device).unsqueeze(1)
    model = DistributedDataParallel(torch.nn.Linear(1, 1).to(device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    mine = split_batch(x)  # the process group already exists: each rank takes its part

    def save() -> None:
        if launcher.rank == 0:
            torch.save(model.module.state_dict(), checkpoint)

    step = 0
    while step < STEPS and launcher.between_steps(step, STEPS, save=save):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(mine), 3 * mine + 1).backward()
        optimizer.step()
        step += 1
    if step == STEPS:
        save()
    return float(model.module.weight.item())


if __name__ == "__main__":
    eager = "--eager" in sys.argv
    if not eager:
        import ray

        # Starts Ray on this machine. On a cluster, leave this out, and use devices="cuda:*".
        ray.init(address="local", num_cpus=2, include_dashboard=False)
    launcher = ElasticLauncher("cpu:0-1", max_restarts=3, eager_mode=eager).freeze()
    with tempfile.TemporaryDirectory() as folder:
        checkpoint = Path(folder, "line.pt")
        slopes = launcher(fit, launcher, checkpoint)
        saved = float(torch.load(checkpoint)["weight"].item())
    print(f"slopes by rank: {[round(slope, 3) for slope in slopes]}; in the checkpoint: {saved:.3f}")
    assert all(abs(slope - 3) < 0.01 for slope in [*slopes, saved])
