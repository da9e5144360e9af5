"""Finds, watches and kills processes that needn't be children of the caller.

Linux reuses pids, so a process is always identified by a `Process`, which combines the pid with the start time.
`ProcessHandle` is a handle for one such process. `find_descendants` finds the processes that workers have started, even
after the workers have died. `kill_tree` kills the processes that such a search finds.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import glob
import os
import re
import signal as _signal
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import TracebackType

import psutil

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.exit_record import Recorded
from raylaunch._internal.core.protocol.rank_link import exit_record_path
from raylaunch._internal.core.rank.output_relay import MARKER_SUFFIX
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.pidfds import close_pidfd, open_pidfd, reaped_status, send_signal, wait_for_pidfd
from raylaunch._internal.core.system.process_control import may_signal
from raylaunch._internal.core.system.procfs import (
    EXIT_CODE,
    FLAGS,
    GROUP,
    SESSION,
    STARTED,
    STATE,
    environ_of,
    has_signal,
    is_dead,
    open_files,
    own_process,
    start_time,
    stat_fields,
    status_fields,
)
from raylaunch._internal.failures.endings import Ending, EndKind

_PF_EXITING = 0x4  # linux/sched.h
#: The value of `ProcessHandle.fileno` if there is no open pidfd.
_NO_PIDFD = -1
#: The states in /proc/PID/stat of a process that is running, or waiting for a disk.
_BUSY_STATES = (b"R", b"D")
#: The file name of an exit record consists of the worker's pid and start time.
_EXIT_RECORD = re.compile(r"(\d+)-(\d+)\.txt")
#: The name of the process that frees the tensors of torch's `file_system` sharing strategy.
_SHM_MANAGER = "torch_shm_manager"
#: The code with which multiprocessing starts its resource tracker. joblib has a copy of the tracker in another package.
_RESOURCE_TRACKER = re.compile(r"from [\w.]+\.resource_tracker import main")
#: How long a process may take to exit after SIGKILL, in seconds.
KILL_TIMEOUT = 3.0
#: How long the processes that remove files from /dev/shm may take, in seconds.
CLEANER_SECONDS = 3.0
#: While a killed process is still alive, SIGKILL is repeated at this interval, in seconds.
KILL_AGAIN_SECONDS = 0.3
#: Poll interval while waiting for a relay to become idle, in seconds.
RELAY_POLL_INTERVAL = 0.005
#: Poll interval for detecting a stopped process, in seconds. Linux notifies only the parent when a process stops.
POLL_INTERVAL = 1.0
#: How long the relays may take to copy the ranks' last output to the log files, in seconds.
RELAY_TIMEOUT = 2.0


class ProcessHandle(contextlib.AbstractContextManager["ProcessHandle"]):
    """A pidfd-based handle with which to wait for a process, signal it, and read its exit status.

    The handle never refers to another process that reuses the pid. It may be created for a process that no longer
    exists, and then reports that the process has exited. Call `close`, or use the handle as a context manager.
    """

    def __init__(self, process: Process) -> None:
        self.process = process
        self._fd = _NO_PIDFD
        try:
            fd = open_pidfd(process.pid)
        except OSError as error:
            # The process doesn't exist (ESRCH), or its pid now belongs to a thread (EINVAL; ENOENT since Linux 6.15).
            if error.errno not in (errno.ESRCH, errno.EINVAL, errno.ENOENT):
                raise
            return
        if start_time(process.pid) == process.started:
            self._fd = fd
        else:
            close_pidfd(fd)

    @property
    def has_pidfd(self) -> bool:
        """False if the process was already gone when the handle was created, or if the handle is closed."""
        return self._fd != _NO_PIDFD

    def fileno(self) -> int:
        """Return the pidfd, or -1 if there is none. The pidfd is readable once the process is a zombie or gone."""
        return self._fd

    def alive(self) -> bool:
        """Return whether the process is running. A zombie counts as dead, because it has freed its memory and GPU."""
        return not self.wait(0)

    def exiting(self) -> bool:
        """Return whether the process has exited, is in the middle of exiting, or has a pending SIGKILL.

        Exiting takes time. A large process closes its sockets, which its peers notice, up to 0.2 s before its exit is
        complete (measured on a busy host with Linux 6.18). Freeing GPU memory or pinned memory may take seconds.
        """
        fields = stat_fields(self.process.pid)
        if not self.alive() or not fields or int(fields[FLAGS]) & _PF_EXITING:
            return True
        status = status_fields(self.process.pid)  # The result is empty if the process has just exited.
        return not status or any(has_signal(status.get(name, "0"), _signal.SIGKILL) for name in ("SigPnd", "ShdPnd"))

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for the process to exit, and return whether it has exited."""
        return not self.has_pidfd or wait_for_pidfd(self._fd, seconds)

    async def wait_async(self, seconds: float, *, wakeup: asyncio.Event | None = None) -> bool:
        """Like `wait`, but let the event loop run. The wait ends early if `wakeup` is set in the meantime."""
        if self.alive():
            loop = asyncio.get_running_loop()
            wakeup = wakeup or asyncio.Event()
            wakeup.clear()
            loop.add_reader(self._fd, wakeup.set)
            timer = loop.call_later(seconds, wakeup.set)
            try:
                await wakeup.wait()
            finally:
                timer.cancel()
                loop.remove_reader(self._fd)
        return not self.alive()

    def kill(self, signal: int = _signal.SIGKILL) -> None:
        """Send a signal. Do nothing if the process is gone, or if it belongs to another user, as it may under sudo."""
        if self.has_pidfd:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                send_signal(self._fd, signal)

    def exit_status(self) -> int | None:
        """Return the wait status in the format of `os.wait`, or None if the status isn't available.

        /proc shows the status from the beginning of the exit, so a failure is visible before the exit is complete.
        """
        if not self.has_pidfd or not self.exiting():
            return None

        has_exited = not self.alive()
        fields = stat_fields(self.process.pid)
        if fields and int(fields[STARTED]) == self.process.started:
            status = int(fields[EXIT_CODE])
            if status == 0 and not has_exited:  # Linux may not have set the field yet.
                return None
            return status
        return reaped_status(self._fd)

    def close(self) -> None:
        if self.has_pidfd:
            close_pidfd(self._fd)
            self._fd = _NO_PIDFD

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def ending_from_status(status: int) -> Ending:
    """Convert a wait status into an `Ending`. Exit code 0 counts as a normal return."""
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        return Ending(EndKind.SIGNALED, signal=-code)
    return Ending(EndKind.EXITED, exit_code=code) if code else Ending(EndKind.RETURNED)


def signal_all(processes: Iterable[Process], signal: int) -> None:
    for process in processes:
        with ProcessHandle(process) as handle:
            handle.kill(signal)


def still_alive(processes: Iterable[Process], *, after: float = 0.0) -> list[Process]:
    """Wait up to `after` seconds for all processes to exit, and return those that are still alive."""
    deadline = Deadline(after)
    survivors = []
    for process in processes:
        with ProcessHandle(process) as handle:
            if not handle.wait(deadline.remaining):
                survivors.append(process)
    return survivors


def kill_all(processes: Collection[Process], seconds: float) -> list[Process]:
    """Send SIGKILL to processes, and return those that are still alive after `seconds`."""
    signal_all(processes, _signal.SIGKILL)
    return still_alive(processes, after=seconds)


def kill_and_wait(process: Process, seconds: float) -> bool:
    """Send SIGKILL to a process, and return whether it exits within `seconds`."""
    return not kill_all([process], seconds)


def kill_tree(
    find: Callable[[], Iterable[Process]], seconds: float = KILL_TIMEOUT, *, ends_cleaners: bool = False
) -> list[Process]:
    """Kill a tree of processes, and return those that are still alive after `seconds`.

    Args:
        find: Returns the tree's processes. The search is repeated, because a process may fork just before it is killed.
        seconds: How long all processes together may take to exit.
        ends_cleaners: The cleaners of shared memory (`is_shared_memory_cleaner`) are normally left to exit by
            themselves. With this option, the function waits for them, and kills them after `CLEANER_SECONDS`.
    """
    deadline = Deadline(seconds)
    survivors = []
    while targets := [process for process in still_alive(find()) if not is_shared_memory_cleaner(process.pid)]:
        survivors = kill_all(targets, deadline.remaining)
        if deadline.has_passed:
            break
    if ends_cleaners:
        return kill_all(still_alive(find(), after=CLEANER_SECONDS), KILL_TIMEOUT)
    return survivors


async def exits_within(process: Process, seconds: float) -> bool:
    """Return whether a process that was killed exits within `seconds`. SIGKILL is repeated if the exit is slow."""
    deadline = Deadline(seconds)
    with ProcessHandle(process) as handle:
        while not await handle.wait_async(min(KILL_AGAIN_SECONDS, deadline.remaining)):
            if deadline.has_passed:
                return False
            handle.kill()
    return True


async def wait_for_relays(directory: str) -> None:
    """Wait until the log files contain everything that the ranks of the agent in `directory` have written so far.

    A write to a pipe wakes up the relay (`rank/output_relay.py`), which sleeps again only when its pipes are empty.
    The end of the pipes would be no signal, because a rank's children may keep them open.
    """
    deadline = Deadline(RELAY_TIMEOUT)
    for marker in glob.glob(f"*{MARKER_SUFFIX}", root_dir=directory):
        pid = int(marker.removesuffix(MARKER_SUFFIX))
        while fields := stat_fields(pid):
            if fields[STATE] not in _BUSY_STATES or deadline.has_passed:
                break
            await asyncio.sleep(RELAY_POLL_INTERVAL)


def wait_for_exit(process: Process, stopped_timeout: float) -> None:
    """Wait until a process exits. Kill the process if it stays stopped (SIGSTOP) for `stopped_timeout` seconds."""
    # Count polls instead of reading a clock, because a clock would keep running while this process is stopped too.
    polls_while_stopped = 0
    with ProcessHandle(process) as handle:
        while not handle.wait(POLL_INTERVAL):
            fields = stat_fields(process.pid)
            is_stopped = bool(fields) and fields[STATE] == b"T"
            polls_while_stopped = polls_while_stopped + 1 if is_stopped else 0
            if polls_while_stopped * POLL_INTERVAL >= stopped_timeout:
                handle.kill()


def find_tree(root: psutil.Process) -> list[Process]:
    """Return a process and its descendants according to their parent pids. The calling process is omitted."""
    try:
        pids = [process.pid for process in (root, *root.children(recursive=True))]
    except psutil.Error:  # The root has exited.
        return []
    return [Process(pid, started) for pid in pids if pid != os.getpid() and (started := start_time(pid)) is not None]


def find_marked(marker: tuple[str, str]) -> Iterator[Process]:
    """Yield each other process that was started with an environment variable's name and value."""
    for pid in psutil.pids():
        started = start_time(pid)
        if started is not None and pid != os.getpid() and marker in environ_of(pid).items():
            yield Process(pid, started)


def find_session_members(sessions: Collection[int]) -> dict[int, list[Process]]:
    """Search /proc once, and return the live processes for each of the given session ids.

    Processes that belong to other users, such as sudo, can't be killed. They are omitted unless they lead a session.

    A session id is the pid of the session's leader. The caller must ensure that the leader has not been reaped, because
    the id could then be reused.
    """
    processes: dict[int, list[Process]] = {session_id: [] for session_id in sessions}
    for pid in psutil.pids():
        fields = stat_fields(pid)
        if is_dead(fields):
            continue
        session_id = int(fields[SESSION])
        is_leader = pid in processes
        if session_id in processes and (is_leader or may_signal(pid)):
            processes[session_id].append(Process(pid=pid, started=int(fields[STARTED])))
    return processes


def find_descendants(token: str, directory: str) -> list[tuple[Process, Process]]:
    """Return a pair `(process, worker)` for each live process that one of an agent's workers has started.

    Parent pids are of no use here, because Linux reparents the children of a dead worker. Instead, a process belongs to
    a worker if any of these conditions holds:

    - Its initial environment contains the worker's RAYLAUNCH_TOKEN. This misses plain forks, because /proc shows the
      environment at the last exec, and a worker sets the variable after that.
    - It has the worker's exit record open. Forks inherit this file descriptor.
    - It is in the session of the worker's rank, or in the Unix process group of a worker actor.

    Processes that clean up shared memory are omitted: see `is_shared_memory_cleaner`.
    """
    descendants = []
    sessions = {
        session: worker
        for worker in recorded_workers(directory)
        for session in Recorded(exit_record_path(directory, worker)).sessions
    }
    for pid in psutil.pids():
        started = start_time(pid)
        worker = (
            _worker_by_token(pid, token) or _worker_by_open_file(pid, directory) or _worker_by_session(pid, sessions)
        )
        if worker is None or pid in (worker.pid, os.getpid()) or is_shared_memory_cleaner(pid):
            continue
        # The process may have exited during these checks, and another process may have taken its pid.
        if started is not None and started == start_time(pid):
            descendants.append((Process(pid, started), worker))
    return descendants


def is_shared_memory_cleaner(pid: int) -> bool:
    """Return whether a process is torch's shm manager or a resource tracker of multiprocessing.

    A cleaner waits until the processes that use it have exited, removes their files from /dev/shm, and exits. The shm
    manager of torch 2.13 waits for another 2 s. Killing a cleaner would leak those files. The result is False for a
    stopped (SIGSTOP) cleaner, because it would never exit by itself.
    """
    try:
        process = psutil.Process(pid)
        arguments = process.cmdline()
        is_stopped = process.status() == psutil.STATUS_STOPPED
    except (psutil.Error, OSError):  # The process has exited.
        return False
    if is_stopped or not arguments:
        return False
    is_shm_manager = os.path.basename(arguments[0]) == _SHM_MANAGER
    is_resource_tracker = any(_RESOURCE_TRACKER.match(argument) for argument in arguments)
    return is_shm_manager or is_resource_tracker


def _worker_by_token(pid: int, token: str) -> Process | None:
    """Return the worker whose RAYLAUNCH_TOKEN a process has inherited, or None."""
    inherited_token = environ_of(pid).get("RAYLAUNCH_TOKEN", "")
    match = re.fullmatch(rf"{re.escape(token)}-(\d+)-(\d+)", inherited_token)
    return Process(int(match[1]), int(match[2])) if match else None


def _worker_by_open_file(pid: int, directory: str) -> Process | None:
    """Return the worker whose exit record a process has open, or None."""
    for path in open_files(pid):
        # Linux appends " (deleted)" to the path of a file that has been removed.
        parent, _, name = path.removesuffix(" (deleted)").rpartition("/")
        match = _EXIT_RECORD.fullmatch(name)
        if parent == directory and match:
            return Process(int(match[1]), int(match[2]))
    return None


def _worker_by_session(pid: int, sessions: Mapping[Process, Process]) -> Process | None:
    """Return the worker whose session or Unix process group contains a process, or None.

    `sessions` maps the leader of each session or Unix process group to its worker.
    """
    fields = stat_fields(pid)
    if is_dead(fields):
        return None

    leader_pids = (int(fields[SESSION]), int(fields[GROUP]))
    for leader, worker in sessions.items():
        # The leader itself may be gone. Linux doesn't reuse its pid as long as its session or group has members.
        if leader.pid in leader_pids and start_time(leader.pid) in (None, leader.started):
            return worker
    return None


def recorded_workers(directory: str) -> list[Process]:
    """Return all processes, alive or dead, that have an exit record in an agent's directory."""
    try:
        # Check the owner, because any user can recreate the directory after it has been removed.
        with shared_folders.own_folder(directory) as checked_directory:
            names = os.listdir(checked_directory)
    except OSError:
        return []
    matches = [_EXIT_RECORD.fullmatch(name) for name in names]
    return [Process(int(match[1]), int(match[2])) for match in matches if match]


def register_process(directory: str) -> None:
    """Create an empty exit record, so that `recorded_workers` finds this process."""
    shared_folders.make_folder(directory)
    exit_record_path(directory, own_process()).touch(0o600)
