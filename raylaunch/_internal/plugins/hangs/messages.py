"""Asks a rank for its stacks and its incomplete collectives. The agent and `raylaunch stacks` do so on its node."""

from __future__ import annotations

import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from raylaunch._internal.core.protocol.rank_link import RankClient, Request, connect_to_rank, socket_path
from raylaunch._internal.core.system.procfs import STATE, stat_fields, status_fields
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
    """Inspect a rank on this node, and wait up to `ANSWER_TIMEOUT` for its answer.

    Return None if the process is exiting, has exited, or has no server, like a program that isn't written in Python.
    """
    fields = stat_fields(pid)
    is_stopped = bool(fields) and fields[STATE] in (b"T", b"t")
    if is_stopped:
        if _is_traced(pid):
            return Inspection(place="a native debugger", waits_on_purpose=True)
        return Inspection(place="a stopped process (SIGSTOP)", stopped=True)

    try:
        with connect_to_rank(exit_record) as rank:
            return ask_inspector(rank, is_survivor=False)
    except TimeoutError:
        return _explain_silence(pid, exit_record)
    except OSError:
        return Inspection(place="a process that has no free file descriptor") if _lacks_descriptors(pid) else None


def ask_inspector(rank: RankClient, *, is_survivor: bool) -> Inspection:
    """Return a rank's own answer. `is_survivor` says that a peer has failed. Raises OSError."""
    with rank.ask(Request.INSPECT, is_survivor, timeout=ANSWER_TIMEOUT) as channel:
        answer = channel.receive()
    answer["collectives"] = tuple(Collective(**collective) for collective in answer["collectives"])
    return Inspection(**answer)


def request_traces(exit_record: Path, timeout: float) -> dict[str, Any]:
    """Return the result of `export_traces` in a rank. Raise OSError if the rank doesn't answer."""
    with connect_to_rank(exit_record) as rank, rank.ask(Request.FLIGHT_RECORDER, timeout=timeout) as channel:
        return dict(channel.receive())


def _explain_silence(pid: int, exit_record: Path) -> Inspection | None:
    """Infer from /proc why a rank's inspector doesn't answer. Return None if the rank is exiting or has exited."""
    fields = stat_fields(pid)
    if not fields or not socket_path(exit_record).exists():
        return None
    if fields[STATE] == b"D":  # The process is in an uninterruptible sleep.
        return Inspection(place="a system call that doesn't return, as when a file system doesn't answer")
    return Inspection(place="a C function that holds the GIL")


def _lacks_descriptors(pid: int) -> bool:
    """Return whether a process can't receive a request's channel. A DataLoader may hang in that state."""
    try:
        process = psutil.Process(pid)
        return pid > 0 and process.num_fds() >= process.rlimit(psutil.RLIMIT_NOFILE)[0]
    except psutil.Error:  # The process has exited.
        return False


def _is_traced(pid: int) -> bool:
    return status_fields(pid).get("TracerPid", "0") != "0"
