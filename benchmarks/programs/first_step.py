"""The benchmark's clock in a program: the same for every framework and every launcher."""

from __future__ import annotations

from typing import Any

from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks.work import note


def record_first_step(folder: str) -> None:
    """Record when this process has finished its first optimizer step, and the number that Adam gives that step."""
    recorded = False

    def after_step(optimizer: Any, *_: Any) -> None:
        nonlocal recorded
        if not recorded:
            recorded = True
            note(folder, step=int(next(iter(optimizer.state.values()))["step"]))

    register_optimizer_step_post_hook(after_step)
