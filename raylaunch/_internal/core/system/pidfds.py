"""Pidfds: file descriptors that refer to one process even if its pid is reused, and become readable when it exits.

conda's Python lacks `os.pidfd_open` and `signal.pidfd_send_signal`, because it is built against old kernel headers.
This module therefore always makes these calls through ctypes. Where the kernel has no pidfds, `_Substitutes` imitates
them.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import select
import struct
import threading
import time

import psutil

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system.hidden_threads import start_hidden_thread
from raylaunch._internal.core.system.libc import check_errno, libc
from raylaunch._internal.core.system.procfs import STARTED, is_dead, start_time, stat_fields

#: The numbers of the system calls, which are the same on every architecture that torch supports.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434

# Constants from the Linux headers.
_PIDFD_GET_INFO = 0xC040FF0B
_PIDFD_INFO_EXIT = 1 << 3

#: The fields `mask` and `exit_code` of `struct pidfd_info`. The fields between them are skipped.
_PIDFD_INFO = struct.Struct("Q52xi")
#: How often a process is checked if the kernel has no pidfds, in seconds.
_SUBSTITUTE_POLL_INTERVAL = 0.02

_syscall = libc.syscall
_syscall.restype = ctypes.c_long


class _Substitutes:
    """Imitates pidfds before Linux 5.3, and in sandboxes that forbid them.

    A substitute is an eventfd, which a thread makes readable when /proc shows that the process has exited. Unlike with
    a pipe, it doesn't matter whether forks keep the descriptor open. The forkserver can tolerate the thread, because
    a fork waits until the thread is idle. The thread is hidden, so `threading` doesn't count it.
    """

    def __init__(self) -> None:
        self.reset()
        os.register_at_fork(before=self._pause, after_in_parent=self._resume, after_in_child=self.reset)

    def _pause(self) -> None:
        self.lock.acquire()

    def _resume(self) -> None:
        self.lock.release()

    def reset(self) -> None:
        """Start with a new lock and no substitutes. A fork doesn't inherit the thread."""
        self.lock = threading.RLock()
        #: The process to which each open substitute refers.
        self.processes: dict[int, Process] = {}
        self._is_polling = False

    def open(self, pid: int) -> int:
        started = start_time(pid)
        # If the start time is missing for lack of file descriptors, this call raises the right error.
        descriptor = check_errno(libc.eventfd(0, os.O_CLOEXEC))
        if started is None:
            os.close(descriptor)
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
        with self.lock:
            self.processes[descriptor] = Process(pid, started)
            if not self._is_polling:
                start_hidden_thread(self._poll)
                self._is_polling = True
        return descriptor

    def update(self, descriptor: int) -> None:
        """Make a descriptor readable if it is a substitute whose process has exited."""
        with self.lock:
            if descriptor in self.processes and _has_exited(self.processes[descriptor]):
                os.write(descriptor, struct.pack("Q", 1))

    def _poll(self) -> None:
        while True:
            time.sleep(_SUBSTITUTE_POLL_INTERVAL)
            with self.lock:
                if not self.processes:
                    self._is_polling = False
                    return
                for descriptor in list(self.processes):
                    self.update(descriptor)


_substitutes = _Substitutes()


def _has_exited(process: Process) -> bool:
    """Return whether a pidfd of the process would be readable."""
    fields = stat_fields(process.pid)
    if not fields:  # The caller may only be out of file descriptors.
        return not psutil.pid_exists(process.pid)
    return is_dead(fields) or int(fields[STARTED]) != process.started


def open_pidfd(pid: int) -> int:
    """Open a pidfd for a process, with close-on-exec set. Close it with `close_pidfd`. Raises OSError."""
    try:
        return _system_call(_PIDFD_OPEN, pid, 0)
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.EPERM, errno.EACCES):
            raise
    return _substitutes.open(pid)


def close_pidfd(pidfd: int) -> None:
    with _substitutes.lock:
        _substitutes.processes.pop(pidfd, None)
    os.close(pidfd)


def wait_for_pidfd(pidfd: int, seconds: float) -> bool:
    """Wait up to `seconds` for the process to which a pidfd refers to exit, and return whether it has exited."""
    _substitutes.update(pidfd)
    poller = select.poll()
    poller.register(pidfd, select.POLLIN)
    return bool(poller.poll(max(0.0, seconds) * 1000))


def send_signal(pidfd: int, signal: int) -> None:
    """Send a signal to the process to which a pidfd refers. Raises OSError."""
    process = _substitutes.processes.get(pidfd)
    if process is None:
        _system_call(_PIDFD_SEND_SIGNAL, pidfd, signal, 0, 0)
    elif not _has_exited(process):
        os.kill(process.pid, signal)


def reaped_status(pidfd: int) -> int | None:
    """Return the wait status of a process that has been reaped, or None if it is unavailable, as before Linux 6.15."""
    request = _PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0)
    try:
        mask, status = _PIDFD_INFO.unpack(fcntl.ioctl(pidfd, _PIDFD_GET_INFO, request))
    except OSError:
        return None
    return int(status) if mask & _PIDFD_INFO_EXIT else None


def _system_call(number: int, *arguments: int) -> int:
    c_arguments = [ctypes.c_long(argument) for argument in arguments]
    return check_errno(_syscall(ctypes.c_long(number), *c_arguments))
