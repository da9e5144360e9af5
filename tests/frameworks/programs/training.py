"""What the programs share: the data, the steps, the place where one rank waits to be killed, and the final report.

Nothing here helps a program to find its group, to save or to resume: its library does that.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch.distributed.tensor import DTensor

import raylaunch

#: How long a run is, in optimizer steps; how often it saves; in the middle of which step one rank is killed.
STEPS, SAVE_EVERY, DEADLY_STEP = 8, 2, 5
#: The "victim" of a run that a planned change interrupts, and the step in which all ranks wait for its notice. They
#: leave after the next step, in which no checkpoint is due.
CHANGED, NOTICE_STEP = -2, 4
#: Samples that each rank uses for each step.
BATCH = 4
#: How many seconds the victim waits at most to be killed.
PATIENCE_SECONDS = 120.0


class Samples(torch.utils.data.Dataset):
    """One epoch for `ranks` ranks, which notes the samples that this process has used."""

    def __init__(self, ranks: int) -> None:
        numbers = torch.Generator().manual_seed(0)
        self.inputs = torch.randn(STEPS * BATCH * ranks, 4, generator=numbers)
        self.targets = self.inputs.sum(dim=1, keepdim=True)
        self.taken: set[int] = set()

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        self.taken.add(int(index))
        return self.inputs[index], self.targets[index]


def in_step(step: int, folder: str) -> None:
    """Begin a step, counted from 1, and write it down. In the deadly one the victim waits to be killed."""
    rank, context = os.environ["RANK"], raylaunch.get_context()
    with Path(folder, f"steps-{rank}").open("a") as file:
        file.write(f"{step}\n")
    if step == NOTICE_STEP and os.environ["TEST_VICTIM"] == str(CHANGED):
        write(Path(folder, f"waits-{rank}"), "")
        while not context._loop.page.notice:
            time.sleep(0.01)
    if step != DEADLY_STEP or os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
        return
    write(Path(folder, f"in-step-{rank}"), str(os.getpid()))
    if rank == os.environ["TEST_VICTIM"]:  # the others go on, into a collective that can't end
        time.sleep(PATIENCE_SECONDS)
        raise AssertionError(f"rank {rank} has not been killed within {PATIENCE_SECONDS:g} s")


def summary(world_size: int, resumed_from: int, steps: int, model: torch.nn.Module, data: Samples) -> dict[str, Any]:
    """Return a rank's report. The first three values are the library's; the weights are this rank's own."""
    state = model.state_dict().items()
    whole = {name: one.full_tensor() if isinstance(one, DTensor) else one for name, one in state}  # sharded: gathered
    return {
        "world_size": world_size,
        "resumed_from": resumed_from,
        "steps": steps,
        "weights": {name: tensor.tolist() for name, tensor in whole.items()},
        "samples": sorted(data.taken),
    }


def as_script(train: Callable[[str], dict[str, Any]]) -> None:
    """Run `train.py FOLDER`: write what each rank returns to a file."""
    folder = sys.argv[1]
    told = train(folder)
    write(Path(folder, f"told-{os.environ['RANK']}.json"), json.dumps(told))


def write(path: Path, text: str) -> None:
    """Write a file whole, or not at all."""
    part = path.with_name(f".{path.name}")
    part.write_text(text)
    part.rename(path)


def skip_deepspeed_compilation() -> None:
    """Make DeepSpeed 0.19 use gloo alone on CPUs. Its extension for shared memory takes minutes to compile."""
    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None
