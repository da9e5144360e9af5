"""A loop that counts its steps with State: a script of `raylaunch run`, or a program that calls `raylaunch.run`.

    counted_steps.py FOLDER [MIN_WORKERS MAX_WORKERS]

Rank 0 appends a line to FOLDER/steps in each step. The training completes when FOLDER/enough exists, and fails with the
exit code 7 when FOLDER/fail exists. Tests import this module for `Progress`, which reads these files.
"""

from __future__ import annotations

import os
import re
import socket
import sys
import time
from pathlib import Path
from typing import NamedTuple

import raylaunch


class Step(NamedTuple):
    """A step that has finished."""

    number: int
    #: The host of each rank.
    hosts: tuple[str, ...]


class Progress:
    """The files of one training."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder

    def steps(self) -> list[Step]:
        """Return the finished steps of all jobs, in the order of their execution."""
        path = self.folder / "steps"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Step(int(number), tuple(hosts)) for number, *hosts in map(str.split, lines)]

    def last_step(self) -> int:
        """Return the number of the last finished step, or 0."""
        return max((step.number for step in self.steps()), default=0)

    def saved_step(self) -> int:
        """Return the step of the newest complete checkpoint, or 0."""
        names = [path.parent.name for path in self.folder.glob("checkpoints/**/.committed")]
        return max((int(re.findall(r"step-(\d+)", name)[0]) for name in names), default=0)

    def has_repeated_steps(self) -> bool:
        """Return whether any step was trained twice, or was skipped."""
        numbers = [step.number for step in self.steps()]
        return numbers != list(range(1, len(numbers) + 1))


def train(folder: Path) -> None:
    import torch
    import torch.distributed as dist

    if not dist.is_initialized():
        dist.init_process_group("gloo")
    hosts = [""] * dist.get_world_size()
    dist.all_gather_object(hosts, socket.gethostname())
    print(
        f"rank {dist.get_rank()} has the job {os.environ.get('SLURM_JOB_ID')} and the color {os.environ.get('COLOR')}"
    )

    with raylaunch.State({"weights": torch.zeros(8)}, path=folder / "checkpoints") as state:
        for step in state.steps(1_000_000):
            time.sleep(0.1)
            if (folder / "fail").exists():
                os._exit(7)
            enough = torch.tensor([int((folder / "enough").exists())])
            dist.all_reduce(enough)
            if enough:
                break
            if dist.get_rank() == 0:
                with (folder / "steps").open("a") as file:
                    print(step + 1, *hosts, file=file)


if __name__ == "__main__":
    if "RANK" in os.environ:
        train(Path(sys.argv[1]))
    else:
        workers = (int(sys.argv[2]), int(sys.argv[3]))
        raylaunch.run(train, args=(Path(sys.argv[1]),), num_workers=workers, workers_per_node=1)
