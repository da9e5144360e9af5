"""Trains on a shard of Ray Data, under either `TorchTrainer`. See `train_ddp.py` for the files in the folder.

If the folder has the file `exact`, the batches come from `State.loader`. Otherwise, a restart begins the epoch again.
"""

import itertools
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import ray.train
import torch.distributed as dist

import raylaunch
from benchmarks.programs.train_ddp import IDLE_SECONDS, Training, all_see, note_first_step, write

GLOBAL_BATCH_SIZE = 600
EPOCHS = 3
#: After this number of batches, the ranks wait until they are killed, or until the file `go` exists.
WAITING_BATCH = 5


def batches(folder: str, training: Training) -> Iterator[tuple[int, Any]]:
    """Yield each batch with its epoch."""
    shard = ray.train.get_dataset_shard("train")
    if not Path(folder, "exact").exists():
        for epoch in range(EPOCHS):
            batch_size = GLOBAL_BATCH_SIZE // dist.get_world_size()
            yield from zip(itertools.repeat(epoch), shard.iter_torch_batches(batch_size=batch_size))
        return

    with raylaunch.State({"model": training.model, "optimizer": training.optimizer}, overhead="every_step") as state:
        loader = state.loader(shard, global_batch_size=GLOBAL_BATCH_SIZE, id_column="id")
        for epoch in state.epochs(EPOCHS):
            yield from zip(itertools.repeat(epoch), loader)


def train(folder: str) -> None:
    training = Training()
    last_step_times = {}
    for epoch, _batch in batches(folder, training):
        training.step()
        last_step_times[epoch] = time.monotonic()
        if training.steps == 1:
            note_first_step(folder, step=training.steps)
        while training.steps == WAITING_BATCH and not all_see(Path(folder, "go")):
            time.sleep(IDLE_SECONDS)
    write(f"{folder}/epoch.json", last_step_times[EPOCHS - 1] - last_step_times[EPOCHS - 2])
