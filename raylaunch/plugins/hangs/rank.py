"""The thread that tells the node's agent and `raylaunch stacks` where this rank is (`plugins/hangs/messages.py`).

It sleeps in `poll` unless it is asked. It then takes the GIL, and briefly the flight recorder's mutex.
"""

from __future__ import annotations

import _thread
import atexit
import contextlib
import gc
import json
import os
import re
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from traceback import walk_stack
from typing import NamedTuple

from raylaunch.core.protocol.control_page import inspector_path
from raylaunch.core.rank.collateral import is_collateral
from raylaunch.core.rank.hooks import RankHooks
from raylaunch.core.rank.progress import wait_until
from raylaunch.core.system.linux import high_descriptor, short_path
from raylaunch.plugins.hangs.messages import ANSWER_TIMEOUT, Inspection
from raylaunch.plugins.hangs.rank_flight_recorder import FlightRecorder, longest_timeout

#: Files that aren't the user's own.
_LIBRARY = re.compile(rf"/(site|dist)-packages/|/lib/python3|^{re.escape(str(Path(__file__).parents[2]))}/|^<")
#: The modules in which a thread waits for a debugger: pdb and its relatives, Ray's debugger, debugpy and PyCharm.
_DEBUGGER = re.compile(r"(bdb|pdb|ray\.util\.rpdb)$|.*pydevd")
_TRAINING = ("torch.distributed.", "torch.utils.data.")


class Frame(NamedTuple):
    """A frame of a stack. Unlike a frame object, it keeps none of the program's variables alive."""

    file: str
    line: int
    function: str
    module: str


def hooks() -> RankHooks:
    """Return the hook that starts the inspector thread."""
    return RankHooks(progress_published=_try_to_start_inspector)


def _try_to_start_inspector(exit_record: Path) -> None:
    with contextlib.suppress(OSError):  # a rank can train without it, on a full disk for example
        start_inspector(inspector_path(exit_record))


def start_inspector(path: Path) -> None:
    """Answer requests on a Unix socket at `path`, until the interpreter shuts down. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as opened, short_path(path) as address:
        opened.bind(address)
        opened.listen()
        listener = socket.socket(fileno=high_descriptor(opened.detach()))
    inspecting = threading.Lock()
    atexit.register(_stop, path, os.getpid(), inspecting)
    # The thread inherits this mask, so it never takes a signal that the program waits for.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        _thread.start_new_thread(_serve, (listener, inspecting))  # not a `Thread`: programs may join all of those
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _stop(path: Path, pid: int, inspecting: threading.Lock) -> None:
    """Stop answering before Python shuts down, which aborts the process if this thread is inside torch's C++.

    Without the socket's file, clients know that the rank is exiting, and doesn't hold the GIL.
    """
    if os.getpid() == pid:
        with contextlib.suppress(OSError):
            path.unlink()
        inspecting.acquire(timeout=ANSWER_TIMEOUT)


def _serve(listener: socket.socket, inspecting: threading.Lock) -> None:
    recorder, inode = FlightRecorder(), _inode(listener)
    # Linux reserves the lowest free descriptor while `accept` waits. The program may close all, and reuse the numbers.
    while _is_readable(listener, None) and _inode(listener) == inode:
        try:
            connection, _ = listener.accept()
        except OSError:  # no descriptor is left
            time.sleep(ANSWER_TIMEOUT)
            continue
        with connection, inspecting, contextlib.suppress(Exception):  # the client gets no answer then
            connection.settimeout(ANSWER_TIMEOUT)
            if not _is_readable(connection, 0):  # otherwise the client has given up meanwhile
                connection.sendall(f"{json.dumps(asdict(_inspect(recorder)))}\n".encode(), socket.MSG_NOSIGNAL)
    listener.detach()


def _inode(listener: socket.socket) -> int | None:
    try:
        return os.fstat(listener.fileno()).st_ino
    except OSError:
        return None


def _is_readable(opened: socket.socket, milliseconds: int | None) -> bool:
    poll = select.poll()
    poll.register(opened, select.POLLIN)
    return bool(poll.poll(milliseconds))


def _inspect(recorder: FlightRecorder) -> Inspection:
    record, main = recorder.read(), threading.main_thread().ident or 0
    with _no_collection():
        stacks = {
            thread: [
                Frame(one.f_code.co_filename, line or 0, one.f_code.co_name, str(one.f_globals.get("__name__")))
                for one, line in walk_stack(frame)
            ]
            for thread, frame in sys._current_frames().items()  # noqa: SLF001 - documented
        }
        handled = sys._current_exceptions().get(main)  # noqa: SLF001 - documented
    del stacks[_thread.get_ident()]
    error = handled[1] if isinstance(handled, tuple) else handled  # a tuple of three before Python 3.12
    frames = stacks.pop(main, [])
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    stack = _format("MainThread", frames)
    others = [_format(names.get(thread, f"{thread:#x}"), some) for thread, some in stacks.items()]
    waiting = wait_until.__module__, wait_until.__name__
    # The recorder misses gloo's send and recv, and takes a collective that has failed for complete (torch 2.13).
    communicates = any(frame.module == "torch.distributed.distributed_c10d" for frame in frames[:1])
    failed = not threading.main_thread().is_alive() or any(
        one is not None and is_collateral(one) for one in (error, getattr(sys, "last_value", None))
    )
    return Inspection(
        place=place_of(frames, record.collectives[0].operation if record.collectives else ""),
        stack=stack,
        threads="\n\n".join([stack, *others]),
        collectives=record.collectives,
        counters=record.counters,
        timeout=longest_timeout(),
        trains=any(frame.module.startswith(_TRAINING) for frame in frames),
        paused=any(_DEBUGGER.match(one.module) or (one.module, one.function) == waiting for one in frames),
        absent=bool(record.counters) and not (record.collectives or communicates or failed),
    )


@contextlib.contextmanager
def _no_collection() -> Iterator[None]:
    """Pause the garbage collector where it can deadlock `sys._current_frames` (CPython's issue 106883)."""
    paused = (3, 11) <= sys.version_info < (3, 11, 9) and gc.isenabled()
    if paused:
        gc.disable()
    try:
        yield
    finally:
        if paused:
            gc.enable()


def _format(thread: str, frames: list[Frame]) -> str:
    lines = [f'  File "{frame.file}", line {frame.line} in {frame.function}' for frame in frames]
    return "\n".join([f"Thread {thread} (most recent call first):", *lines])


def place_of(frames: list[Frame], operation: str) -> str:
    """Return the innermost line of the user's code, after its function or the collective that the rank waits for."""
    if not frames:
        return "the end of the program"
    frame = next((one for one in frames if not _LIBRARY.search(one.file)), frames[0])
    return f"{operation or frame.function} ({os.path.basename(frame.file)}:{frame.line})"
