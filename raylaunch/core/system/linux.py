"""What psutil and `os` don't provide on Linux: pidfds, exact start times, raw fields of /proc, titles, holes in files.

A pidfd is a file descriptor that refers to one process, even if its pid is reused, and becomes readable when the
process ends. conda's Python has no `os.pidfd_open` and `signal.pidfd_send_signal`, because it is built with the headers
of an older Linux. So this module makes both system calls directly, with every Python. Older builds, such as
conda-forge's 3.11.7, also lack `os.memfd_create`.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

from setproctitle import setproctitle

#: The numbers of the system calls, which are the same on every architecture that torch supports.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
#: From Linux's headers.
_MFD_CLOEXEC, _PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 1, 0xC040FF0B, 1 << 3
_FALLOC_FL_KEEP_SIZE, _FALLOC_FL_PUNCH_HOLE = 1, 2
#: `struct pidfd_info`: its mask and its exit code.
_PIDFD_INFO = struct.Struct("Q52xi")
_HIGH_DESCRIPTOR = 100
_libc = ctypes.CDLL(None, use_errno=True)
_syscall = _libc.syscall
_syscall.restype = ctypes.c_long


def open_pidfd(pid: int) -> int:
    """Return a pidfd of a process. Programs that this process executes don't inherit it. Raises OSError."""
    return _call(_PIDFD_OPEN, pid, 0)


def send_signal(pidfd: int, signal: int) -> None:
    """Send a signal to the process. Raises OSError."""
    _call(_PIDFD_SEND_SIGNAL, pidfd, signal, 0, 0)


def reaped_status(pidfd: int) -> int | None:
    """Return the wait status of a process that its parent has reaped, or None. Linux keeps it since 6.15."""
    try:
        mask, status = _PIDFD_INFO.unpack(fcntl.ioctl(pidfd, _PIDFD_GET_INFO, _PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0)))
    except OSError:
        return None
    return int(status) if mask & _PIDFD_INFO_EXIT else None


def open_memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory, like `os.memfd_create`. Raises OSError."""
    return _checked(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def punch_hole(path: Path, size: int) -> None:
    """Free the space of a file's first `size` bytes. The offsets of the rest don't change. Raises OSError."""
    mode = _FALLOC_FL_KEEP_SIZE | _FALLOC_FL_PUNCH_HOLE
    with path.open("r+b") as file:
        _checked(_libc.fallocate(file.fileno(), mode, ctypes.c_int64(0), ctypes.c_int64(size)))


def _call(number: int, *arguments: int) -> int:
    return _checked(_syscall(*map(ctypes.c_long, (number, *arguments))))


def _checked(result: int) -> int:
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result


#: Indices of fields in /proc/PID/stat after the command's name (`man proc`: fields 3 to 6, 9, 22 and 52).
STATE, PARENT, GROUP, SESSION, FLAGS, STARTED, EXIT_CODE = 0, 1, 2, 3, 6, 19, 49
#: `struct ucred`: pid, uid, gid.
_UCRED = struct.Struct("iII")


def start_time(pid: int) -> int | None:
    """Return when a process started, in clock ticks after boot, or None. With the pid it identifies the process."""
    fields = stat_fields(pid)
    return int(fields[STARTED]) if fields else None


def stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat from the third on, or an empty list if there is no such process."""
    try:
        file = os.open(f"/proc/{pid}/stat", os.O_RDONLY)  # less than half as slow as Path.read_bytes
    except OSError:
        return []
    try:
        data = os.read(file, 4096)
    except OSError:  # it has just ended
        return []
    finally:
        os.close(file)
    return data[data.rindex(b")") + 2 :].split()  # the command's name may contain spaces and parentheses


def open_files(pid: int) -> Iterator[str]:
    """Iterate over the paths of a process's open files. If it has ended or belongs to another user, there are none.

    psutil's `open_files` omits deleted files, and its stat calls block on a file system that doesn't answer.
    """
    with contextlib.suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):  # it was closed
                yield os.readlink(f"/proc/{pid}/fd/{descriptor}")


def high_descriptor(opened: int) -> int:
    """Move an open file to a high descriptor: programs may expect low numbers to be free."""
    high = fcntl.fcntl(opened, fcntl.F_DUPFD_CLOEXEC, _HIGH_DESCRIPTOR)
    os.close(opened)
    return high


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield an equivalent of `path` that fits into the 107 bytes of a Unix socket's address. Raises OSError."""
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)


def set_title(title: str) -> None:
    """Set the title that `ps` and `top` show for this process. It is cut to the length of the original command line.

    The first call in an interpreter must precede changes to existing environment variables: setproctitle (1.3) locates
    the command line through the first one.
    """
    # Without SPT_NOENV, setproctitle overwrites /proc/PID/environ, by which a run's processes are found.
    was_set = "SPT_NOENV" in os.environ
    os.environ.setdefault("SPT_NOENV", "1")
    setproctitle(title)
    if not was_set:
        del os.environ["SPT_NOENV"]


def is_own_user(connection: socket.socket) -> bool:
    """Return whether the other end of a Unix socket belongs to a process of this user."""
    _, uid, _ = _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
    return bool(uid == os.geteuid())


def free_memory() -> tuple[int, int]:
    """Return the available and the total memory in bytes: of the machine, or of the container if that has less left."""
    with open("/proc/meminfo", encoding="ascii") as file:
        machine = {name: int(value) * 1024 for name, value, *_ in map(str.split, file)}
    found = [(machine["MemAvailable:"], machine["MemTotal:"])]
    for folder, limit, usage, cache in (
        ("/sys/fs/cgroup", "memory.max", "memory.current", "inactive_file"),
        ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),  # v1
    ):
        with contextlib.suppress(OSError, ValueError, KeyError):  # the limit may be "max"
            total, used, stat = (Path(folder, name).read_text() for name in (limit, usage, "memory.stat"))
            reclaimable = dict(map(str.split, stat.splitlines()))[cache]
            found.append((int(total) - int(used) + int(reclaimable), int(total)))
    return min(found)


def usable_cpus(cgroups: str = "/sys/fs/cgroup") -> int:
    """Return the number of CPUs that this process may run on, or the container's CPU limit if that is lower."""
    cpus = len(os.sched_getaffinity(0))
    for names in (["cpu.max"], ["cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"]):  # cgroups v2 and v1
        with contextlib.suppress(OSError, ValueError):  # Without a limit, the quota is "max" in v2, and -1 in v1.
            words = " ".join(Path(cgroups, name).read_text() for name in names).split()
            quota, period = map(int, words)
            if quota > 0:
                cpus = min(cpus, max(1, quota // period))
    return cpus
