"""A stand-in for `raylaunch.run` with which `check_resume` needs no Ray, and parts of the programs that it checks."""

from __future__ import annotations

import tempfile
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn

import raylaunch
from tests.helpers.forked_ranks import Cluster


class RestartingCluster(Cluster):
    def _inherited_fields(self):
        return {"restart_count": self.generation - 1}


def run_in_forks(function, *, num_workers, args, max_restarts, **_options):
    with tempfile.TemporaryDirectory() as folder:
        cluster = RestartingCluster(Path(folder))
        try:
            for _ in range(max_restarts + 1):
                values = cluster.run("a" * num_workers, function, *args)
                for error in values:
                    if isinstance(error, Exception):
                        raise raylaunch.RunFailedError(repr(error))
                if None not in values:
                    return SimpleNamespace(values=values)
        finally:
            cluster.lose("".join(cluster.nodes))
    raise raylaunch.RunFailedError("a rank has died")


class Regression:
    """A seeded model with its optimizer and its 64 samples."""

    def __init__(self, *layers, optimizer=torch.optim.SGD, lr=0.05):
        torch.manual_seed(0)
        self.data = torch.randn(64, 4)
        self.module = nn.Sequential(nn.Linear(4, 16), *layers, nn.Linear(16, 1))
        self.model = nn.parallel.DistributedDataParallel(self.module)
        self.optimizer = optimizer(self.model.parameters(), lr=lr)
        self.entries = {"model": self.model, "optimizer": self.optimizer}

    def step(self, batch=None, *, scale=1):
        batch = torch.randn(8, 4) if batch is None else batch
        loss = (self.model(batch) - batch.sum(dim=1, keepdim=True)).square().mean()
        (loss * scale).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss.item()


class Average:
    """A moving average of a tensor."""

    def __init__(self, weights):
        self.shadow = weights.detach().clone()

    def update(self, weights):
        self.shadow.lerp_(weights.detach(), 0.1)

    def state_dict(self):
        return {"shadow": self.shadow}

    def load_state_dict(self, values):
        self.shadow.copy_(values["shadow"])
