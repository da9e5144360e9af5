"""The control page: a small file through which a rank reports its steps, and its node's agent delivers notices.

The rank maps it into memory, so an access takes about a microsecond and needs no system call, thread or lock. This
module imports only the standard library.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raylaunch.core.protocol.commands import Notify

#: Intervals between the first steps aren't recorded: they include warm-up, such as compilation.
FIRST_STEPS = 5
#: Maximum length of a notice's reason, in bytes.
REASON_BYTES = 200
#: On this signal, faulthandler writes a rank's stacks to its stderr. It may crash a rank that runs Python code.
STACKS_SIGNAL = signal.SIGRTMIN + 9


@dataclass(frozen=True)
class RankSteps:
    """The steps of one rank. Times are of the monotonic clock, in seconds."""

    #: The number of signs of progress: optimizer steps and progress reports.
    count: int = 0
    last_at: float = 0.0
    #: The longest interval between two of them, after the first `FIRST_STEPS`.
    longest_pause: float = 0.0
    #: The step that the program has reported; -1: none.
    reached: int = -1
    #: The total number of steps that it has reported; 0: none.
    total: int = 0
    #: The first step that it has reported after making one, and the time from that report to `last_at`.
    first: int = 0
    seconds: float = 0.0
    #: The number of optimizer steps since the program last reported a step.
    since: int = 0
    #: Whether the program has left its loop because of a notice.
    left: bool = False
    #: When it finished its first step; 0: it hasn't.
    first_step_at: float = 0.0
    #: The step at which the program began, in the units of its reports.
    loaded: int = 0
    #: The steps of the optimizer that is counted, and the number of the first by its state; 0: unknown.
    made: int = 0
    state_first: int = 0
    #: The fields of a `StateReport`; None: no loop of a `raylaunch.State` has begun.
    saved: tuple[int, int, float, float] | None = None


class ControlPage(ctypes.Structure):
    """The control page's layout. `reached` is the step plus one, so that a zeroed page means that none was reported."""

    _fields_ = (
        # written by the rank
        ("count", ctypes.c_uint64),
        ("last_at", ctypes.c_double),
        ("longest_pause", ctypes.c_double),
        ("reached", ctypes.c_uint64),
        ("total", ctypes.c_uint64),
        ("first", ctypes.c_uint64),
        ("first_at", ctypes.c_double),
        ("first_step_at", ctypes.c_double),
        ("loaded", ctypes.c_int64),  # -1 if the program reports 0 after its first step
        ("made", ctypes.c_uint64),
        ("state_first", ctypes.c_uint64),
        ("reported", ctypes.c_uint64),  # `count` at the last report
        ("saves", ctypes.c_uint64),  # whether a `State` writes the next four fields (`state/pace.py`)
        ("snapshot", ctypes.c_int64),
        ("checkpoint", ctypes.c_int64),
        ("blocked", ctypes.c_double),
        ("loop_seconds", ctypes.c_double),
        ("asks", ctypes.c_uint64),  # whether the program polls for notices
        ("left", ctypes.c_uint64),
        # the notice, written by the agent
        ("leaves", ctypes.c_uint64),
        ("deadline", ctypes.c_double),
        ("reason", ctypes.c_char * REASON_BYTES),
        ("notice", ctypes.c_uint64),  # its number; last, so that a rank that sees it also sees the rest
    )

    count: int
    last_at: float
    longest_pause: float
    first_step_at: float
    made: int
    state_first: int

    def moved(self) -> None:
        """Record a sign of progress."""
        now, count = time.monotonic(), self.count
        if count >= FIRST_STEPS and now - self.last_at > self.longest_pause:
            self.longest_pause = now - self.last_at
        self.count = count + 1
        self.last_at = now

    def stepped(self) -> None:
        """Record that a step has finished."""
        self.moved()
        self.first_step_at = self.first_step_at or self.last_at


def read_steps(path: Path) -> RankSteps:
    """Return what a rank has written so far."""
    page = _read(path)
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
        page.first_step_at,
        page.loaded,
        page.made,
        page.state_first,
        (page.snapshot, page.checkpoint, page.blocked, page.loop_seconds) if page.saves else None,
    )


def write_notice(path: Path, notice: Notify) -> bool:
    """Deliver a notice to a rank. Return whether its program polls for notices."""
    try:
        deadline = 0.0 if notice.seconds is None else time.time() + notice.seconds
        reason = notice.reason.encode()[: REASON_BYTES - 1]
        new = ControlPage(leaves=notice.leaves, deadline=deadline, reason=reason, notice=notice.number)
        _write(path, ControlPage.leaves.offset, bytes(new)[ControlPage.leaves.offset :])
        return bool(_read(path).asks)
    except OSError:  # on a full disk, the rank follows its peers
        return False


def _read(path: Path) -> ControlPage:
    """Return a copy of a control page. What hasn't been written yet reads as zero."""
    try:
        data = path.read_bytes()
    except OSError:
        data = b""
    return ControlPage.from_buffer_copy(data.ljust(ctypes.sizeof(ControlPage), b"\0"))


def _write(path: Path, offset: int, data: bytes) -> None:
    opened = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)  # the rank may open it later
    try:
        os.pwrite(opened, data, offset)
    finally:
        os.close(opened)


@functools.cache
def open_control_page(path: Path) -> ControlPage:
    """Map the file into memory, for as long as this process lives. Raises OSError.

    Not `mmap.mmap`, which holds a file descriptor: programs may expect low descriptors to be free, or close them all.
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
    """Return the path of a rank's control page, given that of its exit record."""
    return exit_record.with_suffix(".steps")


def inspector_path(exit_record: Path) -> Path:
    """Return the path of the socket on which a rank says where it is."""
    return exit_record.with_suffix(".inspector")


def remove_progress_files(exit_record: Path) -> None:
    """Remove the files of a worker that has ended."""
    for path in (inspector_path(exit_record), control_page_path(exit_record)):
        path.unlink(missing_ok=True)
