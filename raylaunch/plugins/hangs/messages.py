"""Asks a rank where it is: its stacks, and the collectives that it waits for.

A thread of the rank answers on a Unix socket (`plugins/hangs/rank.py`). It reads the stacks under the GIL. faulthandler
doesn't, and can crash a process in which another thread runs Python code.
"""

from __future__ import annotations

import json
import re
import socket
from dataclasses import dataclass, replace
from pathlib import Path

from raylaunch.core.protocol.control_page import inspector_path
from raylaunch.core.system.linux import STATE, short_path, stat_fields
from raylaunch.plugins.hangs.events import Collective

#: Timeout for a rank's answer, in seconds.
ANSWER_TIMEOUT = 1.0


@dataclass(frozen=True)
class Inspection:
    """What a rank is doing."""

    #: Its line in the user's code, such as `load (data.py:12)`, or why that is unknown.
    place: str
    #: The stack of its main thread, and those of all threads. "": it didn't answer.
    stack: str = ""
    threads: str = ""
    #: The first incomplete collective of each of its process groups.
    collectives: tuple[Collective, ...] = ()
    #: The flight recorder's counters. They change when a collective is enqueued or completed. "": it is off.
    counters: str = ""
    #: The longest timeout of its process groups, in seconds. None: unknown.
    timeout: float | None = None
    #: Whether its main thread is in torch.distributed or in a DataLoader.
    trains: bool = False
    #: Whether it waits on purpose: in a debugger, or for the storage of a `State`.
    paused: bool = False
    #: Whether a signal has stopped it, and no debugger is attached.
    stopped: bool = False
    #: Whether it is outside of all communication, as far as that is known, and neither failing nor exiting.
    absent: bool = True


def inspect_rank(pid: int, exit_record: Path) -> Inspection | None:
    """Inspect the rank with this pid, whose worker has this exit record. Blocks for at most `ANSWER_TIMEOUT`.

    Returns None if the process has ended, is exiting, or has no inspector, like a program that isn't Python.
    """
    fields = stat_fields(pid)
    if fields and fields[STATE] in (b"T", b"t"):
        if _is_traced(pid):
            return Inspection("a native debugger", paused=True)
        return Inspection("a stopped process (SIGSTOP)", stopped=True)
    path = inspector_path(exit_record)
    try:
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as reply:
            connection.settimeout(ANSWER_TIMEOUT)
            with short_path(path) as address:
                connection.connect(address)
            found = Inspection(**(answer := json.loads(reply.readline())))
    except (TimeoutError, BlockingIOError):  # the latter: unanswered requests fill the socket's backlog
        fields = stat_fields(pid)
        if not fields or not path.exists():
            return None
        if fields[STATE] == b"D":
            return Inspection("a system call that doesn't return, as when a file system doesn't answer")
        return Inspection("a C function that holds the GIL")
    except (OSError, ValueError):
        return None
    return replace(found, collectives=tuple(Collective(**one) for one in answer["collectives"]))


def _is_traced(pid: int) -> bool:
    try:
        return re.search(r"TracerPid:\s+[1-9]", Path(f"/proc/{pid}/status").read_text()) is not None
    except OSError:  # it has ended
        return False
