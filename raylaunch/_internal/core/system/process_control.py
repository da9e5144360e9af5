"""Controls this process: its children, its title and its heap."""

from __future__ import annotations

import contextlib
import ctypes
import os

from setproctitle import setproctitle

from raylaunch._internal.core.system.libc import check_errno, libc

_PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h


def become_subreaper() -> None:
    """Make this process the parent of each descendant whose own parent exits. Raises OSError."""
    check_errno(libc.prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))))


def reap_children() -> set[int]:
    """Reap the children that have exited, and return their pids."""
    pids = set()
    with contextlib.suppress(ChildProcessError):
        while pid := os.waitpid(-1, os.WNOHANG)[0]:
            pids.add(pid)
    return pids


def may_signal(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except PermissionError:
        return False
    except ProcessLookupError:  # The process has exited in the meantime.
        pass
    return True


def set_title(title: str) -> None:
    """Set the title that `ps` and `top` show for this process. It is cut to the length of the original command line.

    The first call in a process must come before any change to an existing environment variable. setproctitle 1.3 uses
    the address of the first variable to locate the command line in memory.
    """
    # Without SPT_NOENV, setproctitle overwrites /proc/PID/environ, which the agent needs to recognize the process.
    was_set = "SPT_NOENV" in os.environ
    os.environ.setdefault("SPT_NOENV", "1")
    setproctitle(title)
    if not was_set:
        del os.environ["SPT_NOENV"]


def release_free_memory() -> None:
    """Return the free pages of glibc's heap to the system. Other allocators do that by themselves."""
    with contextlib.suppress(AttributeError):
        libc.malloc_trim(0)
