"""How a rank shows its progress to its node's agent: the steps of its optimizers, and deliberate waits."""

from __future__ import annotations

import contextlib
import math
import sys
import time
import weakref
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raylaunch import torch_private
from raylaunch.context import step_loop
from raylaunch.core.protocol.control_page import ControlPage


def count_steps(path: Path) -> None:
    """Count the steps of the program's optimizers on the control page at `path`. torch must have been imported."""
    page = step_loop(path).page
    _register_hook(StepCounter(page).after_step)


def after_each_step(call: Callable[[], None]) -> None:
    """Call a function after each step of a torch optimizer. torch.compile sees nothing of it."""
    _register_hook(lambda _optimizer: call())


def _register_hook(call: Callable[[object], None]) -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook

    register_optimizer_step_post_hook(torch_private.hidden_from_dynamo(call))


# If a program doesn't report its steps, a hook of its torch optimizers counts them (ADR 30).
#
# One optimizer is counted: the first that makes a step. If its state has a `step`, as Adam's has, that also says which
# step the program has loaded from a checkpoint.

#: Another optimizer is counted instead once it has made this many steps, and the counted one none.
SUCCESSION_STEPS = 100
#: Until this step, the state may have been replaced: some programs create it by one step, and then load it.
LOADING_STEPS = 2
#: Under a `GradScaler`, a `step` on the GPU is read again after this many steps. Reading it waits for the GPU.
REREAD_STEPS = 1000


class StepCounter:
    """Writes the number of steps, and the loaded step, to a rank's control page."""

    def __init__(self, page: ControlPage) -> None:
        self._page = page
        self._counted: weakref.ref[Any] | None = None
        self._calls = 0
        #: The steps of other optimizers since the last counted one, by their ids.
        self._others: Counter[int] = Counter()
        #: The `step` that was last read. None: the state doesn't say how far training is.
        self._state_step: int | None = 0
        self._captured = False

    def after_step(self, optimizer: Any) -> None:
        """Record a step. Never raises."""
        if torch_private.step_only_creates_state():
            return
        self._page.stepped()
        with contextlib.suppress(Exception):  # the optimizer may be of any class
            self._captured = self._captured or _is_captured()
            if self._captured:  # replays of a CUDA graph call no hook, so any count would be too low
                self._page.made = 0
            elif self._is_counted(optimizer):
                self._count(optimizer)

    def _is_counted(self, optimizer: Any) -> bool:
        counted = self._counted and self._counted()
        if optimizer is not counted:
            self._others[id(optimizer)] += 1
            if counted is not None and self._others[id(optimizer)] < SUCCESSION_STEPS:
                return False
            if self._counted is not None:  # a new phase of training, whose state counts from 0
                self._page.made += self._others[id(optimizer)] - 1
                self._distrust_state()
            self._counted = weakref.ref(optimizer)
        self._others.clear()
        return True

    def _count(self, optimizer: Any) -> None:
        page = self._page
        page.made += 1
        self._calls += 1
        if self._state_step is None:
            return
        loading = self._calls <= LOADING_STEPS
        # A GradScaler calls a fused optimizer also for the steps that it skips, and sets `found_inf` (torch 2.13).
        drifts = self._calls % REREAD_STEPS == 0 and hasattr(optimizer, "found_inf")
        step = _step_in_state(optimizer, may_wait=loading or drifts)
        if step is None and not loading:
            return
        if step is None or step < self._state_step:
            self._distrust_state()
            return
        if self._calls == 1 or (loading and step > self._state_step + 1):
            page.state_first = max(1, step)
        self._state_step = step
        page.made = max(1, step - page.state_first + 1)

    def _distrust_state(self) -> None:
        self._state_step, self._page.state_first = None, 0


def _step_in_state(optimizer: Any, *, may_wait: bool) -> int | None:
    """Return the `step` of the optimizer's first parameter, or None. One on a GPU is read only if `may_wait`."""
    with contextlib.suppress(Exception):
        step = next(iter(optimizer.state.values()))["step"]
        if isinstance(step, int | float) or step.is_cpu or (step.is_cuda and may_wait):
            return int(step)
    return None


def _is_captured() -> bool:
    """Return whether this step is being recorded in a CUDA graph, in which nothing may wait for the GPU."""
    cuda = sys.modules["torch"].cuda
    return bool(cuda.is_initialized() and cuda.is_current_stream_capturing())


#: Poll interval of `wait_until`, in seconds.
POLL_INTERVAL = 0.02


def wait_until(condition: Callable[[], bool], timeout: float = math.inf) -> bool:
    """Poll `condition` for at most `timeout` seconds, and return its last value.

    A rank that waits here does so on purpose, so it doesn't count as idle (`plugins/hangs/rank.py`).
    """
    deadline = time.monotonic() + timeout
    while not (holds := condition()) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
    return holds
