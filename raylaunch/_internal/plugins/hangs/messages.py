"""Asks a rank for its stacks and its incomplete collectives.

The agent and `raylaunch stacks` call `inspect_rank` on the rank's node. Connecting to the rank's Unix socket is the
whole request. The rank's inspector thread (`rank.py`) answers with an `Inspection`, encoded as one line of JSON.
If the client then sends a byte instead of closing the connection, a second line follows with the flight recorder.
"""

from __future__ import annotations

import contextlib
import json
import re
import signal
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from raylaunch._internal.core.protocol.control_page import inspector_path
from raylaunch._internal.core.system.linux import STATE, short_path, stat_fields
from raylaunch._internal.plugins.hangs.events import Collective

#: Timeout for a rank's answer, in seconds.
ANSWER_TIMEOUT = 1.0
#: On this signal, faulthandler writes a rank's stacks to its stderr. Doing so can crash a rank that is executing Python
#: code at that moment.
STACKS_SIGNAL = signal.SIGRTMIN + 9


@dataclass(frozen=True)
class Inspection:
    """A description of a rank's state at one moment."""

    #: The rank's line in the user's code, such as `load (data.py:12)`. If the rank didn't answer, this is the likely
    #: reason, worded to follow "rank 3 is in".
    place: str
    #: The stack of the main thread. It is empty if the rank didn't answer.
    stack: str = ""
    #: The stacks of all threads.
    threads: str = ""
    #: The first incomplete collective in each of the rank's process groups.
    collectives: tuple[Collective, ...] = ()
    #: A text that changes whenever a collective is enqueued or completes. It is empty if the flight recorder is off.
    counters: str = ""
    #: The longest timeout of the rank's process groups in seconds, or None if no timeout is known.
    timeout: float | None = None
    #: Whether the main thread is inside torch.distributed or a DataLoader.
    in_training_code: bool = False
    #: Whether the rank is paused in a debugger, or is waiting for the storage that `State` uses.
    waits_on_purpose: bool = False
    #: Whether the main thread seems to wait for a collective. See `agent_survivors.py`.
    waits_for_peers: bool = False
    #: Whether a signal has stopped the process while no debugger is attached.
    stopped: bool = False
    #: Whether the rank appears to be neither communicating, failing nor exiting. See `RankAbsent`.
    absent: bool = True


def inspect_rank(pid: int, exit_record: Path) -> Inspection | None:
    """Inspect a rank on this node. The call blocks for at most `ANSWER_TIMEOUT`.

    Args:
        pid: The pid of the rank's process.
        exit_record: The path of the worker's exit record. The path of the inspector's socket is derived from it.

    Returns:
        The inspection, or None if the process is exiting, has exited, or has no inspector thread. For example, a
        program that isn't written in Python has no inspector.
    """
    fields = stat_fields(pid)
    is_stopped = bool(fields) and fields[STATE] in (b"T", b"t")
    if is_stopped:
        if _is_traced(pid):
            return Inspection(place="a native debugger", waits_on_purpose=True)
        return Inspection(place="a stopped process (SIGSTOP)", stopped=True)

    socket_path = inspector_path(exit_record)
    try:
        with _connect(socket_path) as (_, reply):
            answer = json.loads(reply.readline())
    except (TimeoutError, BlockingIOError):  # BlockingIOError means that unanswered requests have filled the backlog.
        return _explain_silence(pid, socket_path)
    except (OSError, ValueError):
        return None

    answer["collectives"] = tuple(Collective(**collective) for collective in answer["collectives"])
    return Inspection(**answer)


def request_traces(exit_record: Path, timeout: float) -> dict[str, Any]:
    """Return the result of `export_traces` in a rank. Raise OSError or ValueError if the rank doesn't answer."""
    with _connect(inspector_path(exit_record)) as (connection, reply):
        reply.readline()
        connection.settimeout(timeout)
        connection.sendall(b"\n", socket.MSG_NOSIGNAL)
        return dict(json.loads(reply.readline()))


@contextlib.contextmanager
def _connect(socket_path: Path) -> Iterator[tuple[socket.socket, BinaryIO]]:
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as reply:
        connection.settimeout(ANSWER_TIMEOUT)
        with short_path(socket_path) as address:
            connection.connect(address)
        yield connection, reply


def _explain_silence(pid: int, socket_path: Path) -> Inspection | None:
    """Infer from /proc why a rank's inspector doesn't answer. Return None if the rank is exiting or has exited."""
    fields = stat_fields(pid)
    if not fields or not socket_path.exists():
        return None
    if fields[STATE] == b"D":  # The process is in an uninterruptible sleep.
        return Inspection(place="a system call that doesn't return, as when a file system doesn't answer")
    return Inspection(place="a C function that holds the GIL")


def _is_traced(pid: int) -> bool:
    try:
        return re.search(rb"TracerPid:\s+[1-9]", Path(f"/proc/{pid}/status").read_bytes()) is not None
    except OSError:  # The process has exited.
        return False
