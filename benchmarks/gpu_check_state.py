"""What the ranks do in the GPU check of `raylaunch.State`. Only they import this module, which needs torch."""

from __future__ import annotations

import os
import signal
import time
import timeit
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import raylaunch

STEPS, KILLED_AT = 8, 5


class Training:
    """One model under DDP and one under FSDP2, with dropout and random data."""

    def __init__(self, device: str) -> None:
        torch.manual_seed(0)
        replicated, sharded = (
            torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Dropout(), torch.nn.Linear(64, 64)).to(device)
            for _ in range(2)
        )
        self.device = device
        ddp = torch.nn.parallel.DistributedDataParallel(replicated)
        fsdp = fully_shard(sharded, mesh=init_device_mesh(device, (dist.get_world_size(),)))
        self.models = {"ddp": ddp, "fsdp": fsdp}
        self.optimizers = {f"{name}_adam": torch.optim.AdamW(one.parameters()) for name, one in self.models.items()}
        ddp(
            torch.ones(1, 64, device=device)
        ).sum().backward()  # DDP then rearranges its buckets: docs/how-to/checkpoints.md
        ddp.zero_grad()
        torch.manual_seed(1 + dist.get_rank())

    def step(self) -> None:
        for model, optimizer in zip(self.models.values(), self.optimizers.values(), strict=True):
            model(torch.randn(8, 64, device=self.device)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    def weights(self) -> dict[str, torch.Tensor]:
        return {
            "DDP": torch.cat([one.detach().flatten() for one in self.models["ddp"].parameters()]),
            "FSDP2": torch.cat([one.detach().to_local().flatten() for one in self.models["fsdp"].parameters()]),
        }


class Ballast:
    """An entry with one large tensor, which counts how often it is saved."""

    def __init__(self, size: int, device: str) -> None:
        self.tensor, self.saves = torch.ones(size, dtype=torch.uint8, device=device), 0

    def state_dict(self) -> dict[str, torch.Tensor]:
        self.saves += 1
        return {"tensor": self.tensor}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.tensor = state["tensor"]


def recover(device: str) -> tuple[int, list[str]]:
    """Train, with a kill in generation 1. Returns the resumed step, and the models that the kill has changed."""
    context, training = raylaunch.get_context(), Training(device)
    with raylaunch.State({**training.models, **training.optimizers}, overhead=1.0) as state:
        resumed = state.step
        for step in state.steps(STEPS):
            training.step()
            if (step, context.generation, context.rank) == (KILLED_AT, 1, context.world_size - 1):
                os.kill(os.getpid(), signal.SIGKILL)
    undisturbed = Training(device)
    for _ in range(STEPS):
        undisturbed.step()
    expected = undisturbed.weights()
    return resumed, [name for name, weights in training.weights().items() if not torch.equal(weights, expected[name])]


def time_copies(device: str, size: int) -> dict[str, Any]:
    """Return the shortest times for which a snapshot and a plain `copy_` of this many bytes block, in seconds."""
    ballast, target = Ballast(size, device), torch.empty(size, dtype=torch.uint8)
    plain = min(timeit.repeat(lambda: target.copy_(ballast.tensor), number=1, repeat=3))
    with raylaunch.State({}, per_rank={"ballast": ballast}, overhead=1.0) as state:
        pauses, saves, ended = [], ballast.saves, time.monotonic()
        for _ in state.steps(STEPS):
            if ballast.saves > saves:
                pauses.append(time.monotonic() - ended)
            time.sleep(2e-9 * size)  # a step, during which the checksum is computed
            saves, ended = ballast.saves, time.monotonic()
    return {"bytes": size, "snapshot": min(pauses), "plain": plain}
