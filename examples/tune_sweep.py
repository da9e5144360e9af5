"""A hyperparameter sweep with Ray Tune's ASHA scheduler. Each trial is an elastic run that reads from Ray Data.

A rank is killed in one of the trials, and that trial recovers. The example needs `pip install "ray[data,train,tune]"`,
and `pip install pyroaring`.
"""

from __future__ import annotations

import os
import signal
import tempfile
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

STEPS = 40
REPORT_EVERY = 10


def make_points(batch: dict[str, Any]) -> dict[str, Any]:
    """Turn a batch of row numbers into points on the line y = 3x + 1."""
    x = np.sin(batch["id"], dtype=np.float32)[:, None]
    return {"id": batch["id"], "x": x, "y": 3 * x + 1}


def train(lr: float) -> None:
    context = raylaunch.get_context()
    model = DistributedDataParallel(nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    with raylaunch.State({"model": model, "optimizer": optimizer}, overhead="every_step") as state:
        loader = state.loader(context.get_dataset_shard("train"), global_batch_size=64, id_column="id")
        for step, batch in zip(state.steps(STEPS), loader.endless(), strict=False):
            # Simulate one failure in the trial with the higher learning rate.
            is_victim = lr == 0.1 and context.rank == 0 and context.restart_count == 0
            if is_victim and step == 15:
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
        # Without spare workers, a laptop runs fewer processes, but recoveries are slower.
        spares=0,
        datasets={"train": ray.data.range(4096, override_num_blocks=2).map_batches(make_points)},
        # `tune.report` raises SystemExit if Tune stops the trial.
        on_report=lambda report: tune.report(dict(report.metrics)),
    )


if __name__ == "__main__":
    # Start Ray on this machine, with three CPUs for a trial and one for Ray Data. On a cluster, omit this line.
    ray.init(address="local", num_cpus=4, include_dashboard=False)

    # The first bundle is for the trial function, and each further bundle is for one worker.
    bundles = tune.PlacementGroupFactory([{"CPU": 1}] + [{"CPU": 1}] * 2)
    asha = ASHAScheduler(time_attr="steps", max_t=STEPS, grace_period=REPORT_EVERY, reduction_factor=2)
    with tempfile.TemporaryDirectory() as directory:
        results = tune.Tuner(
            tune.with_resources(trial, bundles),
            param_space={"lr": tune.grid_search([0.1, 0.001])},
            tune_config=tune.TuneConfig(metric="loss", mode="min", scheduler=asha, max_concurrent_trials=1),
            run_config=tune.RunConfig(storage_path=directory, verbose=0),
        ).fit()

    for result in results:
        if result.error:
            raise result.error
        print("lr {config[lr]}: {steps} steps, {restarts} restarts, loss {loss:.3f}".format(**result.metrics))
