"""The exit record: the one file in which a worker records how it has ended.

Ray doesn't report how an actor has died, and an exit status carries no traceback. Each worker therefore keeps a text
file open in its agent's directory, and the agent reads the file afterwards. A script's rank appends to the record of
its store process. The file may contain:

    raylaunch: session PID START    the leader of a Unix session or process group that belongs to the worker
    raylaunch: stderr PATH          the file to which the worker's stderr is redirected
    raylaunch: exit CODE REASON     a call of `os._exit`, or the reason why the worker was killed
    raylaunch: ending JSON          an exception that no reply to the agent has reported, as an `Ending`
    raylaunch: handled JSON         the exception that a script was handling when it called `sys.exit`
    Fatal Python error: ...         the stacks that faulthandler writes after a crash

Forked children of the worker inherit the open file, so their file descriptors reveal which worker they belong to.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import re
import signal as _signal
from collections import defaultdict
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Literal, NoReturn

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.rank_link import exit_record_path
from raylaunch._internal.core.system.optional_files import read_or_empty
from raylaunch._internal.core.system.procfs import open_files, own_process, start_time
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
#: A complete line of raylaunch's. A full disk may have truncated the last line.
_ENTRY = re.compile(r"^raylaunch: (\w+) (.*)\n", re.MULTILINE)
#: The reason recorded by a worker that has been replaced.
REPLACED = "it has been replaced"


def worker_token(token: str, worker: Process) -> str:
    """Return a worker's RAYLAUNCH_TOKEN. Its descendants inherit the variable, which lets the agent find them."""
    return f"{token}-{worker.pid}-{worker.started}"


def record_session(exit_record: str | Path, leader: Process) -> None:
    """Add the leader of a rank's Unix session or Unix process group to the worker's exit record."""
    _append(exit_record, f"session {leader.pid} {leader.started}")


def record_ending(exit_record: str | Path, ending: Ending, key: Literal["ending", "handled"] = "ending") -> None:
    _append(exit_record, _ending_entry(key, ending))


def record_kill(exit_record: Path, reason: str) -> None:
    """Record why a worker is about to be killed."""
    _append(exit_record, f"exit 1 {reason}")


def _ending_entry(key: str, ending: Ending) -> str:
    return f"{key} {json.dumps(asdict(ending))}"


def _append(exit_record: str | Path, entry: str) -> None:
    # The disk may be full. A missing file means that the agent has already read the record and removed it.
    with contextlib.suppress(OSError), open(os.open(exit_record, os.O_WRONLY | os.O_APPEND), "wb") as file:
        file.write(os.fsencode(f"raylaunch: {entry}\n"))


class ExitRecord:
    """Writes the exit record of the current process.

    The constructor replaces `os._exit` in order to record the exit code, and enables faulthandler in order to record
    the stack of a crash. Forked children, such as DataLoader workers, inherit both changes and often call `os._exit`.
    This class makes sure that they don't write to their parent's record.
    """

    def __init__(self, directory: str) -> None:
        self._pid = os.getpid()
        self._os_exit = os._exit
        self.path = exit_record_path(directory, own_process())

        # The file stays open, because opening it could fail in a signal handler or when file descriptors run out.
        self._file = self.path.open("ab", buffering=0)
        record_session(self.path, own_process())

        # gloo aborts in a thread that has no Python stack, so all threads are dumped. Reading their frames without the
        # GIL may cause a second crash, but faulthandler has recorded the first signal by then.
        faulthandler.enable(self._file, all_threads=True)
        os.register_at_fork(after_in_child=self._redirect_faulthandler)
        os._exit = self.exit

    def exit(self, status: int, reason: str = "os._exit") -> NoReturn:
        """Record the exit code and the reason, and exit immediately. This method replaces `os._exit`."""
        if os.getpid() == self._pid:
            self._write(f"exit {status:d} {reason}")
        self._os_exit(status)

    def exit_on_request(self, pending_error: Callable[[], Ending | None]) -> NoReturn:
        """Carry out `Request.EXIT`. `pending_error` returns the error to record, or None."""
        with contextlib.suppress(Exception):  # The process must exit, whatever happens here.
            if (ending := pending_error()) is not None:
                self._write(_ending_entry("ending", ending))
                self._os_exit(1)
        self.exit(1, REPLACED)

    def record_stderr(self) -> None:
        """Record the file to which stderr currently points, because that file may contain details about a crash."""
        self._write(f"stderr {os.readlink('/proc/self/fd/2')}")

    def _write(self, entry: str) -> None:
        with contextlib.suppress(OSError):  # A full disk must not prevent an exit.
            self._file.write(os.fsencode(f"raylaunch: {entry}\n"))

    def _redirect_faulthandler(self) -> None:
        """Make a forked child report its crashes to stderr instead of its parent's exit record."""
        with contextlib.suppress(ValueError):  # The process has no stderr.
            faulthandler.enable(2, all_threads=False)


class Recorded:
    """The contents of an exit record at one moment. A record that can't be read is empty."""

    def __init__(self, exit_record: str | Path) -> None:
        text = read_or_empty(exit_record)
        self._entries: defaultdict[str, list[str]] = defaultdict(list)
        for key, value in _ENTRY.findall(text):
            self._entries[key].append(value)
        #: What faulthandler has written.
        self.crash_dump = _ENTRY.sub("", text)

    @property
    def sessions(self) -> list[Process]:
        """The leaders of the worker's Unix sessions and process groups, oldest first."""
        matches = [re.fullmatch(r"(\d+) (\d+)", entry) for entry in self._entries["session"]]
        return [Process(pid=int(match[1]), started=int(match[2])) for match in matches if match]

    @property
    def stderr(self) -> str:
        return next(iter(self._entries["stderr"]), "")

    def exception(self, key: Literal["ending", "handled"] = "ending") -> Ending | None:
        """Return the last `Ending` with this key, or None."""
        try:
            fields = json.loads(self._entries[key][-1])
        except (IndexError, ValueError):
            return None
        fields["kind"] = EndKind(fields["kind"])
        fields["_cause"] = Cause(fields["_cause"])  # type: ignore[call-arg]  # This call looks up a row.
        return Ending(**fields)

    def ending(self) -> Ending | None:
        """Return how the worker's own process has ended, or None in the common case that it has recorded nothing."""
        # An exit comes first, because in a script's record, any other entry may be from a child of the script.
        for entry in self._entries["exit"]:
            if match := re.fullmatch(r"(-?\d+) (.*)", entry):
                exit_code = int(match[1]) & 0xFF  # The kernel keeps only the lowest byte.
                return Ending(EndKind.EXITED, exit_code=exit_code, message=match[2])

        crash = re.search(r"Fatal Python error: (.*)", self.crash_dump)
        if crash and crash[1] in _SIGNALS_BY_DESCRIPTION:
            signal = int(_SIGNALS_BY_DESCRIPTION[crash[1]])
            return Ending(EndKind.SIGNALED, signal=signal, traceback=crash_stack(self.crash_dump))
        return self.exception()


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


def locate_ranks(workers: dict[int, Process]) -> dict[int, tuple[int, Path]]:
    """Return the pid and the exit record of each rank. The record is located among the worker's open files."""
    results: dict[int, tuple[int, Path]] = {}
    for rank, worker in workers.items():
        for path in map(Path, open_files(worker.pid)):
            if path == exit_record_path(str(path.parent), worker):
                # A script runs in its own Unix session, which is listed in the worker's exit record. So the rank
                # is the newest listed leader that is still alive. If there is none, the rank is the worker itself.
                leaders = Recorded(path).sessions
                live_leaders = [leader for leader in leaders if start_time(leader.pid) == leader.started]
                process = live_leaders[-1] if live_leaders else worker
                results[rank] = (process.pid, path)
    return results
