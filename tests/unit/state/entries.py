"""Small models and other entries of State, which the tests both restore and load, and functions that train them."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import raylaunch


class Holder:
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def tied_model():
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model[1].weight = model[0].weight
    return model


def adapted_model(width=4):
    return nn.Sequential(nn.Linear(4, width).requires_grad_(False), nn.Linear(width, 1))


def descend(model, *optimizers, shape=(8, 4)):
    dtype = next(model.parameters()).dtype
    model(torch.randn(shape, dtype=dtype)).square().mean().backward()
    for optimizer in optimizers:
        optimizer.step()
    model.zero_grad()


def whole(value):
    if isinstance(value, dict):
        return {name: whole(item) for name, item in value.items()}
    return (value.full_tensor() if isinstance(value, DTensor) else value).tolist()


def train_stages(total, *, is_sharded, path=None):
    """Train two stages whose optimizers have the same keys and shapes. Only the first stage has a frozen parameter."""
    mesh = init_device_mesh("cpu", (2, dist.get_world_size() // 2), mesh_dim_names=("pp", "dp"))
    stage = mesh["pp"].get_local_rank()
    torch.manual_seed(stage)
    model = nn.Sequential()
    model.add_module(f"linear{stage}", nn.Linear(4, 4))
    model.add_module(f"norm{stage}", nn.BatchNorm1d(4))
    model[0].bias.requires_grad_(stage > 0)
    if is_sharded:
        fully_shard(model, mesh=mesh["dp"])
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    entries = {"model": model, "optimizer": optimizer, "own": torch.tensor(dist.get_rank())}
    with raylaunch.State(entries, path=path, skip_frozen=["model"], pipeline_stage=stage) as state:
        loaded_step = state.step
        for _ in state.steps(total):
            model(torch.randn(3, 4)).exp().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    return loaded_step, whole({"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"]})
