"""What the ranks of test_function_endings.py use. Each rank imports this module, so it imports no test tools."""

from __future__ import annotations

import atexit
import ctypes
import os
import signal
import sys
import time

import torch
import torch.distributed as dist


def total() -> int:
    """Return the number of ranks, by an all-reduce."""
    ones = torch.ones(1)
    dist.all_reduce(ones)
    return int(ones.item())


def is_last_rank() -> bool:
    return dist.get_rank() == dist.get_world_size() - 1


def end_like_torchs_watchdog():
    """End as under NCCL, when a kernel of this rank has failed."""
    os.write(2, b"[rank1]:[E1218 x.cpp:9] Process group watchdog thread terminated with exception: CUDA error: none\n")
    os.abort()


def exit_after_a_fork_has_raised():
    if not os.fork():
        raise ValueError("the fork's own")  # This must not end the rank.
    os.wait()
    os._exit(6)


def raise_without_stderr():
    sys.stderr.close()
    raise ValueError("mine")


def leave_the_group():
    """Destroy the group as scripts do at their end, and then take some time, as for an upload of logs."""
    dist.destroy_process_group()
    time.sleep(600)


def raise_and_leave_the_group():
    try:
        raise ValueError("no such column")
    finally:
        leave_the_group()


#: The ways in which a rank ends, each with the description that the user must get.
ENDINGS = {
    "sys.exit": (lambda: sys.exit(7), "exited with code 7"),
    "SIGTERM": (lambda: os.kill(os.getpid(), signal.SIGTERM), "killed by SIGTERM"),
    "SIGSEGV": (lambda: ctypes.string_at(0), "killed by SIGSEGV"),
    "watchdog": (end_like_torchs_watchdog, "killed by SIGABRT (torch's watchdog: CUDA error: none"),
    "os._exit 0": (lambda: os._exit(0), "exited with code 0"),
    "SIGKILL": (lambda: os.kill(os.getpid(), signal.SIGKILL), "killed by SIGKILL"),
    "fork": (exit_after_a_fork_has_raised, "exited with code 6"),
    "closed stderr": (raise_without_stderr, "raised ValueError: mine"),
    "left": (leave_the_group, "destroyed its process group"),
    "raised and left": (raise_and_leave_the_group, "raised ValueError: no such column"),
    "exit handler": (lambda: atexit.register(os._exit, 5), "exited with code 5"),
}


class DataError(ValueError):
    """An exception that plain pickling can't restore, because its constructor has other arguments than its base."""

    def __init__(self, table, *, column):
        super().__init__(f"no {column} in {table}")
        self.column = column
