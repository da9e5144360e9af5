"""Counts a rank's optimizer steps, so that the agent can see progress without any change to the user's program.

A global torch optimizer hook writes the count to the rank's control page, which the agent polls (`node/steps.py`). If
the program reports its steps itself (`step_loop.py`), those updates take precedence. See ADR 30.

A program may have several optimizers, as a GAN does, so only one optimizer is tracked: the first that takes a step.
Optimizers such as Adam keep a `step` counter in their state. That counter is saved in checkpoints, so it also reveals
the step from which the program has resumed.
"""

from __future__ import annotations

import contextlib
import math
import sys
import weakref
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.protocol.control_page import ControlPage
from raylaunch._internal.core.rank.current import step_loop
from raylaunch._internal.private_apis import torch_private

if TYPE_CHECKING:
    from torch.optim import Optimizer


def count_steps(path: Path) -> None:
    """Count the steps of the program's optimizers on the control page at `path`. torch must have been imported."""
    page = step_loop(path).page
    _register_hook(StepCounter(page).after_step)


def after_each_step(callback: Callable[[], None]) -> None:
    """Call `callback` after each step of any torch optimizer. The callback is hidden from `torch.compile`."""
    _register_hook(lambda _optimizer: callback())


def _register_hook(callback: Callable[[Optimizer], None]) -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook

    register_optimizer_step_post_hook(torch_private.hidden_from_dynamo(callback))


#: Tracking switches to another optimizer once that optimizer has taken this many steps while the tracked one took none.
OPTIMIZER_SWITCH_STEPS = 100
#: Some programs take one dummy step to create the optimizer's state, and only then load a checkpoint. A jump of the
#: optimizer's `step` counter within the first `LOADING_STEPS` steps is therefore attributed to a checkpoint.
LOADING_STEPS = 2
#: With a `GradScaler`, a `step` counter on the GPU is read at this interval, in steps. Each read synchronizes the GPU.
REREAD_STEPS = 1000


class StepCounter:
    """Writes the number of optimizer steps, and the step from which training resumed, to a rank's control page."""

    def __init__(self, page: ControlPage) -> None:
        self._page = page
        self._tracked_optimizer: weakref.ref[Optimizer] | None = None
        self._hook_calls = 0
        #: The number of steps that each other optimizer has taken since the last tracked step, by `id(optimizer)`.
        self._untracked_steps: Counter[int] = Counter()
        #: The last value of the optimizer's `step` counter, or None if that counter is missing or unreliable.
        self._last_counter_value: int | None = 0
        self._uses_cuda_graph = False

    def after_step(self, optimizer: Optimizer) -> None:
        """Record a step. Never raises."""
        if torch_private.is_dummy_optimizer_step():
            return
        self._page.record_step()
        with contextlib.suppress(Exception):  # A custom optimizer may behave in unexpected ways.
            self._uses_cuda_graph = self._uses_cuda_graph or _is_capturing_cuda_graph()
            if self._uses_cuda_graph:  # Replaying a CUDA graph calls no hooks, so any count would be too low.
                self._page.optimizer_steps = 0
                return
            self._update_tracked_optimizer(optimizer)
            if optimizer is self._get_tracked_optimizer():
                self._untracked_steps.clear()
                self._count(optimizer)

    def _get_tracked_optimizer(self) -> Optimizer | None:
        return None if self._tracked_optimizer is None else self._tracked_optimizer()

    def _update_tracked_optimizer(self, optimizer: Optimizer) -> None:
        """Begin to track the optimizer that just took a step, if the tracked optimizer is gone or no longer in use."""
        tracked_optimizer = self._get_tracked_optimizer()
        if optimizer is tracked_optimizer:
            return

        self._untracked_steps[id(optimizer)] += 1
        steps = self._untracked_steps[id(optimizer)]
        if tracked_optimizer is not None and steps < OPTIMIZER_SWITCH_STEPS:
            return

        if self._tracked_optimizer is not None:
            # A new phase of training has begun. Add the steps that the new optimizer has already taken. Ignore that
            # optimizer's `step` counter, which doesn't include the earlier phases.
            self._page.optimizer_steps += steps - 1
            self._stop_using_optimizer_state()
        self._tracked_optimizer = weakref.ref(optimizer)

    def _count(self, optimizer: Optimizer) -> None:
        """Count one step of the tracked optimizer, and correct the count with the optimizer's own `step` counter."""
        page = self._page
        page.optimizer_steps += 1
        self._hook_calls += 1
        if self._last_counter_value is None:
            return

        may_be_loading = self._hook_calls <= LOADING_STEPS
        # A GradScaler calls a fused optimizer even for skipped steps, so the count drifts away from the true step. The
        # scaler sets the attribute `found_inf` on such an optimizer (torch 2.13).
        correction_is_due = self._hook_calls % REREAD_STEPS == 0 and hasattr(optimizer, "found_inf")
        step = _step_in_state(optimizer, may_synchronize=may_be_loading or correction_is_due)
        if step is None and not may_be_loading:
            return
        if step is None or step < self._last_counter_value:
            self._stop_using_optimizer_state()
            return

        has_loaded_checkpoint = may_be_loading and step > self._last_counter_value + 1
        if self._hook_calls == 1 or has_loaded_checkpoint:
            page.first_optimizer_step = max(1, step)
        self._last_counter_value = step
        page.optimizer_steps = max(1, step - page.first_optimizer_step + 1)

    def _stop_using_optimizer_state(self) -> None:
        self._last_counter_value = None
        self._page.first_optimizer_step = 0


def _step_in_state(optimizer: Optimizer, *, may_synchronize: bool) -> int | None:
    """Return the optimizer's `step` counter for its first parameter, or None if the counter is unavailable.

    Reading a counter on a GPU waits for that GPU, so such a counter is read only if `may_synchronize` is set.
    """
    with contextlib.suppress(Exception):
        step = next(iter(optimizer.state.values()))["step"]
        if isinstance(step, int | float) or step.is_cpu or (step.is_cuda and may_synchronize):
            return int(step)
    return None


def _is_capturing_cuda_graph() -> bool:
    """Return whether a CUDA graph is being captured. Synchronizing with the GPU is forbidden during a capture."""
    cuda = sys.modules["torch"].cuda
    return bool(cuda.is_initialized() and cuda.is_current_stream_capturing())


#: Poll interval of `wait_until`, in seconds.
POLL_INTERVAL = 0.02


def wait_until(condition: Callable[[], bool], timeout: float = math.inf) -> bool:
    """Poll `condition` for at most `timeout` seconds, and return its last value.

    Hang detection recognizes this function as a deliberate wait, and not as a hang.
    """
    return any(condition() for _ in Deadline(timeout).polls(POLL_INTERVAL))
