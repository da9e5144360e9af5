"""Terminates a rank that runs a command line, together with the processes that the rank has started.

Each such rank is the leader of a Linux session (see setsid(2)), so its descendants can be found by their session id.
The node agent uses this module to stop ranks, and a forkserver uses it to clean up when the agent is gone.

A session is terminated in three stages:

1. Only the rank receives SIGTERM, because it may need its child processes in order to save a checkpoint.
2. When the rank has exited, the remaining processes receive SIGTERM.
3. At the deadline, all processes that are still alive receive SIGKILL.

Resource trackers, such as multiprocessing's, receive neither signal. They must outlive the other processes in order to
free the shared memory that these processes leave behind.

If the launcher forwards a different signal, such as SIGINT, that signal goes to the rank's whole Unix process group, as
under torchrun. This is necessary because a shell that wraps a script doesn't pass Ctrl-C on. The members of the Unix
process group receive no SIGTERM afterwards, since they may be saving a checkpoint.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import socket
from collections.abc import Callable
from dataclasses import dataclass, field

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.node.processes import (
    ProcessHandle,
    find_session_members,
    is_shared_memory_cleaner,
)
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.events import EarlierRanksRemain
from raylaunch._internal.core.system.background import log_failure
from raylaunch._internal.core.system.procfs import SESSION, stat_fields

#: The user is told about ranks that are still running this many seconds after SIGTERM.
SLOW_EXIT_SECONDS = 3.0
#: How long to wait for a session's resource trackers to exit, in seconds. They usually take milliseconds.
TRACKER_EXIT_TIMEOUT = 1.0
#: A search of /proc waits this many seconds for other sessions that need one too.
SEARCH_DELAY = 0.0025


@dataclass(eq=False)
class RankSession:
    """The session of one rank. The rank's pid is also the session's id."""

    leader: Process
    generation: int
    #: When the remaining processes receive SIGKILL.
    deadline: Deadline = field(default_factory=lambda: Deadline(math.inf))
    #: Interrupts the waits for the session's processes, so that they notice an earlier deadline.
    wakeup: asyncio.Event = field(default_factory=asyncio.Event)
    #: Whether a signal other than SIGTERM has been forwarded to the rank's Unix process group.
    signal_forwarded: bool = False
    #: The task that terminates the session. It returns the leader's pid if the leader survives SIGKILL, or else None.
    termination: asyncio.Task[int | None] | None = None


class RankSessions:
    """Tracks and terminates the sessions of the ranks on this node.

    Args:
        stop_seconds: the time between SIGTERM and SIGKILL in `terminate_older`.
        kill_timeout: how many seconds to wait for a process after SIGKILL before abandoning it.
    """

    def __init__(self, stop_seconds: float, kill_timeout: float) -> None:
        self._stop_seconds = stop_seconds
        self._kill_timeout = kill_timeout
        self._sessions: dict[int, RankSession] = {}
        self._next_search: asyncio.Task[dict[int, list[Process]]] | None = None

    def __contains__(self, process: Process) -> bool:
        fields = stat_fields(process.pid)
        return bool(fields) and int(fields[SESSION]) in self._sessions

    def add(self, leader: Process, generation: int) -> RankSession:
        session = RankSession(leader=leader, generation=generation)
        self._sessions[leader.pid] = session
        return session

    def terminate(self, session: RankSession, seconds: float, signum: int = signal.SIGTERM) -> asyncio.Task[int | None]:
        """Start terminating a session with the signal `signum`, followed by SIGKILL after `seconds`.

        Returns the task `session.termination`. Calling this method again can only move the deadline earlier.
        """
        if session.termination is None and signum != signal.SIGTERM:
            session.signal_forwarded = True
            # OSError means that all members have exited. The id can't have been reused (see `find_session_members`).
            with contextlib.suppress(OSError):
                os.killpg(session.leader.pid, signum)
        session.deadline = min(session.deadline, Deadline(seconds))
        session.wakeup.set()
        if session.termination is None:
            session.termination = asyncio.get_running_loop().create_task(self._terminate_session(session))
            session.termination.add_done_callback(log_failure)
        return session.termination

    def kill_all(self) -> None:
        """Kill all sessions, without a grace period."""
        for session in self._sessions.values():
            self.terminate(session, 0.0)

    async def terminate_older(self, generation: float = math.inf) -> int | None:
        """Terminate the sessions that are older than `generation` (by default, all sessions), and wait for them.

        Returns the pid of a rank that has survived SIGKILL, or None if all ranks have exited.
        """
        tasks = [self.terminate(session, self._stop_seconds) for session in self._older_than(generation)]
        surviving_pids = [await asyncio.shield(task) for task in tasks]
        return max((pid for pid in surviving_pids if pid is not None), default=None)

    async def emit_older(self, generation: int, emit: Callable[[EarlierRanksRemain], None]) -> None:
        """Report the sessions of older generations that still exist after `SLOW_EXIT_SECONDS`."""
        await asyncio.sleep(SLOW_EXIT_SECONDS)
        sessions = [session for session in self._older_than(generation) if session.termination is not None]
        if not sessions:
            return
        seconds = max(session.deadline.remaining for session in sessions)
        if seconds > 0:
            emit(
                EarlierRanksRemain(
                    generation=generation,
                    host=socket.gethostname(),
                    pids=tuple(session.leader.pid for session in sessions),
                    seconds=seconds,
                )
            )

    def _older_than(self, generation: float) -> list[RankSession]:
        return [session for session in self._sessions.values() if session.generation < generation]

    async def _terminate_session(self, session: RankSession) -> int | None:
        """Terminate the leader, and then the rest of the session. Return the leader's pid if it survives."""
        try:
            await self._terminate_process(session.leader, session, kill_timeout=0.0)

            # Search repeatedly, because a process may start new children while it shuts down.
            while True:
                processes = await self._find_members(session)
                trackers = [process for process in processes if is_shared_memory_cleaner(process.pid)]
                targets = [process for process in processes if process not in trackers]
                if not targets:
                    break
                terminations = [self._terminate_process(process, session, self._kill_timeout) for process in targets]
                all_exited = all(await asyncio.gather(*terminations))
                if not all_exited:
                    break
            # The next rank may reuse the names of shared memory.
            deadline = Deadline(TRACKER_EXIT_TIMEOUT)
            for tracker in trackers:
                with ProcessHandle(tracker) as handle:
                    await handle.wait_async(deadline.remaining)

            leader_exited = await self._terminate_process(session.leader, session, self._kill_timeout)
            return None if leader_exited else session.leader.pid
        finally:
            del self._sessions[session.leader.pid]

    async def _terminate_process(self, process: Process, session: RankSession, kill_timeout: float) -> bool:
        """Send SIGTERM to a process, and SIGKILL at the session's deadline.

        Returns True when the process exits, or False if it is still alive `kill_timeout` seconds after the deadline.
        """
        with ProcessHandle(process) as handle:
            if not session.deadline.has_passed:
                already_signalled = session.signal_forwarded and _pgid_of(process) == session.leader.pid
                if not already_signalled:
                    handle.kill(signal.SIGTERM)
                handle.kill(signal.SIGCONT)  # a stopped process handles signals only after it resumes
            while not session.deadline.has_passed:
                if await handle.wait_async(session.deadline.remaining, wakeup=session.wakeup):
                    return True
            handle.kill()
            return await handle.wait_async(kill_timeout - session.deadline.overdue)

    async def _find_members(self, session: RankSession) -> list[Process]:
        """Return the live processes of a session. Concurrent calls share a single search of /proc."""

        async def search() -> dict[int, list[Process]]:
            await asyncio.sleep(SEARCH_DELAY)
            self._next_search = None
            return find_session_members(self._sessions)

        if self._next_search is None:
            self._next_search = asyncio.get_running_loop().create_task(search())
        processes_by_session = await self._next_search
        return processes_by_session[session.leader.pid]


def _pgid_of(process: Process) -> int | None:
    """Return the id of the process's Unix process group, or None if the process is gone."""
    try:
        return os.getpgid(process.pid)
    except ProcessLookupError:
        return None
