"""A training function that survives failures: a small network on the handwritten digits, with DDP or FSDP2.

The demo and on_a_cluster.py run it. `raylaunch.State` restores the model, the optimizer and the position in the data.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

import raylaunch


def load() -> tuple[TensorDataset, TensorDataset]:
    """Return the training data and the test data: 1,437 and 360 of scikit-learn's images, 8 by 8 pixels each."""
    from sklearn.datasets import load_digits  # imported here, because workers get the tensors and need no scikit-learn

    digits = load_digits()
    images = torch.tensor(digits.data, dtype=torch.float32) / 16
    labels = torch.tensor(digits.target)
    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    train, test = order[:1437], order[1437:]
    return TensorDataset(images[train], labels[train]), TensorDataset(images[test], labels[test])


def train(
    data: TensorDataset,
    test_data: TensorDataset,
    *,
    steps: int,
    sharded: bool = False,
    should_stop: Callable[[int], bool] = lambda _step: False,
    **state_options: Any,
) -> dict[str, Any]:
    """Train with DDP, or with FSDP2 if `sharded`. Returns the number of steps, the accuracy, and DDP's weights.

    All ranks call `should_stop` at the beginning of each step, and must get the same answer. `state_options` are
    arguments of State, such as `path`.
    """
    torch.manual_seed(0)  # the same initial weights in every run
    model: nn.Module = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    if sharded:
        from torch.distributed.fsdp import fully_shard  # slow to import

        fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),)))
    else:
        model = nn.parallel.DistributedDataParallel(model)
        # After the first backward pass, DDP rearranges its gradient buckets (torch 2.13), which changes the order in
        # which the ranks' gradients are added. This extra pass is only needed for results that are equal to the bit.
        model(data.tensors[0][:1]).sum().backward()
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)

    with raylaunch.State({"model": model, "optimizer": optimizer}, **state_options) as state:
        batches = state.loader(data, global_batch_size=96).endless()
        for step in state.steps(steps):
            if should_stop(step):
                break
            images, labels = next(batches)
            loss = nn.functional.cross_entropy(model(images), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()

    # A planned change ends the function inside of the loop, so this code runs only when training is complete.
    with torch.no_grad():
        images, labels = test_data.tensors
        accuracy = (model(images).argmax(1) == labels).float().mean().item()
    return {"steps": state.step, "accuracy": accuracy, "weights": None if sharded else model.state_dict()}
