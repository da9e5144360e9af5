"""Finds, watches and ends the processes that a run's workers have started on this node."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import select
import signal as _signal
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType

import psutil

from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.exit_record import exit_record_path, recorded_sessions
from raylaunch.core.system import shared_folders
from raylaunch.core.system.linux import (
    EXIT_CODE,
    FLAGS,
    GROUP,
    SESSION,
    STARTED,
    STATE,
    open_files,
    open_pidfd,
    reaped_status,
    send_signal,
    start_time,
    stat_fields,
)
from raylaunch.errors import Ending, EndKind

_PF_EXITING = 0x4  # linux/sched.h
#: The name of an exit record: pid and start time.
_EXIT_RECORD = re.compile(r"(\d+)-(\d+)\.txt")
#: The name of the process that frees the tensors of torch's `file_system` sharing strategy.
_SHM_MANAGER = "torch_shm_manager"
#: The code with which multiprocessing starts its resource tracker. joblib has a copy of the tracker in another package.
_RESOURCE_TRACKER = re.compile(r"from [\w.]+\.resource_tracker import main")
#: A process that outlives SIGKILL by this many seconds gets another one at each poll.
KILL_AGAIN_SECONDS = 0.3
#: Poll interval while waiting for a process to exit, in seconds.
END_POLL_INTERVAL = 0.005
#: Poll interval for detecting a stopped process, in seconds. Only its parent is notified of that.
POLL_INTERVAL = 1.0


class Watch:
    """A handle for one process: wait for it, signal it, or ask how it ended. It is safe against reuse of the pid.

    For a process that has ended before, fileno() is -1. Close the Watch, or use it in a `with`.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self._fd = -1
        try:
            fd = open_pidfd(process.pid)
        except OSError as error:
            # No such process, or the pid is now that of a thread (EINVAL; ENOENT since Linux 6.15).
            if error.errno not in (errno.ESRCH, errno.EINVAL, errno.ENOENT):
                raise
            return
        if start_time(process.pid) == process.started:
            self._fd = fd
        else:
            os.close(fd)

    def fileno(self) -> int:
        """The pidfd, for pollers: readable when the process has ended, reaped or not. -1: it had ended before."""
        return self._fd

    def alive(self) -> bool:
        """Whether the process still runs. A zombie doesn't: its memory and GPU are free."""
        return not self.wait(0)

    def exiting(self) -> bool:
        """Whether the process has ended or is ending: it is in its exit, or SIGKILL is pending.

        A large process closes its sockets, which its peers notice, up to 0.2 s before it has ended (busy machine, Linux
        6.18). Freeing GPU memory or pinned memory may take seconds.
        """
        fields = stat_fields(self._process.pid)
        if not self.alive() or not fields or int(fields[FLAGS]) & _PF_EXITING:
            return True
        with contextlib.suppress(OSError, StopIteration):
            lines = Path(f"/proc/{self._process.pid}/status").read_text().splitlines()
            pending = [int(line.split()[1], 16) for line in lines if line.startswith(("SigPnd", "ShdPnd"))]
            return any(mask & 1 << (_signal.SIGKILL - 1) for mask in pending)
        return True

    def wait(self, seconds: float) -> bool:
        """Wait for the end of the process. Returns whether it has ended."""
        if self._fd < 0:
            return True
        poller = select.poll()
        poller.register(self._fd, select.POLLIN)
        return bool(poller.poll(max(0.0, seconds) * 1000))

    def kill(self, signal: int = _signal.SIGKILL) -> None:
        """Send a signal if the process still runs, and if it isn't another user's, such as sudo's."""
        if self._fd >= 0:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                send_signal(self._fd, signal)

    def exit_status(self) -> int | None:
        """Return the wait status, as os.wait does, or None if the process runs or Linux has forgotten it.

        /proc has the status from the beginning of the exit, so that of a failed process is known before it has ended.
        """
        if self._fd < 0 or not self.exiting():
            return None
        ended, fields = not self.alive(), stat_fields(self._process.pid)
        if fields and int(fields[STARTED]) == self._process.started:
            status = int(fields[EXIT_CODE])
            return status if status or ended else None  # until then, 0 may mean that it isn't set yet
        return reaped_status(self._fd)

    def close(self) -> None:
        """Close the pidfd."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def __enter__(self) -> Watch:  # noqa: PYI034 - typing.Self came with Python 3.11
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()


def ending_from_status(status: int) -> Ending:
    """Convert a raw exit status into an `Ending`: returned (0), exited, or ended by a signal."""
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        return Ending(EndKind.SIGNALED, signal=-code)
    return Ending(EndKind.EXITED, exit_code=code) if code else Ending(EndKind.RETURNED)


def end_process(process: Process, seconds: float) -> bool:
    """Send SIGKILL to a process. Returns whether it has exited within `seconds`."""
    with Watch(process) as watch:
        watch.kill()
        return watch.wait(seconds)


async def ended_within(process: Process, seconds: float) -> bool:
    """Wait for a killed process to exit. Returns whether it did within `seconds`."""
    until = time.monotonic() + seconds
    with Watch(process) as watch:
        while watch.alive() and time.monotonic() < until:
            if time.monotonic() > until - seconds + KILL_AGAIN_SECONDS:
                watch.kill()
            await asyncio.sleep(END_POLL_INTERVAL)
        return not watch.alive()


def wait_for_end(process: Process, longest_stop: float) -> None:
    """Wait for the end of a process. Kill it if it stays stopped (SIGSTOP) for `longest_stop` seconds."""
    polls = 0  # counted, not timed: this process may have been stopped and continued together with the other
    with Watch(process) as watch:
        while not watch.wait(POLL_INTERVAL):
            fields = stat_fields(process.pid)
            polls = polls + 1 if fields and fields[STATE] == b"T" else 0
            if polls * POLL_INTERVAL >= longest_stop:
                watch.kill()


def strays(token: str, directory: str) -> list[tuple[Process, Process]]:
    """Return the living processes that a run's workers have started on this node, each with its worker.

    A process belongs to a worker if one of these holds:

    - Its initial environment has the worker's RAYLAUNCH_TOKEN. This finds programs, but no forks: /proc shows the
    environment of the last exec, and a worker sets the variable later.
    - It has the worker's exit record open, as forks have.
    - It is in the session of the worker's rank or, if that is an actor, in its process group.

    Cleaners of shared memory are excluded: see `is_cleaner`.
    """
    found = []
    sessions = {session: worker for worker in workers_in(directory) for session in recorded_sessions(directory, worker)}
    for pid in psutil.pids():
        started = start_time(pid)
        worker = _started_by(pid, token) or _forked_from(pid, directory) or _in_session(pid, sessions)
        if worker is None or pid in (worker.pid, os.getpid()) or is_cleaner(pid):
            continue
        if started is not None and started == start_time(pid):
            found.append((Process(pid, started), worker))
    return found


def is_cleaner(pid: int) -> bool:
    """Return whether a process is torch's shm manager or a resource tracker of multiprocessing.

    A cleaner waits until the processes that use it have ended, removes their files from /dev/shm, and exits. The shm
    manager of torch 2.13 waits for another 2 s. Killing a cleaner would leak those files. A stopped cleaner doesn't
    count, because it would never exit.
    """
    try:
        process = psutil.Process(pid)
        arguments = process.cmdline()
        is_stopped = process.status() == psutil.STATUS_STOPPED
    except (psutil.Error, OSError):  # the process has ended
        return False
    if is_stopped or not arguments:
        return False
    is_shm_manager = os.path.basename(arguments[0]) == _SHM_MANAGER
    is_resource_tracker = any(_RESOURCE_TRACKER.match(argument) for argument in arguments)
    return is_shm_manager or is_resource_tracker


def _started_by(pid: int, token: str) -> Process | None:
    try:
        inherited = psutil.Process(pid).environ().get("RAYLAUNCH_TOKEN", "")
    except (psutil.Error, OSError):  # it has ended, or belongs to another user
        return None
    found = re.fullmatch(rf"{re.escape(token)}-(\d+)-(\d+)", inherited)
    return Process(int(found[1]), int(found[2])) if found else None


def _forked_from(pid: int, directory: str) -> Process | None:
    for path in open_files(pid):
        folder, _, name = path.removesuffix(" (deleted)").rpartition("/")  # Linux adds this to a deleted file's name
        found = _EXIT_RECORD.fullmatch(name)
        if folder == directory and found:
            return Process(int(found[1]), int(found[2]))
    return None


def _in_session(pid: int, sessions: Mapping[Process, Process]) -> Process | None:
    """Return the worker whose rank has the session or process group of `pid`, or None."""
    fields = stat_fields(pid)
    for leader, worker in sessions.items() if fields and fields[STATE] not in (b"Z", b"X") else ():
        # As long as either has processes, Linux gives its leader's pid to no new process.
        if leader.pid in (int(fields[SESSION]), int(fields[GROUP])) and start_time(leader.pid) in (
            None,
            leader.started,
        ):
            return worker
    return None


def workers_in(directory: str) -> list[Process]:
    """Return the processes that have an exit record in this folder, running or not."""
    try:
        with shared_folders.own_folder(directory) as folder:  # after its removal, any user can create it again
            names = os.listdir(folder)
    except OSError:
        return []
    return [Process(int(found[1]), int(found[2])) for name in names if (found := _EXIT_RECORD.fullmatch(name))]


def register_process(directory: str) -> None:
    """Create an empty exit record, so that `workers_in` finds this process."""
    own = Process(os.getpid(), start_time(os.getpid()) or 0)
    shared_folders.make_folder(directory)
    exit_record_path(directory, own).touch(0o600)
