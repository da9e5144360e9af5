"""Logs to TensorBoard and MLflow on rank 0, as docs/how-to/trackers.md has it, and reads the curves at the end."""

from __future__ import annotations

from pathlib import Path

import mlflow
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.utils.tensorboard import SummaryWriter

import raylaunch
from tests.frameworks.programs.training import STEPS, in_step, write

#: The deadly step is the fifth: the fourth is made and logged twice.
SAVE_EVERY = 3


def train(folder: str) -> dict[str, list[int]]:
    """Return the steps in the curve of each tracker."""
    context = raylaunch.get_context()
    checkpoint = Path(folder, "checkpoint")
    first = int(checkpoint.read_text()) if checkpoint.exists() else 0

    writer = SummaryWriter(f"{folder}/tensorboard/{context.run_id}", purge_step=first)
    mlflow.set_experiment("digits")
    found = mlflow.search_runs(filter_string=f"tags.raylaunch = '{context.run_id}'", output_format="list")
    with mlflow.start_run(run_id=found[0].info.run_id if found else None, tags={"raylaunch": context.run_id}) as run:
        for step in range(first, STEPS):
            in_step(step + 1, folder)
            writer.add_scalar("loss", 1 / (step + 1), step)
            mlflow.log_metric("loss", 1 / (step + 1), step=step)
            if (step + 1) % SAVE_EVERY == 0:
                write(checkpoint, str(step + 1))
    writer.close()

    events = EventAccumulator(writer.log_dir).Reload()
    metrics = mlflow.MlflowClient().get_metric_history(run.info.run_id, "loss")
    return {"tensorboard": [one.step for one in events.Scalars("loss")], "mlflow": [one.step for one in metrics]}
