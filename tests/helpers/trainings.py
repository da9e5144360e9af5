"""A training run with dropout, a scheduler, buffers and a loader, whose result depends on every part of its state."""

from __future__ import annotations

import itertools
import math
import os
import random
import signal
import time
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook

import raylaunch

SAMPLES, BATCH = 23, 10


@dataclass
class Outcome:
    #: The whole parameters and optimizer state when the loop began, and when it had ended.
    loaded: dict[str, Any]
    weights: dict[str, Any] = field(default_factory=dict)
    #: This rank's samples by step.
    samples: dict[int, list[int]] = field(default_factory=dict)


class InjectedError(Exception):
    """The failure with which a test interrupts a training run in its own process."""


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def whole(model: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    tensors = dict(model.named_parameters())
    for index, state in optimizer.state_dict()["state"].items():
        tensors |= {f"{index}.{name}": value for name, value in state.items()}
    return {name: (one.full_tensor() if isinstance(one, DTensor) else one).tolist() for name, one in tensors.items()}


def train(kind: str, total: int = 8, *, during=lambda *_: None, width: int = 7, **options: Any) -> Outcome:
    """`during(step, model)` is called in the middle of each step. With 5 ranks, the last layer has empty shards."""
    torch.manual_seed(0)
    data = torch.randn(SAMPLES, 4)
    model = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Dropout(0.3), nn.Linear(width, 2))
    if kind == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    trained = nn.parallel.DistributedDataParallel(model) if kind == "ddp" else model
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.7)
    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(1 + dist.get_rank())
    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "sum": 0}
    # Tests raise the total from one generation to the next, also at another size.
    with raylaunch.State(entries, **{"overhead": "every_step", "ignore_warnings": ["total"], **options}) as state:
        outcome = Outcome(whole(model, optimizer))
        batches = state.loader(range(SAMPLES), global_batch_size=BATCH).endless()
        for step in state.steps(total):
            indices = next(batches)
            outcome.samples[step] = indices.tolist()
            optimizer.zero_grad()
            (trained(data[indices]).square().mean() * (random.random() + np.random.rand())).backward()  # noqa: NPY002
            optimizer.step()
            time.sleep(0.01)
            during(step, model)
            scheduler.step()
            state["sum"] += step
    outcome.weights = {**whole(model, optimizer), "sum": state["sum"], "buffer": model[1].running_mean.tolist()}
    return outcome


def diverging(function, *args, **kwargs):
    """Call a training function, and put a NaN into a parameter in the third step of its optimizer."""
    steps = itertools.count(1)

    def after_step(optimizer, *_):
        if next(steps) == 3:
            optimizer.param_groups[0]["params"][0].data.fill_(math.nan)

    register_optimizer_step_post_hook(after_step)
    return function(*args, **kwargs)


def dies_at(deadly: int, rank: int = 0):
    return lambda step, _: die() if (step, dist.get_rank()) == (deadly, rank) else None


class AppState:
    """Hides a module behind a state dict, as torch's recipe for distributed checkpoints does."""

    def __init__(self, model):
        self.model = model

    def state_dict(self):
        return {"model": self.model.state_dict()}

    def load_state_dict(self, state):
        self.model.load_state_dict(state["model"])
