"""A sweep with Tune's ASHA over elastic runs that read with Ray Data. A rank is killed in one trial, which goes on.

Needs `pip install "ray[data,train,tune]"`.
"""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Iterator
from typing import Any

import numpy as np
import ray
import ray.data
import torch
from ray import tune
from ray.tune.schedulers import ASHAScheduler
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import raylaunch

STEPS, REPORT_EVERY = 40, 10


def points(batch: dict[str, Any]) -> dict[str, Any]:
    x = np.sin(batch["id"], dtype=np.float32)[:, None]
    return {"x": x, "y": 3 * x + 1}


def train(lr: float) -> None:
    context = raylaunch.get_context()

    def batches() -> Iterator[dict[str, torch.Tensor]]:
        while True:  # one epoch after another
            yield from context.dataset_shard("train").iter_torch_batches(batch_size=64 // context.world_size)

    model = DistributedDataParallel(nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    with raylaunch.State({"model": model, "optimizer": optimizer}, overhead=1) as state:
        for step, batch in zip(state.steps(STEPS), batches(), strict=False):
            if (lr, step, context.rank, context.restart_count) == (0.1, 15, 0, 0):  # a failure, for the demonstration
                os.kill(os.getpid(), signal.SIGKILL)
            loss = nn.functional.mse_loss(model(batch["x"]), batch["y"])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if context.rank == 0 and (step + 1) % REPORT_EVERY == 0:
                context.report({"loss": loss.item(), "steps": step + 1, "restarts": context.restart_count})


def trial(config: dict[str, float]) -> None:
    ray.data.DataContext.get_current().enable_progress_bars = False
    raylaunch.run(
        train,
        args=(config["lr"],),
        num_workers=(1, 2),
        spares=0,  # fewer processes for a laptop, and slower recoveries
        datasets={"train": ray.data.range(4096, override_num_blocks=2).map_batches(points)},
        on_report=lambda report: tune.report(dict(report.metrics)),  # raises SystemExit if Tune stops the trial
    )


if __name__ == "__main__":
    # Starts Ray on this machine: three CPUs for a trial, and one for Ray Data. On a cluster, leave this out.
    ray.init(address="local", num_cpus=4, include_dashboard=False)
    bundles = tune.PlacementGroupFactory([{"CPU": 1}] + [{"CPU": 1}] * 2)  # the trial's own, and one for each worker
    asha = ASHAScheduler(time_attr="steps", max_t=STEPS, grace_period=REPORT_EVERY, reduction_factor=2)
    with tempfile.TemporaryDirectory() as folder:
        results = tune.Tuner(
            tune.with_resources(trial, bundles),
            param_space={"lr": tune.grid_search([0.1, 0.001])},
            tune_config=tune.TuneConfig(metric="loss", mode="min", scheduler=asha, max_concurrent_trials=1),
            run_config=tune.RunConfig(storage_path=folder, verbose=0),
        ).fit()
    for result in results:
        if result.error:
            raise result.error
        print("lr {config[lr]}: {steps} steps, {restarts} restarts, loss {loss:.3f}".format(**result.metrics))
