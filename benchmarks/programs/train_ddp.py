"""The training that every launcher runs, either as a script or as the function `train`.

    torchrun --standalone --nproc-per-node=2 train_ddp.py FOLDER

The ranks record their own times in the folder, so no figure comes from a launcher. The benchmark controls the ranks by
creating the files `go` and `stop`.
"""

import json
import os
import sys
import time
import uuid
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 128
#: The time between two all-reduces of waiting ranks, in seconds. It leaves the cores to the launcher.
IDLE_SECONDS = 0.05


class Training:
    def __init__(self) -> None:
        layer = nn.TransformerEncoderLayer(WIDTH, nhead=4, dim_feedforward=4 * WIDTH, batch_first=True)
        self.model = nn.parallel.DistributedDataParallel(layer)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.steps = 0

    def step(self) -> None:
        batch = torch.randn(8, 32, WIDTH)
        loss = nn.functional.mse_loss(self.model(batch), batch)
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        self.steps += 1

    def save(self, path: Path) -> None:
        checkpoint = {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict(), "steps": self.steps}
        torch.save(checkpoint, path)

    def load(self, path: Path) -> None:
        checkpoint = torch.load(path)
        self.model.load_state_dict(checkpoint["model"])
        self.optimizer.load_state_dict(checkpoint["optimizer"])
        self.steps = checkpoint["steps"]


def train(folder: str) -> None:
    """Take a step, wait for `go`, save a checkpoint, and continue until `stop`."""
    training = Training()
    checkpoint = Path(folder, "checkpoint.pt")
    is_resumed = checkpoint.exists()
    if is_resumed:
        training.load(checkpoint)
    training.step()
    note_first_step(folder, step=training.steps)

    while not (all_see(Path(folder, "go")) or all_see(Path(folder, "stop"))):
        time.sleep(IDLE_SECONDS)

    if not is_resumed and all_see(Path(folder, "go")):
        training.step()
        if dist.get_rank() == 0:
            training.save(checkpoint)
            write(f"{folder}/saved.json", training.steps)

    training.step()
    while not all_see(Path(folder, "stop")):
        training.step()
    write(f"{folder}/last-{dist.get_rank()}.json", time.monotonic())


def note_first_step(folder: str, *, step: int) -> None:
    rank = dist.get_rank()
    note = {"rank": rank, "world_size": dist.get_world_size(), "pid": os.getpid(), "step": step, "at": time.monotonic()}
    # Ranks on different hosts can have the same pid.
    write(f"{folder}/note-{rank}-{os.getpid()}.json", note)


def write(path: str, value: object) -> None:
    """Write a JSON file atomically."""
    temporary = Path(f"{path}.{uuid.uuid4().hex}")
    temporary.write_text(json.dumps(value))
    temporary.replace(path)


def all_see(path: Path) -> bool:
    """Return whether the file exists for all ranks, so that the ranks react after the same step."""
    count = torch.tensor(int(path.exists()))
    dist.all_reduce(count)
    return bool(count == dist.get_world_size())


if __name__ == "__main__":
    dist.init_process_group("gloo")
    train(sys.argv[1])
    dist.destroy_process_group()
