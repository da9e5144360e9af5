"""Sees whether a program accumulates gradients across the loop's steps, so that a resume would lose them.

A step that leaves gradients behind may also have skipped its update, and the program may zero them later. So this
module watches one such gradient until it is zeroed, or until an optimizer uses it.
"""

from __future__ import annotations

from torch import Tensor
from torch.optim import Optimizer

from raylaunch.state._entries.tensors import local_shard


class LeftGradient:
    """Watches the gradient that a parameter has at the end of a step."""

    def __init__(self, parameter: Tensor) -> None:
        self._parameter = parameter
        self._gradient = parameter.grad
        self._has_grown = False
        self._hook = parameter.register_hook(self._before_accumulation)

    def _before_accumulation(self, _gradient: Tensor) -> None:
        gradient = self._gradient
        self._has_grown = self._is_present() and gradient is not None and bool(local_shard(gradient).any())
        if not self._has_grown:
            self.close()

    def _is_present(self) -> bool:
        return self._parameter.grad is self._gradient

    def is_used_by(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer that has just stepped has used the sum of this gradient and a later one."""
        groups = getattr(optimizer, "param_groups", ())
        if self._gradient is None or not any(item is self._parameter for group in groups for item in group["params"]):
            return False
        is_used = self._has_grown and self._is_present()
        self.close()
        return is_used

    def close(self) -> None:
        self._hook.remove()
        self._gradient = None
