"""Reads from /proc what psutil doesn't provide about a process, or provides too slowly.

A process may exit at any moment, or be hidden from this user. The functions then return an empty result.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Sequence

import psutil

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system.optional_files import read_or_empty

# Indices into the result of `stat_fields`. Add 3 to obtain the number of the field in `man proc`.
STATE = 0
PARENT = 1
GROUP = 2
SESSION = 3
FLAGS = 6
NICENESS = 16
THREADS = 17
STARTED = 19
EXIT_CODE = 49


def stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat that follow the command name, or [] if the process doesn't exist."""
    data = _read_proc_file(pid, "stat")
    if not data:
        return []

    # The command name is in parentheses, and may itself contain spaces and parentheses.
    end_of_name = data.rindex(b")")
    return data[end_of_name + 2 :].split()


def status_fields(pid: int) -> dict[str, str]:
    """Return the fields of /proc/PID/status by name. A sandbox's kernel may omit some fields."""
    return dict(re.findall(r"^(\w+):\t(.*)$", read_or_empty(f"/proc/{pid}/status"), re.MULTILINE))


def has_signal(mask: str, signal: int) -> bool:
    """Return whether a mask of `status_fields`, in which bit 0 is signal 1, contains a signal."""
    return bool(int(mask, base=16) & (1 << (signal - 1)))


def ancestors() -> list[int]:
    """Return the pids of this process's visible ancestors, beginning with its parent.

    psutil's `parents` raises an error instead if /proc hides an ancestor's files, as the mount option hidepid=1 does.
    """
    pids = []
    pid = os.getppid()
    while fields := stat_fields(pid):
        pids.append(pid)
        pid = int(fields[PARENT])
    return pids


def start_time(pid: int) -> int | None:
    """Return the start time of a process in clock ticks since boot, or None if the process doesn't exist."""
    fields = stat_fields(pid)
    return int(fields[STARTED]) if fields else None


def own_process() -> Process:
    pid = os.getpid()
    return Process(pid=pid, started=start_time(pid) or 0)


def is_dead(fields: Sequence[bytes]) -> bool:
    """Return whether a process has exited and has closed its files. `fields` is the result of `stat_fields`."""
    # The main thread is already a zombie while other threads are still exiting.
    return not fields or (fields[STATE] in (b"Z", b"X") and int(fields[THREADS]) <= 1)


def anonymous_bytes(pid: int) -> int:
    """Return a process's resident memory without files and shared memory, or 0 if the process doesn't exist."""
    fields = _read_proc_file(pid, "statm").split()
    if not fields:
        return 0
    _, resident_pages, shared_pages, *_ = fields
    return (int(resident_pages) - int(shared_pages)) * os.sysconf("SC_PAGE_SIZE")


def _read_proc_file(pid: int, name: str) -> bytes:
    """Return the contents of a short file in /proc/PID, or nothing if the process doesn't exist."""
    try:
        file = os.open(f"/proc/{pid}/{name}", os.O_RDONLY)  # This is more than twice as fast as Path.read_bytes.
    except OSError:
        return b""
    try:
        return os.read(file, 4096)
    except OSError:  # The process has just exited.
        return b""
    finally:
        os.close(file)


def open_files(pid: int) -> Iterator[str]:
    """Yield the paths of a process's open files. Yield nothing if the process has exited or belongs to another user.

    psutil's `open_files` is unsuitable, because it omits deleted files, and blocks if a file system hangs.
    """
    with contextlib.suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):  # The file was closed in the meantime.
                yield os.readlink(f"/proc/{pid}/fd/{descriptor}")


def environ_of(pid: int) -> dict[str, str]:
    """Return the environment with which a process was started."""
    try:
        return dict(psutil.Process(pid).environ())
    except (psutil.Error, OSError):
        return {}


def initial_environ() -> dict[str, str]:
    """Return the environment with which this process was started."""
    try:
        return dict(psutil.Process().environ())
    except psutil.AccessDenied:  # The process isn't dumpable, for example because Python has file capabilities.
        return dict(os.environ)
