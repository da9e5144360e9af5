"""How a rank shows its progress to its node's agent: the steps of its optimizers, and where it is."""

from __future__ import annotations

import contextlib
import faulthandler
from collections.abc import Callable
from pathlib import Path

from raylaunch import torch_private
from raylaunch.context import step_loop
from raylaunch.core.protocol.control_page import STACKS_SIGNAL, control_page_path, inspector_path
from raylaunch.core.rank.import_hooks import when_imported
from raylaunch.core.rank.step_counter import StepCounter
from raylaunch.plugins.hangs.rank import start_inspector


def publish_progress(exit_record: Path) -> None:
    """Let the agent read this process's steps and stacks, through files next to its worker's `exit_record`.

    Steps are counted by a hook of torch, once the program has imported torch.
    """
    faulthandler.register(STACKS_SIGNAL, 2, all_threads=True)
    with contextlib.suppress(OSError):  # a rank can train without it, on a full disk for example
        start_inspector(inspector_path(exit_record))
    path = control_page_path(exit_record)
    step_loop(path)  # now: this process is the rank, and forks of it don't take part in its agreements
    when_imported("torch", lambda: _hook_into_torch(path))


def _hook_into_torch(path: Path) -> None:
    torch_private.enable_flight_recorder()
    torch_private.separate_store_keys()
    _count_steps(path)


def _count_steps(path: Path) -> None:
    page = step_loop(path).page
    _register_hook(StepCounter(page).after_step)


def after_each_step(call: Callable[[], None]) -> None:
    """Call a function after each step of a torch optimizer. torch.compile sees nothing of it."""
    _register_hook(lambda _optimizer: call())


def _register_hook(call: Callable[[object], None]) -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook

    register_optimizer_step_post_hook(torch_private.hidden_from_dynamo(call))
