"""The file through which a rank and its node's agent share steps and notices.

The rank maps it into memory, so that reading and writing take about a microsecond and need no call, no thread and no
lock. This module imports only the standard library.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import mmap
import os
import signal
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

#: The first steps take long for many reasons, such as compilation. Pauses between them aren't recorded.
FIRST_STEPS = 5
#: What the driver of an ElasticLauncher asks its ranks for (`protocol/board.py`).
REQUESTS = ("pause", "save", "saved", "stop", "debugged")
#: The requests in the file. A rank reads them in each step, which takes longer with ctypes.
REQUEST_NUMBERS = struct.Struct(f"{len(REQUESTS)}Q")
#: Maximum length of a notice's reason, in bytes.
REASON_BYTES = 200
#: The signal for which a rank appends its stacks to the file `stacks_path`.
STACKS_SIGNAL = signal.SIGRTMIN + 9
#: The signal that the main thread answers when it next runs Python code. It can't while it waits in C code for its GPU.
AWAKE_SIGNAL = STACKS_SIGNAL + 1
#: The suffix of a trace that is being written.
UNFINISHED = ".part"


@dataclass(frozen=True)
class RankSteps:
    """The steps of one rank. Times are of the monotonic clock, in seconds."""

    #: The number of movements: steps of an optimizer, and calls that report progress.
    count: int = 0
    last_at: float = 0.0
    #: The longest pause between two movements, apart from the first ones.
    longest_pause: float = 0.0
    #: The step that the program has reported; -1: none.
    reached: int = -1
    #: The total number of steps that it has reported; 0: none.
    total: int = 0
    #: The first step that it has reported, and the time from that report until the last movement, in seconds.
    first: int = 0
    seconds: float = 0.0
    #: The number of optimizer steps since the program last reported a step.
    since: int = 0
    #: Whether the program has left its loop because of a notice.
    left: bool = False


class ControlPage(ctypes.Structure):
    """The content of the file. `reached` is one more than the step, so that an empty file means none."""

    _fields_ = (
        # written by the rank
        ("count", ctypes.c_uint64),
        ("last_at", ctypes.c_double),
        ("longest_pause", ctypes.c_double),
        ("reached", ctypes.c_uint64),
        ("total", ctypes.c_uint64),
        ("first", ctypes.c_uint64),
        ("first_at", ctypes.c_double),
        ("reported", ctypes.c_uint64),  # `count` at the last report
        ("asks", ctypes.c_uint64),  # whether the program asks for notices
        ("left", ctypes.c_uint64),
        ("awake", ctypes.c_uint64),  # not 0: the main thread has run Python code since the agent set this to 0
        ("profile", ctypes.c_double),  # for how many seconds to record a trace; `raylaunch profile` sets it
        # written by the agent
        ("requests", ctypes.c_uint64 * len(REQUESTS)),
        # a notice; its number comes last, and says that the rest is complete
        ("leaves", ctypes.c_uint64),
        ("deadline", ctypes.c_double),
        ("reason", ctypes.c_char * REASON_BYTES),
        ("notice", ctypes.c_uint64),
    )

    count: int
    last_at: float
    longest_pause: float

    def moved(self) -> None:
        """Record that the program moves."""
        now, count = time.monotonic(), self.count
        if count >= FIRST_STEPS and now - self.last_at > self.longest_pause:
            self.longest_pause = now - self.last_at
        self.count = count + 1
        self.last_at = now


def read_steps(path: Path) -> RankSteps:
    """Return what a rank has written so far."""
    try:
        page = ControlPage.from_buffer_copy(path.read_bytes())
    except (OSError, ValueError):  # there is no file, or it is still empty
        return RankSteps()
    return RankSteps(
        page.count,
        page.last_at,
        page.longest_pause,
        page.reached - 1,
        page.total,
        page.first,
        page.last_at - page.first_at,
        page.count - page.reported,
        bool(page.left),
    )


def write_notice(path: Path, number: int, reason: str, deadline: float, *, leaves: bool) -> bool:
    """Write a notice for a rank. Return whether its program asks for notices.

    `deadline`: in seconds since the epoch; 0: none. `leaves`: whether the ranks are to leave, and not only to save.
    """
    text = reason.encode()[: REASON_BYTES - 1]
    page = ControlPage(leaves=leaves, deadline=deadline, reason=text, notice=number)
    first = ControlPage.leaves.offset
    try:
        _write(path, first, bytes(page)[first:])
        return bool(ControlPage.from_buffer_copy(path.read_bytes()).asks)
    except (OSError, ValueError):
        return False


def write_requests(path: Path, requests: Sequence[int]) -> None:
    """Write the driver's requests for a rank, in the order of `REQUESTS`."""
    with contextlib.suppress(OSError):  # on a full disk the rank follows its peers
        _write(path, ControlPage.requests.offset, REQUEST_NUMBERS.pack(*requests))


def _write(path: Path, offset: int, data: bytes) -> None:
    opened = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)  # the rank may open it later
    try:
        os.pwrite(opened, data, offset)
    finally:
        os.close(opened)


def was_awake(path: Path) -> bool:
    """Return whether a rank's main thread has answered `AWAKE_SIGNAL` since the last call."""
    try:
        answered = ControlPage.from_buffer_copy(path.read_bytes()).awake
        _write(path, ControlPage.awake.offset, bytes(ControlPage.awake.size))
    except (OSError, ValueError):  # there is no file, or it is still empty
        return True
    return bool(answered)


def request_trace(path: Path, seconds: float) -> None:
    """Ask a rank to record a trace of this length; 0: withdraw the request. Raises OSError."""
    opened = os.open(path, os.O_RDWR)
    try:
        os.pwrite(opened, struct.pack("d", seconds), ControlPage.profile.offset)
    finally:
        os.close(opened)


@functools.cache
def open_page(path: Path) -> ControlPage:
    """Map the file into memory, for as long as this process lives. Raises OSError.

    Python's mmap object would keep a file descriptor. Programs may expect low descriptors to be free, or close all.
    """
    size = ctypes.sizeof(ControlPage)
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long)
    opened = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        os.posix_fallocate(opened, 0, size)  # otherwise a full disk would end the process by SIGBUS at the first write
        address = libc.mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, opened, 0)
    finally:
        os.close(opened)
    if address == ctypes.c_void_p(-1).value:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return ControlPage.from_address(address)


def control_page_path(exit_record: Path) -> Path:
    """Return the file with a rank's steps (`protocol/control_page.py`). `exit_record`: its worker's exit record."""
    return exit_record.with_suffix(".steps")


def stacks_path(exit_record: Path) -> Path:
    """Return the file to which a rank appends its stacks."""
    return exit_record.with_suffix(".stacks")


def forget_progress(exit_record: Path) -> None:
    """Remove the files of a worker that has ended."""
    steps = control_page_path(exit_record)
    # `raylaunch profile` may still read a finished trace.
    for path in (stacks_path(exit_record), steps, steps.with_suffix(UNFINISHED)):
        path.unlink(missing_ok=True)


def trace_path(control_page: Path) -> Path:
    """Return the file of a rank's trace. If it can't be recorded, the reason is beside it, in a file `.error`."""
    return control_page.with_suffix(".trace")
