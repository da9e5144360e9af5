"""The control page: a small file through which a rank reports its progress and receives notices.

In every training step, a rank must record that it is making progress, and must check whether it has been asked to save
or to exit. A Ray call or a socket would be too slow for that. Instead, each rank maps a file into its memory and
accesses the file as a C struct. An access takes about a microsecond, and needs no system call, thread or lock. The
node's agent accesses the same file with ordinary reads and writes, which also works while the rank is hung.

No lock is needed because every field has a single writer:

- The rank writes the progress fields (`rank/step_loop.py` and `rank/progress.py`). The agent polls them with
  `read_steps`. A read isn't atomic, so it may see some fields from before a step and others from after the step.
- The agent writes the notice fields with `write_notice`. The rank polls the notice's sequence number. That number is
  the last field, so a rank that sees a new number also sees the rest of the notice.

Either side may create the file. A missing file and a page of zeros both mean that nothing has happened yet.

Progress has two sources. *Optimizer steps* are counted by a hook in torch, without help from the program. *Reported
steps* are the step numbers that the program passes to `Context.between_steps` or `Context.progress`. Each optimizer
step and each reported step counts as a *progress update*.

Read `ControlPage` first, which is the layout of the file, and then `RankSteps`, which is the agent's decoded view. This
module imports only the standard library.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from raylaunch._internal.core.protocol.commands import Notify

#: `longest_pause` ignores this many initial progress updates, because they include warm-up work such as compilation.
FIRST_STEPS = 5


class SaveStatistics(NamedTuple):
    """The figures that `raylaunch.State` publishes. The fields correspond to the fields of `events.SaveProgress`."""

    snapshot_step: int
    checkpoint_step: int
    blocked_seconds: float
    loop_seconds: float


@dataclass(frozen=True)
class RankSteps:
    """The progress of one rank, as read from its control page. Times are in seconds on the monotonic clock."""

    #: The number of progress updates.
    count: int = 0
    #: The time of the latest progress update.
    last_at: float = 0.0
    #: The longest interval between two progress updates, ignoring the first `FIRST_STEPS` updates.
    longest_pause: float = 0.0
    #: The latest reported step, or -1 if the program hasn't reported a step.
    reached: int = -1
    #: The number of the loop that `reached` belongs to, counted from 0. A loop begins when the reported step decreases.
    loop: int = 0
    #: The planned number of steps, or 0 if the program hasn't reported it.
    total: int = 0
    #: The reported step from which the training speed is measured. The rank's first step includes warm-up, so the
    #: measurement begins with the update that follows that step.
    first: int = 0
    #: The time from the update of `first` to the latest progress update.
    seconds: float = 0.0
    #: The number of optimizer steps since the program last reported a step.
    since: int = 0
    #: Whether the program has exited its training loop because of a notice.
    left: bool = False
    #: The time at which the rank completed its first step, or 0 if it hasn't completed a step.
    first_step_at: float = 0.0
    #: The step from which the program resumed, on the same scale as its reported steps.
    loaded: int = 0
    #: The number of optimizer steps in this generation. If there are several optimizers, only one is counted.
    optimizer_steps: int = 0
    #: The step number in the optimizer's state after its first step in this generation, or 0 if it is unknown.
    first_optimizer_step: int = 0
    #: The value of `optimizer_steps` when the loop of a `raylaunch.State` or an integration last ended, or 0.
    optimizer_steps_at_loop_end: int = 0
    #: None unless the program has entered the training loop of a `raylaunch.State`.
    saved: SaveStatistics | None = None
    #: Whether the program polls for notices.
    polls_for_notices: bool = False
    #: Whether an exit should wait for the rank: it polls for notices, has somewhere to save, and hasn't saved yet.
    can_save: bool = False
    #: Whether the rank is known to have begun a save, so that it may be idle because it waits for storage.
    is_saving: bool = False


class ControlPage(ctypes.Structure):
    """The memory layout of the control page. See `RankSteps` for the meaning of the fields without a comment."""

    _fields_ = (
        # The rank writes these fields.
        ("count", ctypes.c_uint64),
        ("last_at", ctypes.c_double),
        ("longest_pause", ctypes.c_double),
        ("reached", ctypes.c_uint64),  # the reported step plus one, so that 0 means that no step was reported
        ("loop", ctypes.c_uint64),
        ("total", ctypes.c_uint64),
        ("first", ctypes.c_uint64),
        ("first_at", ctypes.c_double),  # the time at which `first` was reported
        ("first_step_at", ctypes.c_double),
        ("loaded", ctypes.c_int64),  # signed, because it is -1 if the program numbers its first step 0
        ("optimizer_steps", ctypes.c_uint64),
        ("first_optimizer_step", ctypes.c_uint64),
        ("optimizer_steps_at_loop_end", ctypes.c_uint64),
        ("reported", ctypes.c_uint64),  # the value of `count` when the program last reported a step
        ("saves", ctypes.c_uint64),  # whether a `State` writes the next four fields (`client.CostMeter`)
        ("snapshot", ctypes.c_int64),
        ("checkpoint", ctypes.c_int64),
        ("blocked", ctypes.c_double),
        ("loop_seconds", ctypes.c_double),
        ("polls_for_notices", ctypes.c_uint64),
        ("can_save", ctypes.c_uint64),
        ("calls_save", ctypes.c_uint64),  # whether `between_steps` is calling the program's `save`
        ("is_writing", ctypes.c_uint64),  # whether any thread is in `CostMeter.writing`
        ("left", ctypes.c_uint64),
        # The agent writes these fields, which contain the latest notice.
        ("leaves", ctypes.c_uint64),  # whether the rank should exit after saving
        ("stops_run", ctypes.c_uint64),  # whether the run ends with that exit
        ("is_terminating", ctypes.c_uint64),  # whether a signal such as SIGTERM has caused that stop
        ("deadline", ctypes.c_double),  # a Unix time, or 0 if there is no deadline
        ("notice", ctypes.c_uint64),  # the sequence number of the notice, which must remain the last field
    )

    count: int
    last_at: float
    longest_pause: float
    first_step_at: float
    optimizer_steps: int
    first_optimizer_step: int

    def record_progress(self) -> None:
        now = time.monotonic()
        count = self.count
        if count >= FIRST_STEPS and now - self.last_at > self.longest_pause:
            self.longest_pause = now - self.last_at
        self.count = count + 1
        self.last_at = now

    def record_step(self) -> None:
        self.record_progress()
        if not self.first_step_at:
            self.first_step_at = self.last_at


def read_steps(path: Path) -> RankSteps:
    page = _read(path)
    save_statistics = None
    if page.saves:
        save_statistics = SaveStatistics(
            snapshot_step=page.snapshot,
            checkpoint_step=page.checkpoint,
            blocked_seconds=page.blocked,
            loop_seconds=page.loop_seconds,
        )

    return RankSteps(
        count=page.count,
        last_at=page.last_at,
        longest_pause=page.longest_pause,
        reached=page.reached - 1,
        loop=page.loop,
        total=page.total,
        first=page.first,
        seconds=page.last_at - page.first_at,
        since=page.count - page.reported,
        left=bool(page.left),
        first_step_at=page.first_step_at,
        loaded=page.loaded,
        optimizer_steps=page.optimizer_steps,
        first_optimizer_step=page.first_optimizer_step,
        optimizer_steps_at_loop_end=page.optimizer_steps_at_loop_end,
        saved=save_statistics,
        polls_for_notices=bool(page.polls_for_notices),
        can_save=bool(page.can_save),
        is_saving=bool(page.calls_save or page.is_writing or (page.left and page.can_save)),
    )


def write_notice(path: Path, notice: Notify) -> bool:
    """Deliver a notice to a rank. Return whether its program polls for notices."""
    try:
        deadline = 0.0 if notice.seconds is None else time.time() + notice.seconds
        page = ControlPage(
            leaves=notice.leaves,
            stops_run=notice.stops_run,
            is_terminating=notice.is_terminating,
            deadline=deadline,
            notice=notice.number,
        )
        notice_offset = ControlPage.leaves.offset  # The fields before this offset belong to the rank.
        _write(path, notice_offset, bytes(page)[notice_offset:])
        return bool(_read(path).polls_for_notices)
    except OSError:  # The disk may be full. The rank can still learn of the notice from the other ranks.
        return False


def _read(path: Path) -> ControlPage:
    """Return a copy of a control page. Fields that haven't been written yet are zero."""
    try:
        data = path.read_bytes()
    except OSError:
        data = b""
    return ControlPage.from_buffer_copy(data.ljust(ctypes.sizeof(ControlPage), b"\0"))


def _write(path: Path, offset: int, data: bytes) -> None:
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)  # The rank may not have created the file yet.
    try:
        os.pwrite(fd, data, offset)
    finally:
        os.close(fd)


@functools.cache
def open_control_page(path: Path) -> ControlPage:
    """Map a control page into memory for the rest of this process's life.

    This function calls libc directly, because Python's `mmap.mmap` keeps a file descriptor open. The user's program may
    expect low descriptors to be free, or may close all descriptors.

    Raises:
        OSError: The file can't be created or mapped.
    """
    size = ctypes.sizeof(ControlPage)
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)

    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        os.posix_fallocate(fd, 0, size)  # On a full disk, a write to an unallocated page would raise SIGBUS.
        address = libc.mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, 0)
    finally:
        os.close(fd)

    map_failed = ctypes.c_void_p(-1).value
    if address == map_failed:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return ControlPage.from_address(address)
