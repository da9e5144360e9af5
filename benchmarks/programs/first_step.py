"""The benchmark's clock in a program: the same for every framework and every launcher."""

from __future__ import annotations

import os
import time
from typing import Any

from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks.peers import LATER_STEPS, write
from benchmarks.work import note


def record_first_step(folder: str) -> None:
    """Record when this process has finished its first optimizer step, and the number that Adam gives that step.

    Also record when the process has finished `LATER_STEPS` more steps.
    """
    steps = 0

    def after_step(optimizer: Any, *_: Any) -> None:
        nonlocal steps
        steps += 1
        if steps == 1:
            note(folder, step=int(next(iter(optimizer.state.values()))["step"]))
        elif steps == 1 + LATER_STEPS:
            write(os.path.join(folder, f"later-{os.getpid()}.json"), time.monotonic())

    register_optimizer_step_post_hook(after_step)
