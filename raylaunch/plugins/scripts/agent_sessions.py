"""The process sessions of ranks that run commands: finds their processes, and ends whole sessions.

The rank gets SIGTERM first, because it may need the other processes in order to save. They get SIGTERM when it has
ended. At the deadline all get SIGKILL. A resource tracker gets neither signal, because it frees the shared memory of
the other processes after their end.

Another signal, which the launcher forwards, goes to the rank's whole process group, as under torchrun: a shell that
wraps a script doesn't pass Ctrl-C on. That group gets no SIGTERM afterwards, since it may be saving.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import socket
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass

import psutil

from raylaunch.core.node.processes import END_POLL_INTERVAL, Watch, is_cleaner
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.events import EarlierRanksRemain
from raylaunch.core.system.linux import SESSION, STARTED, STATE, stat_fields

#: The user is told when ranks have outlived SIGTERM by this many seconds.
NOTICE_SECONDS = 3.0
#: How long the end of a session waits for its resource tracker, in seconds. A tracker usually takes milliseconds.
CLEANER_SECONDS = 1.0


@dataclass(eq=False)
class RankSession:
    """The session of one rank. The rank's pid is also the session's id."""

    leader: Process
    generation: int
    #: When the remaining processes get SIGKILL.
    deadline: float = math.inf
    #: Whether the rank's process group has got a forwarded signal.
    forwarded: bool = False
    #: Ends the session. Its result is the leader's pid if the leader doesn't end, and otherwise 0.
    ending: asyncio.Task[int] | None = None


class RankSessions:
    """The sessions on this node. One that survives SIGKILL for `kill_timeout` seconds is abandoned."""

    def __init__(self, stop_seconds: float, kill_timeout: float) -> None:
        self._stop_seconds = stop_seconds
        self._kill_timeout = kill_timeout
        self._sessions: dict[int, RankSession] = {}
        self._next_search: asyncio.Task[dict[int, list[Process]]] | None = None

    def __contains__(self, process: Process) -> bool:
        fields = stat_fields(process.pid)
        return bool(fields) and int(fields[SESSION]) in self._sessions

    def add(self, leader: Process, generation: int) -> RankSession:
        """Add the session of a rank."""
        session = self._sessions[leader.pid] = RankSession(leader, generation)
        return session

    def end(self, session: RankSession, seconds: float, number: int = signal.SIGTERM) -> asyncio.Task[int]:
        """End a session within `seconds`, by a signal. A second call can only shorten the time. Returns `ending`."""
        if session.ending is None and number != signal.SIGTERM:
            session.forwarded = True
            with contextlib.suppress(OSError):  # the group has ended. Its id isn't reused: see `members`
                os.killpg(session.leader.pid, number)
        session.deadline = min(session.deadline, time.monotonic() + seconds)
        session.ending = session.ending or asyncio.get_running_loop().create_task(self._end(session))
        return session.ending

    def kill_all(self) -> None:
        """End all sessions at once."""
        for session in self._sessions.values():
            self.end(session, 0.0)

    async def end_older(self, generation: float = math.inf) -> int:
        """End the sessions of older generations, and wait. Returns the pid of a rank that doesn't end, or 0."""
        older = [self.end(one, self._stop_seconds) for one in self._sessions.values() if one.generation < generation]
        return max([await asyncio.shield(ending) for ending in older], default=0)

    async def report_older(self, generation: int, emit: Callable[[EarlierRanksRemain], None]) -> None:
        """Report the sessions of older generations that still exist after `NOTICE_SECONDS`."""
        await asyncio.sleep(NOTICE_SECONDS)
        older = [one for one in self._sessions.values() if one.generation < generation and one.ending is not None]
        if older and (seconds := max(one.deadline for one in older) - time.monotonic()) > 0:
            emit(
                EarlierRanksRemain(
                    generation=generation,
                    host=socket.gethostname(),
                    pids=tuple(one.leader.pid for one in older),
                    seconds=seconds,
                )
            )

    async def _end(self, session: RankSession) -> int:
        try:
            await self._end_process(session.leader, session, kill_timeout=0.0)
            while True:
                processes = await self._members(session)
                cleaners = [process for process in processes if is_cleaner(process.pid)]
                others = [process for process in processes if process not in cleaners]
                endings = [self._end_process(process, session, self._kill_timeout) for process in others]
                if not others or not all(await asyncio.gather(*endings)):
                    break
            await _wait_for_cleaners(cleaners)
            # The leader looks like a zombie before its last thread has ended.
            return 0 if await self._end_process(session.leader, session, self._kill_timeout) else session.leader.pid
        finally:
            del self._sessions[session.leader.pid]

    async def _end_process(self, process: Process, session: RankSession, kill_timeout: float) -> bool:
        """Return whether the process has exited within `kill_timeout` seconds of the deadline."""
        with Watch(process) as watch:
            if time.monotonic() < session.deadline:
                if not (session.forwarded and _group_of(process) == session.leader.pid):
                    watch.kill(signal.SIGTERM)
                watch.kill(signal.SIGCONT)  # a stopped process gets a signal only when it continues
            while watch.alive():
                late = time.monotonic() - session.deadline
                if late >= 0:
                    watch.kill()
                if late >= kill_timeout:
                    return False
                await asyncio.sleep(END_POLL_INTERVAL)
        return True

    async def _members(self, session: RankSession) -> list[Process]:
        """Return a session's living processes. Sessions that end together share one search."""

        async def search() -> dict[int, list[Process]]:
            await asyncio.sleep(END_POLL_INTERVAL / 2)
            self._next_search = None
            return members(self._sessions)

        self._next_search = self._next_search or asyncio.get_running_loop().create_task(search())
        return (await self._next_search)[session.leader.pid]


def members(sessions: Collection[int]) -> dict[int, list[Process]]:
    """Return the living processes of each session, with one search of /proc.

    Processes of other users, such as sudo's, can't be ended, and are left out, apart from a leader. A session's id is
    its leader's pid. The caller must make sure that the id is not reused, by not reaping the leader.
    """
    found: dict[int, list[Process]] = {session: [] for session in sessions}
    for pid in psutil.pids():
        fields = stat_fields(pid)
        running = fields and int(fields[SESSION]) in found and fields[STATE] not in (b"Z", b"X")
        if running and (pid in found or _may_signal(pid)):
            found[int(fields[SESSION])].append(Process(pid, int(fields[STARTED])))
    return found


async def _wait_for_cleaners(cleaners: list[Process]) -> None:
    """Wait briefly until the cleaners have exited, because the next rank may create shared memory of the same name."""
    deadline = time.monotonic() + CLEANER_SECONDS
    for cleaner in cleaners:
        with Watch(cleaner) as watch:
            while watch.alive():
                if time.monotonic() >= deadline:
                    return
                await asyncio.sleep(END_POLL_INTERVAL)


def _group_of(process: Process) -> int:
    try:
        return os.getpgid(process.pid)
    except ProcessLookupError:
        return 0


def _may_signal(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except PermissionError:
        return False
    except ProcessLookupError:  # it has ended meanwhile
        pass
    return True
