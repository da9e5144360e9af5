"""Sees whether a program accumulates gradients across the loop's steps, so that a resume would lose them.

A step that leaves gradients behind may also have skipped its update, and the program may zero them later. A CUDA graph
even updates the weights without any hook. So this module watches one such gradient until it is zeroed, until a backward
pass adds to it, or until an optimizer uses it.
"""

from __future__ import annotations

import weakref

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer

from raylaunch.state._entries.objects import parameters_of
from raylaunch.state._entries.tensors import is_sharded, local_shard

#: The number of steps in which a process reads the gradients. Reading waits for the GPU, and under a CUDA graph every
#: step seems to lack an update, because the optimizer's hooks don't run.
MAX_GRADIENT_CHECKS = 3
#: A `GradScaler` skips the first updates, until it has halved its scale of 2**16 often enough.
MAX_CHECKS_WITH_SCALER = 20


class PendingGradients:
    """Finds the parameters of the entries that have gradients at the end of a step."""

    def __init__(self, *, rank: int) -> None:
        self._rank = rank
        self._check_count = 0

    def register(self, stateful_objects: list[object]) -> None:
        """Record all stateful objects of the entries. Call this method before `find`."""
        self._has_scaler = any(isinstance(value, GradScaler) and value.is_enabled() for value in stateful_objects)
        self._parameter_owners = [
            weakref.ref(value) for value in stateful_objects if isinstance(value, nn.Module | Optimizer)
        ]

    def find(self) -> Tensor | None:
        """After a step without an update, return a trained parameter that has a gradient, if there is one."""
        limit = MAX_CHECKS_WITH_SCALER if self._has_scaler else MAX_GRADIENT_CHECKS
        if self._rank > 0 or self._check_count >= limit:
            return None
        parameters = dict.fromkeys(item for owner in self._parameter_owners for item in _parameters_of(owner()))
        gradients = [(item, item.grad) for item in parameters if item.requires_grad and item.grad is not None]
        if self._has_scaler:  # A sharded gradient can't be watched, so each skipped update would cause a warning.
            gradients = [(parameter, gradient) for parameter, gradient in gradients if not is_sharded(parameter)]
        if gradients:  # A program may begin with many steps that only collect data.
            self._check_count += 1
        return next((parameter for parameter, gradient in gradients if local_shard(gradient).any()), None)


class LeftGradient:
    """Watches the gradient that a parameter has at the end of a step."""

    def __init__(self, parameter: Tensor) -> None:
        self._parameter = parameter
        self._gradient = parameter.grad
        self._has_grown = False
        self._has_reached_update = False
        self._hook = parameter.register_hook(self._before_accumulation)

    @property
    def may_be_accumulated(self) -> bool:
        """Whether a later step may have kept the gradient. FSDP2 adds to it without calling the parameter's hook."""
        return self._has_grown or self._has_reached_update or is_sharded(self._parameter)

    @property
    def is_watched(self) -> bool:
        return self._gradient is not None

    def _before_accumulation(self, _gradient: Tensor) -> None:
        self._has_grown = self._has_values()
        if not self._has_grown:
            self.close()

    def _has_values(self) -> bool:
        # Reading a gradient would break the capture of a CUDA graph.
        is_capturing = self._parameter.is_cuda and torch.cuda.is_current_stream_capturing()
        is_readable = self._is_present() and not is_capturing
        return is_readable and self._gradient is not None and bool(local_shard(self._gradient).any())

    def _is_present(self) -> bool:
        return self._parameter.grad is self._gradient

    def is_used_by(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer that has just stepped has used the sum of this gradient and a later one."""
        if self._gradient is None or not any(item is self._parameter for item in parameters_of(optimizer)):
            return False
        is_used = self._has_grown and self._is_present()
        self._has_reached_update = self._has_values()  # The later steps may have trained only other parameters.
        self.close()
        return is_used

    def close(self) -> None:
        self._hook.remove()
        self._gradient = None


def _parameters_of(owner: object) -> list[Tensor]:
    """Return the parameters of a module or an optimizer. The owner is None if it has been freed."""
    return list(owner.parameters()) if isinstance(owner, nn.Module) else parameters_of(owner)
