"""The training of the tests about `State`: each step adds 1 to a tensor. For functions and for scripts."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import raylaunch

#: More steps than any test makes.
FOREVER = 10**6


class Counter:
    """A `State` whose tensors hold 0, 1, 2 and so on, plus the number of finished steps.

    Args:
        size: the number of values in each tensor.
        sharded: whether there is a sharded tensor besides the replicated one.
        options: the options of `State`.
    """

    def __init__(self, *, size: int = 5, sharded: bool = False, **options: Any) -> None:
        self._initial = torch.arange(size, dtype=torch.int32)
        self._tensors = {"replicated": self._initial.clone()}
        if sharded:
            from torch.distributed.device_mesh import init_device_mesh
            from torch.distributed.tensor import Shard, distribute_tensor

            mesh = init_device_mesh("cpu", (dist.get_world_size(),))
            self._tensors["sharded"] = distribute_tensor(self._initial.clone(), mesh, [Shard(0)])
        self.state = raylaunch.State(self._tensors, **options)
        self._check_values()

    def count_to(self, total: int, before_step: Callable[[int], bool | None] = lambda _: None) -> int:
        """Train until step `total`, or until `before_step(step)` is true on all ranks, and close the State.

        Returns:
            The number of steps that this process has made.
        """
        first_step = self.state.step
        with self.state as state:
            for step in state.steps(total):
                if before_step(step):
                    break
                for tensor in self._tensors.values():
                    tensor.add_(1)
        self._check_values()
        return self.state.step - first_step

    def _check_values(self) -> None:
        for name, tensor in self._tensors.items():
            values = tensor.full_tensor() if name == "sharded" else tensor
            assert values.equal(self._initial + self.state.step), f"{name} is {values} at step {self.state.step}"


def count_to(total: int, **options: Any) -> int:
    """Train a new `Counter` until step `total`. Return the number of steps that this process has made."""
    return Counter(**options).count_to(total)


def copy_to(folder: Path) -> None:
    """Let the scripts in `folder` import this module."""
    shutil.copy(__file__, folder)
