"""The exit record: a file in which a worker records how it terminated.

Ray doesn't report how an actor has died, and an exit status carries no traceback. Each worker therefore keeps a text
file open in its agent's directory, and the agent reads the file after the worker has died. The file may contain:

    raylaunch: session PID START    the leader of a Unix session or process group that belongs to the worker
    raylaunch: stderr PATH          the file to which the worker's stderr is redirected
    raylaunch: exit CODE: REASON    a call of `os._exit`, or the reason why the worker was killed
    raylaunch: ending JSON          an error that the worker hadn't reported yet, as an `Ending`
    Fatal Python error: ...         the stacks that faulthandler writes after a crash

Next to the file is a FIFO, through which the agent can ask the worker to record any pending error and exit. A script
runs in a separate process, so faulthandler writes the script's stacks to another file, the *crash dump*.

The class `ExitRecord` is the worker's side, and most of the functions after it are the agent's side. This module
imports no third-party libraries.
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

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system.linux import open_files, start_time
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind

#: faulthandler's names for the signals that it handles (Python 3.10 to 3.13).
_SIGNALS_BY_DESCRIPTION = {
    "Segmentation fault": _signal.SIGSEGV,
    "Aborted": _signal.SIGABRT,
    "Bus error": _signal.SIGBUS,
    "Illegal instruction": _signal.SIGILL,
    "Floating point exception": _signal.SIGFPE,
    "Floating-point exception": _signal.SIGFPE,
}
#: How much to read of an exit record, in bytes.
_MAX_READ_BYTES = 100_000
#: The reason recorded by a worker that has been replaced.
REPLACED = "it has been replaced"


def worker_token(token: str, worker: Process) -> str:
    """Return a worker's RAYLAUNCH_TOKEN. Its descendants inherit the variable, which lets the agent find them."""
    return f"{token}-{worker.pid}-{worker.started}"


def record_session(exit_record: str | Path, leader: Process) -> None:
    """Add the leader of a rank's Unix session or Unix process group to the worker's exit record."""
    with contextlib.suppress(OSError):  # If the file is gone, the worker has exited and this process will follow.
        fd = os.open(exit_record, os.O_WRONLY | os.O_APPEND)
        os.write(fd, _session_line(leader))
        os.close(fd)


def _session_line(leader: Process) -> bytes:
    return f"raylaunch: session {leader.pid} {leader.started}\n".encode()


class ExitRecord:
    """Writes the exit record of the current process.

    The constructor replaces `os._exit` in order to record the exit code, and enables faulthandler in order to record
    the stack of a crash. Forked children, such as DataLoader workers, inherit both changes and often call `os._exit`.
    This class makes sure that they don't write to their parent's record.
    """

    def __init__(self, directory: str) -> None:
        self._pid = os.getpid()
        self._os_exit = os._exit
        process = Process(pid=self._pid, started=start_time(self._pid) or 0)
        self.path = exit_record_path(directory, process)

        # The file stays open, because opening it could fail in a signal handler or when file descriptors run out.
        self._file = self.path.open("ab", buffering=0)
        with contextlib.suppress(OSError):  # The disk may be full.
            self._file.write(_session_line(process))

        # gloo aborts in a thread that has no Python stack, so all threads are dumped. Reading their frames without the
        # GIL may cause a second crash, but faulthandler has recorded the first signal by then.
        faulthandler.enable(self._file, all_threads=True)
        os.register_at_fork(after_in_child=self._redirect_faulthandler)
        os._exit = self.exit

    def exit(self, status: int, reason: str = "os._exit") -> NoReturn:
        """Record the exit code and the reason, and exit immediately. This method replaces `os._exit`."""
        if os.getpid() == self._pid:
            with contextlib.suppress(OSError):  # a full disk must not prevent the exit
                self._file.write(f"raylaunch: exit {status}: {reason}\n".encode())
        self._os_exit(status)

    def record_stderr(self) -> None:
        """Record the file to which stderr currently points, because that file may contain details about a crash."""
        with contextlib.suppress(OSError):
            self._file.write(b"raylaunch: stderr %s\n" % os.readlink(b"/proc/self/fd/2"))

    def serve_exit_requests(self, pending_error: Callable[[], Ending | None]) -> None:
        """Start a thread that serves `request_exit`. `pending_error` returns the error to record, or None."""
        path = _fifo_path(self.path)
        os.mkfifo(path, 0o600)
        fifo = os.open(path, os.O_RDWR)  # Without a writer, `read` would return end-of-file instead of blocking.

        def wait() -> None:
            os.read(fifo, 1)
            with contextlib.suppress(Exception):  # the process must exit, whatever happens here
                ending = pending_error()
                if ending is not None:
                    self._file.write(f"raylaunch: ending {json.dumps(asdict(ending))}\n".encode())
                    self._os_exit(1)
            self.exit(1, REPLACED)

        threading.Thread(target=wait, name="raylaunch-exit-record", daemon=True).start()

    def _redirect_faulthandler(self) -> None:
        """Make a forked child report its crashes to stderr instead of its parent's exit record."""
        with contextlib.suppress(ValueError):  # The process has no stderr.
            faulthandler.enable(2, all_threads=False)


def read_exit_record(directory: str, process: Process) -> Ending | None:
    """Return the `Ending` that a process has recorded, or None in the common case that it has recorded none."""
    text = _read_text(directory, process)

    crash = re.search(r"Fatal Python error: (.*)", text)
    if crash and crash[1] in _SIGNALS_BY_DESCRIPTION:
        return Ending(EndKind.SIGNALED, signal=int(_SIGNALS_BY_DESCRIPTION[crash[1]]), traceback=crash_stack(text))

    ending_line = re.search(r"raylaunch: ending (\{.*\})", text)
    if ending_line:
        with contextlib.suppress(ValueError):  # A full disk may have truncated the line.
            fields = json.loads(ending_line[1])
            fields["kind"] = EndKind(fields["kind"])
            fields["_cause"] = Cause(fields["_cause"])  # type: ignore[call-arg]  # This call looks up a row.
            return Ending(**fields)

    exit_line = re.search(r"raylaunch: exit (-?\d+): (.*)", text)
    if exit_line is None:
        return None
    exit_code = int(exit_line[1]) & 0xFF  # The kernel keeps only the lowest byte.
    return Ending(EndKind.EXITED, exit_code=exit_code, message=exit_line[2])


def crash_stack(text: str) -> str:
    """Return the title of faulthandler's last dump in a text, and the stack of the thread that has crashed.

    If that thread runs no Python code, the result has the stack of the main thread, which faulthandler writes last.
    """
    _, title, dump = text.rpartition("Fatal Python error: ")
    if not title:
        return ""
    reason = dump.partition("\n")[0]
    stacks = re.findall(r"^(?:Current thread|Thread|Stack) .*\n(?:  .*\n)*", dump, re.MULTILINE)
    crashed_stacks = [stack for stack in stacks if stack.startswith("Current thread")]
    return f"{title}{reason}\n\n" + "".join(crashed_stacks or stacks[-1:])


def crash_dump_path(exit_record: str | Path) -> Path:
    return Path(exit_record).with_suffix(".crash")


def recorded_stderr(directory: str, process: Process) -> str:
    """Return the path that `ExitRecord.record_stderr` has recorded, or "" if there is none."""
    text = _read_text(directory, process)
    match = re.search(r"raylaunch: stderr (.*)", text)
    return match[1] if match else ""


def recorded_sessions(directory: str, worker: Process) -> list[Process]:
    """Return the leaders of the Unix sessions that a worker's exit record lists."""
    text = _read_text(directory, worker)
    matches = re.findall(r"raylaunch: session (\d+) (\d+)", text)
    return [Process(pid=int(pid), started=int(started)) for pid, started in matches]


def locate_ranks(workers: dict[int, Process]) -> dict[int, tuple[int, Path]]:
    """Return the pid and the exit record of each rank. The record is located among the worker's open files."""
    results: dict[int, tuple[int, Path]] = {}
    for rank, worker in workers.items():
        for path in map(Path, open_files(worker.pid)):
            if path == exit_record_path(str(path.parent), worker):
                # A script runs in its own Unix session, which is listed in the worker's exit record. So the rank
                # is the newest listed leader that is still alive. If there is none, the rank is the worker itself.
                leaders = recorded_sessions(str(path.parent), worker)
                live_leaders = [leader for leader in leaders if start_time(leader.pid) == leader.started]
                process = live_leaders[-1] if live_leaders else worker
                results[rank] = (process.pid, path)
    return results


def write_exit_record(directory: str, process: Process, reason: str) -> None:
    """Record why a process is about to be killed."""
    with exit_record_path(directory, process).open("ab") as file:
        file.write(f"raylaunch: exit 1: {reason}\n".encode())


def request_exit(directory: str, process: Process) -> bool:
    """Ask a process to record any pending error and exit. Return whether the request could be sent.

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
    path = exit_record_path(directory, process)
    path.unlink(missing_ok=True)
    _fifo_path(path).unlink(missing_ok=True)
    crash_dump_path(path).unlink(missing_ok=True)


def _read_text(directory: str, process: Process) -> str:
    """Return the text of an exit record, which is empty if the record can't be read."""
    try:
        with exit_record_path(directory, process).open("rb") as file:
            return os.fsdecode(file.read(_MAX_READ_BYTES))
    except OSError:
        return ""


def _fifo_path(exit_record: Path) -> Path:
    return exit_record.with_suffix(".ask")


def exit_record_path(directory: str, process: Process) -> Path:
    """Return the path of a worker's exit record.

    Forked children of the worker inherit the open file, so their file descriptors reveal which worker they belong to.
    """
    return Path(directory) / f"{process.pid}-{process.started}.txt"
