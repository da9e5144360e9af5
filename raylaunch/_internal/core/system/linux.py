"""Wrappers for Linux features that psutil and the `os` module don't provide, or don't provide in every Python build.

The most important feature is the pidfd: a file descriptor that refers to one process even if its pid is reused, and
that becomes readable when the process exits. conda's Python lacks `os.pidfd_open` and `signal.pidfd_send_signal`,
because it is built against old kernel headers. Older builds, such as conda-forge's 3.11.7, also lack `os.memfd_create`.
This module therefore always makes these calls through ctypes. Where the kernel has no pidfds, `_Substitutes` imitates
them.
"""

from __future__ import annotations

import _thread
import contextlib
import ctypes
import errno
import fcntl
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
from setproctitle import setproctitle

from raylaunch._internal.core.protocol.commands import Process

#: The numbers of the system calls, which are the same on every architecture that torch supports.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434

# Constants from the Linux headers.
_MFD_CLOEXEC = 1
_PIDFD_GET_INFO = 0xC040FF0B
_PIDFD_INFO_EXIT = 1 << 3
_PR_SET_CHILD_SUBREAPER = 36
_FALLOC_FL_KEEP_SIZE = 1
_FALLOC_FL_PUNCH_HOLE = 2

#: The fields `mask` and `exit_code` of `struct pidfd_info`. The fields between them are skipped.
_PIDFD_INFO = struct.Struct("Q52xi")
#: The lowest number that `high_descriptor` returns.
_HIGH_DESCRIPTOR = 100
#: How often a process is checked if the kernel has no pidfds, in seconds.
_SUBSTITUTE_POLL_INTERVAL = 0.02

_libc = ctypes.CDLL(None, use_errno=True)
_syscall = _libc.syscall
_syscall.restype = ctypes.c_long


class _Substitutes:
    """Imitates pidfds before Linux 5.3, and in sandboxes that forbid them.

    A substitute is an eventfd, which a thread makes readable when /proc shows that the process has exited. Unlike with
    a pipe, it doesn't matter whether forks keep the descriptor open. The forkserver can tolerate the thread, because
    a fork waits until the thread is idle. The thread is started through `_thread`, so `threading` doesn't count it.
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
        descriptor = _check_errno(_libc.eventfd(0, os.O_CLOEXEC))
        if started is None:
            os.close(descriptor)
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
        with self.lock:
            self.processes[descriptor] = Process(pid, started)
            if not self._is_polling:
                _thread.start_new_thread(self._poll, ())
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


def is_dead(fields: Sequence[bytes]) -> bool:
    """Return whether a process has exited and has closed its files. `fields` is the result of `stat_fields`."""
    # The main thread is already a zombie while other threads are still exiting.
    return not fields or (fields[STATE] in (b"Z", b"X") and int(fields[THREADS]) <= 1)


def reap_children() -> set[int]:
    """Reap the children that have exited, and return their pids."""
    pids = set()
    with contextlib.suppress(ChildProcessError):
        while pid := os.waitpid(-1, os.WNOHANG)[0]:
            pids.add(pid)
    return pids


def may_signal(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except PermissionError:
        return False
    except ProcessLookupError:  # The process has exited in the meantime.
        pass
    return True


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


def open_memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory, like `os.memfd_create`. Raises OSError."""
    return _check_errno(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def punch_hole(path: Path, size: int) -> None:
    """Deallocate the first `size` bytes of a file. The remaining data keeps its offsets. Raises OSError."""
    mode = _FALLOC_FL_KEEP_SIZE | _FALLOC_FL_PUNCH_HOLE
    with path.open("r+b") as file:
        _check_errno(_libc.fallocate(file.fileno(), mode, ctypes.c_int64(0), ctypes.c_int64(size)))


def become_subreaper() -> None:
    """Make this process the parent of each descendant whose own parent exits. Raises OSError."""
    _check_errno(_libc.prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))))


def _system_call(number: int, *arguments: int) -> int:
    c_arguments = [ctypes.c_long(argument) for argument in arguments]
    return _check_errno(_syscall(ctypes.c_long(number), *c_arguments))


def _check_errno(result: int) -> int:
    """Return the result of a libc call, or raise OSError if the result indicates a failure."""
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result


# Indices into the result of `stat_fields`. Add 3 to obtain the number of the field in `man proc`.
STATE = 0
GROUP = 2
SESSION = 3
FLAGS = 6
THREADS = 17
STARTED = 19
EXIT_CODE = 49

#: `struct ucred`: pid, uid, gid.
_UCRED = struct.Struct("iII")


def start_time(pid: int) -> int | None:
    """Return the start time of a process in clock ticks since boot, or None if the process doesn't exist."""
    fields = stat_fields(pid)
    return int(fields[STARTED]) if fields else None


def stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat that follow the command name, or [] if the process doesn't exist."""
    data = _read_proc_file(pid, "stat")
    if not data:
        return []

    # The command name is in parentheses, and may itself contain spaces and parentheses.
    end_of_name = data.rindex(b")")
    return data[end_of_name + 2 :].split()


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


def high_descriptor(descriptor: int) -> int:
    """Move a file descriptor to a high number and return that number. Programs may expect low numbers to be free."""
    new_descriptor = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _HIGH_DESCRIPTOR)
    os.close(descriptor)
    return new_descriptor


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield an equivalent of `path` that fits into the 107 bytes of a Unix socket's address. Raises OSError."""
    directory_fd = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory_fd}/{path.name}"
    finally:
        os.close(directory_fd)


def set_title(title: str) -> None:
    """Set the title that `ps` and `top` show for this process. It is cut to the length of the original command line.

    The first call in a process must come before any change to an existing environment variable. setproctitle 1.3 uses
    the address of the first variable to locate the command line in memory.
    """
    # Without SPT_NOENV, setproctitle overwrites /proc/PID/environ, which the agent needs to recognize the process.
    was_set = "SPT_NOENV" in os.environ
    os.environ.setdefault("SPT_NOENV", "1")
    setproctitle(title)
    if not was_set:
        del os.environ["SPT_NOENV"]


def is_own_user(connection: socket.socket) -> bool:
    _, uid, _ = _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
    return bool(uid == os.geteuid())


def free_memory(cgroups: str = "/sys/fs/cgroup") -> tuple[int, int]:
    """Return the available and the total memory, in bytes.

    The figures describe the host, the container or the batch job, whichever has the least memory available.
    """
    host_memory = psutil.virtual_memory()
    candidates: list[tuple[int, int]] = [(host_memory.available, host_memory.total)]

    for directory, limit_file, usage_file, prefix in _memory_cgroups(cgroups):
        with contextlib.suppress(OSError, ValueError, KeyError):  # The files may be missing, or the limit may be "max".
            limit = int(Path(directory, limit_file).read_text())
            usage = int(Path(directory, usage_file).read_text())
            stat_lines = Path(directory, "memory.stat").read_text().splitlines()
            statistics = dict(line.split() for line in stat_lines)
            # Linux reclaims active page cache too, such as a data set that is read in every epoch. Neither figure
            # includes shared memory or memfds, which Linux can't reclaim.
            reclaimable_cache = int(statistics[f"{prefix}inactive_file"]) + int(statistics[f"{prefix}active_file"])
            candidates.append((limit - usage + reclaimable_cache, limit))
    return min(candidates)


def release_free_memory() -> None:
    """Return the free pages of glibc's heap to the system. Other allocators do that by themselves."""
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def count_oom_kills(cgroups: str = "/sys/fs/cgroup") -> int:
    """Return how many processes of this process's cgroup the OOM killer has killed, or 0 if that is unknown."""
    # Only the innermost cgroup counts, because its ancestors also contain other users' jobs.
    directories = sorted((directory for directory, *_ in _memory_cgroups(cgroups)), key=lambda path: -len(path.parts))
    for directory in directories:
        for name in ("memory.events", "memory.oom_control"):  # cgroups v2 and v1
            with contextlib.suppress(OSError, ValueError, KeyError):
                counts = dict(line.split() for line in Path(directory, name).read_text().splitlines())
                return int(counts["oom_kill"])
    return 0


def _memory_cgroups(cgroups: str) -> Iterator[tuple[Path, str, str, str]]:
    """Yield each cgroup that may limit this process's memory.

    Each item has the directory, the files with the limit and the usage, and the prefix of the keys in memory.stat.
    A container sees its own cgroup as the root. Slurm sets a job's limit on an ancestor of the process's cgroup.
    """
    own_paths = {"/"}
    with contextlib.suppress(OSError, ValueError):
        for line in os.fsdecode(Path("/proc/self/cgroup").read_bytes()).splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers in ("", "memory"):
                own_paths.update(str(ancestor) for ancestor in (Path(path), *Path(path).parents))

    for path in own_paths:
        yield Path(f"{cgroups}{path}"), "memory.max", "memory.current", ""  # cgroups v2
        yield Path(f"{cgroups}/memory{path}"), "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"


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


def own_process() -> Process:
    pid = os.getpid()
    return Process(pid=pid, started=start_time(pid) or 0)


def initial_environ() -> dict[str, str]:
    """Return the environment with which this process was started."""
    try:
        return dict(psutil.Process().environ())
    except psutil.AccessDenied:  # The process isn't dumpable, for example because Python has file capabilities.
        return dict(os.environ)
