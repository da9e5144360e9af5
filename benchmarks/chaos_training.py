"""The ranks' code for `benchmarks.chaos`: a small transformer that trains with FSDP2 and `State`.

The ranks and the driver communicate through the files of one directory, which `Files` names.
"""

from __future__ import annotations

import json
import math
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, cast

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import raylaunch
from benchmarks.programs.model import BLOCK_SIZE, GPT, load_blocks
from raylaunch.state._saving import pages

#: The seconds between two checkpoints. The interval is short, so that each outage of the storage makes a save fail.
SAVE_INTERVAL_SECONDS = 2.0
#: In the disturbed training, each step also sleeps for this many seconds, as if it were waiting for a GPU. The sleep
#: leaves CPU time to the starting processes, and lets the undisturbed training catch up quickly.
STEP_SLEEP = 0.1
GLOBAL_BATCH_SIZE = 6
TOKENS = 16
ENDLESS = 10**9


class Progress(NamedTuple):
    """The generation that has last finished a step, the step at which it resumed, and its number of finished steps."""

    generation: int = 0
    first_step: int = 0
    step: int = 0


@dataclass(frozen=True)
class Files:
    """The files of one training run."""

    directory: Path

    @property
    def storage(self) -> Path:
        """The directory that stands for a mounted file system. State's path is below this directory."""
        return self.directory / "storage"

    @property
    def stop_request(self) -> Path:
        return self.directory / "stop"

    @property
    def loading_notice(self) -> Path:
        """The file that the ranks create just before their State loads."""
        return self.directory / "loading"

    def nan_request(self, rank: int) -> Path:
        return self.directory / f"nan-{rank}"

    def write_progress(self, progress: Progress) -> None:
        draft = self.directory / f"progress-{progress.generation}"
        draft.write_text(json.dumps(progress))
        draft.replace(self.directory / "progress")

    def read_progress(self) -> Progress:
        path = self.directory / "progress"
        return Progress(*json.loads(path.read_text())) if path.exists() else Progress()


def train(files: Files, last_step: int | None = None) -> tuple[int, dict[str, torch.Tensor]]:
    """Train until `last_step`, or until the driver requests a stop. Return the number of steps, and the weights.

    The weights depend on all that State must restore: the optimizer, the scheduler, the position in the data, and the
    global random generator.
    """
    context = raylaunch.get_context()
    torch.manual_seed(0)
    model = GPT()
    fully_shard(model, mesh=init_device_mesh("cpu", (context.world_size,)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.9999)
    torch.manual_seed(context.rank)

    pages.MAX_UNREADY_BYTES = 0  # The faults must also meet the preparation of memory, as with a large state.
    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    files.loading_notice.touch()
    with raylaunch.State(
        entries, path=files.storage / "checkpoints", save_interval_seconds=SAVE_INTERVAL_SECONDS
    ) as state:
        first_step = state.step
        # The loader's worker gives each rank a child process, which must not outlive the run either.
        batches = state.loader(load_blocks(), global_batch_size=GLOBAL_BATCH_SIZE, num_workers=1).endless()
        for step in state.steps(ENDLESS):
            if step == last_step or is_true_on_any_rank(files.stop_request.exists()):
                break

            offset = int(torch.randint(BLOCK_SIZE - TOKENS, ()))
            loss = model(next(batches)[:, offset : offset + TOKENS])
            if files.nan_request(context.rank).exists():
                files.nan_request(context.rank).unlink()  # The NaN is transient: a repetition of this step is finite.
                loss = loss * math.nan
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()

            if context.rank == 0:
                files.write_progress(Progress(generation=context.generation, first_step=first_step, step=step + 1))
            if last_step is None:
                time.sleep(STEP_SLEEP)

    return step, {
        name: cast("DTensor", parameter.detach()).full_tensor() for name, parameter in model.named_parameters()
    }


def is_true_on_any_rank(condition: bool) -> bool:
    count = torch.tensor(int(condition))
    dist.all_reduce(count)
    return bool(count)
