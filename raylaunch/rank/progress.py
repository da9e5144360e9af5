"""How a rank reports its progress to its node's agent: the steps of its optimizers, and the stacks of its threads.

The agent gets the stacks by a signal, which also works while the rank waits in C code or holds the GIL.
"""

from __future__ import annotations

import contextlib
import faulthandler
import fcntl
import functools
import os
import signal
import struct
import sys
from pathlib import Path

from raylaunch.context import step_loop
from raylaunch.protocol.control_page import (
    PROBE_SIGNAL,
    STACKS_SIGNAL,
    ControlPage,
    control_page_path,
    open_control_page,
    stacks_path,
    trace_path,
)
from raylaunch.rank.profiler import TraceRecorder

_HIGH_DESCRIPTOR = 100


def publish_progress(exit_record: Path) -> None:
    """Let the agent read this process's steps and stacks, from files next to its worker's `exit_record`.

    Steps are counted by a hook of torch, if torch has been imported.
    """
    with contextlib.suppress(OSError):  # a rank can train without it, on a full disk for example
        opened = os.open(stacks_path(exit_record), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        faulthandler.register(STACKS_SIGNAL, high_descriptor(opened), all_threads=True)
        _install_probe_handler(open_control_page(control_page_path(exit_record)))
        if "torch" in sys.modules:
            _count_steps(control_page_path(exit_record))


def _install_probe_handler(page: ControlPage) -> None:
    """Set `page.awake` at each `PROBE_SIGNAL`.

    The handler writes its two arguments, a number and a frame, as a byte and a bool. It has no Python code, which
    torch.compile or a debugger might trace.
    """
    signal.signal(PROBE_SIGNAL, functools.partial(struct.Struct("B?").pack_into, page, ControlPage.awake.offset))
    signal.siginterrupt(PROBE_SIGNAL, False)  # SA_RESTART: don't interrupt system calls in C code


def _count_steps(path: Path) -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook

    page = step_loop(path).page  # this process is the rank; forks of it don't take part in its agreements
    recorder = TraceRecorder(page, trace_path(path))

    def after_step(*_: object) -> None:
        page.moved()
        recorder.after_step()

    register_optimizer_step_post_hook(after_step)


def high_descriptor(opened: int) -> int:
    """Move an open file to a high descriptor: programs may expect low numbers to be free."""
    high = fcntl.fcntl(opened, fcntl.F_DUPFD_CLOEXEC, _HIGH_DESCRIPTOR)
    os.close(opened)
    return high
