"""A worker's exit record: a file with the details of its exit that the exit status lacks.

The node's agent reads the file after the process has ended. Only the standard library is imported.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import re
import signal as _signal
import threading
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import NoReturn

from raylaunch.core.protocol.commands import Process
from raylaunch.core.system.linux import start_time
from raylaunch.errors import Ending, EndKind

#: faulthandler's names for the signals that it handles (Python 3.10 to 3.13).
_FATAL = {
    "Segmentation fault": _signal.SIGSEGV,
    "Aborted": _signal.SIGABRT,
    "Bus error": _signal.SIGBUS,
    "Illegal instruction": _signal.SIGILL,
    "Floating point exception": _signal.SIGFPE,
    "Floating-point exception": _signal.SIGFPE,
}
#: How much to read of an exit record, in bytes.
_EXIT_RECORD_LIMIT = 100_000
#: The reason recorded by a worker that has been replaced.
REPLACED = "it has been replaced"


def token_of(token: str, worker: Process) -> str:
    """Return a worker's RAYLAUNCH_TOKEN. Processes that it starts inherit it, and are found by it."""
    return f"{token}-{worker.pid}-{worker.started}"


def record_session(exit_record: str | Path, leader: Process) -> None:
    """Record in a worker's exit record which process leads the session, or the process group, of its rank."""
    with contextlib.suppress(OSError):  # the worker has ended, and this process is about to
        opened = os.open(exit_record, os.O_WRONLY | os.O_APPEND)
        os.write(opened, _session_line(leader))
        os.close(opened)


def _session_line(leader: Process) -> bytes:
    return f"raylaunch: session {leader.pid} {leader.started}\n".encode()


class ExitRecord:
    """Records how this process ends: the exit code of os._exit, or the Python stack of a crash.

    `request_exit` makes the process record its error and end. There is one file per process, in a folder on the
    node. Forked children inherit the patched os._exit and faulthandler, and multiprocessing's children (DataLoader
    workers) end with os._exit: they record nothing here.
    """

    def __init__(self, directory: str) -> None:
        self._pid = os.getpid()
        self._os_exit = os._exit
        own = Process(self._pid, start_time(self._pid) or 0)
        self.path = exit_record_path(directory, own)
        # Kept open, because opening it at the end could fail: in a signal handler, or with no file descriptors left.
        self._file = self.path.open("ab", buffering=0)
        with contextlib.suppress(OSError):  # a full disk
            self._file.write(_session_line(own))
        # Only the current thread, as in Ray: the frames of other threads would be read without the GIL.
        faulthandler.enable(self._file, all_threads=False)
        os.register_at_fork(after_in_child=self._in_child)
        os._exit = self.exit

    def exit(self, status: int, reason: str = "os._exit") -> NoReturn:
        """Replacement for os._exit: record the exit code and the reason, then exit at once."""
        if os.getpid() == self._pid:
            with contextlib.suppress(OSError):  # a full disk must not prevent the exit
                self._file.write(f"raylaunch: exit {status}: {reason}\n".encode())
        self._os_exit(status)

    def record_stderr(self) -> None:
        """Record which file stderr goes to now. It may have more about a crash."""
        with contextlib.suppress(OSError):
            self._file.write(f"raylaunch: stderr {os.readlink('/proc/self/fd/2')}\n".encode())

    def serve_exit_requests(self, pending_error: Callable[[], Ending | None]) -> None:
        """Start a thread that serves `request_exit`. `pending_error` returns the error to record, or None."""
        path = _fifo_path(self.path)
        os.mkfifo(path, 0o600)
        fifo = os.open(path, os.O_RDWR)  # also for writing, so that read() waits instead of returning end-of-file

        def wait() -> None:
            os.read(fifo, 1)
            with contextlib.suppress(Exception):  # the process must exit, whatever happens here
                ending = pending_error()
                if ending is not None:
                    self._file.write(f"raylaunch: ending {json.dumps(asdict(ending))}\n".encode())
                    self._os_exit(1)
            self.exit(1, REPLACED)

        threading.Thread(target=wait, name="raylaunch-exit-record", daemon=True).start()

    def _in_child(self) -> None:
        with contextlib.suppress(ValueError):  # there is no stderr
            faulthandler.enable(2, all_threads=False)


def read_exit_record(directory: str, process: Process) -> Ending | None:
    """Return how a process recorded its end, or None if it recorded nothing, which is usual."""
    try:
        with exit_record_path(directory, process).open("rb") as file:
            text = file.read(_EXIT_RECORD_LIMIT).decode(errors="replace")
    except OSError:
        return None
    crash = re.search(r"Fatal Python error: (.*)", text)
    if crash and crash[1] in _FATAL:
        return Ending(EndKind.SIGNALED, signal=int(_FATAL[crash[1]]), traceback=text[crash.start() :])
    answer = re.search(r"raylaunch: ending (\{.*\})", text)
    if answer:
        with contextlib.suppress(ValueError):  # the disk was full
            parts = json.loads(answer[1])
            return Ending(**{**parts, "kind": EndKind(parts["kind"])})
    note = re.search(r"raylaunch: exit (-?\d+): (.*)", text)
    return Ending(EndKind.EXITED, exit_code=int(note[1]) & 0xFF, message=note[2]) if note else None


def recorded_stderr(directory: str, process: Process) -> str:
    """Return the file that a process recorded for its stderr (`ExitRecord.record_stderr`), or ""."""
    with contextlib.suppress(OSError):
        noted = re.search(r"raylaunch: stderr (.*)", exit_record_path(directory, process).read_text(errors="replace"))
        return noted[1] if noted else ""
    return ""


def recorded_sessions(directory: str, worker: Process) -> list[Process]:
    """Return the leaders of the sessions that are noted in a worker's exit record."""
    try:
        text = exit_record_path(directory, worker).read_text(errors="replace")
    except OSError:
        return []
    return [Process(int(pid), int(started)) for pid, started in re.findall(r"raylaunch: session (\d+) (\d+)", text)]


def write_exit_record(directory: str, process: Process, reason: str) -> None:
    """Record why a process is about to be killed."""
    with exit_record_path(directory, process).open("ab") as file:
        file.write(f"raylaunch: exit 1: {reason}\n".encode())


def request_exit(directory: str, process: Process) -> bool:
    """Ask a process to record its error, if it has one, and exit. Returns whether the request was sent.

    A stopped or busy process may not react.
    """
    try:
        fifo = os.open(_fifo_path(exit_record_path(directory, process)), os.O_WRONLY | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        return os.write(fifo, b"?") == 1
    except OSError:
        return False
    finally:
        os.close(fifo)


def remove_exit_record(directory: str, process: Process) -> None:
    """Remove a process's exit record."""
    path = exit_record_path(directory, process)
    for one in (path, _fifo_path(path)):
        one.unlink(missing_ok=True)


def _fifo_path(exit_record: Path) -> Path:
    return exit_record.with_suffix(".ask")


def exit_record_path(directory: str, process: Process) -> Path:
    """Return the path of a worker's exit record. Forks of the worker inherit it open, which identifies them."""
    return Path(directory) / f"{process.pid}-{process.started}.txt"
