"""Detects the exit of a worker's process, determines the cause, and kills the processes that it leaves behind.

A pidfd signals the end of the process. The cause comes from the exit record, or else from the exit status. Both exist
from the beginning of the exit, which may take seconds (ADR 27).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from raylaunch.core.node.helper_process import printed, worker_log
from raylaunch.core.node.hooks import AgentHooks
from raylaunch.core.node.processes import Watch, end_process, ending_from_status, strays
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.control_page import remove_progress_files
from raylaunch.core.protocol.exit_record import (
    REPLACED,
    exit_record_path,
    read_exit_record,
    recorded_stderr,
    remove_exit_record,
    request_exit,
    write_exit_record,
)
from raylaunch.core.rank.collateral import watchdog_ending
from raylaunch.core.system.background import Background
from raylaunch.errors import Ending, EndKind

#: Timeout for reading a dead process's log, in seconds.
LOG_READ_TIMEOUT = 1.0
#: How long a worker may take to report its error before it is killed, in seconds. It needs the GIL for that.
REPORT_TIMEOUT = 0.1
#: Timeout for a dead worker's children to exit after SIGKILL, in seconds.
KILL_TIMEOUT = 3.0
#: Deaths within this window share one scan of /proc for stray processes, in seconds.
SCAN_DELAY = 0.05


#: The raylet reaps an actor at once, and Linux before 6.15 then forgets its exit status. Exits and crashes leave an
#: exit record, so a process without one was almost certainly killed by SIGKILL.
NO_STATUS = Ending(EndKind.SIGNALED, signal=int(signal.SIGKILL), message="presumably: its exit status is unknown")


class Deaths:
    """Watches the processes of the node's workers. Runs on the agent's event loop.

    `lost(worker, ending, killed)` is called when a process has ended.
    `killed`: the agent killed it on the coordinator's command.
    `exiting(worker, ending)` is called before that if `kill` finds the process already exiting by itself.
    """

    def __init__(
        self,
        token: str,
        directory: str,
        plugins: Sequence[AgentHooks],
        lost: Callable[[int, Ending, bool], None],
        *,
        exiting: Callable[[int, Ending], None],
    ) -> None:
        self._token = token
        self._directory = directory
        self._plugins = plugins
        self._lost = lost
        self._exiting = exiting
        self._watches: dict[int, Watch] = {}
        self._processes: dict[int, Process] = {}
        self._unreported: set[int] = set()
        self._killed: set[int] = set()
        self._ended = asyncio.Event()
        #: Dead workers whose child processes may still run, each with the task that finds out how the worker ended.
        self._dead: dict[Process, asyncio.Task[None]] = {}
        self._logs = ThreadPoolExecutor(1, "raylaunch-logs")
        self._background = Background()

    def __contains__(self, worker: object) -> bool:
        """Whether a worker's process is watched, so that `lost` will be called for it."""
        return worker in self._unreported

    def exit_record(self, worker: int) -> Path | None:
        """Return the path of a live worker's exit record."""
        process = self._processes.get(worker)
        return None if process is None else exit_record_path(self._directory, process)

    def watch(self, worker: int, process: Process) -> None:
        """Watch a worker's process. Raises OSError if the agent is out of file descriptors."""
        watch = Watch(process)
        self._watches[worker], self._processes[worker] = watch, process
        self._unreported.add(worker)
        if watch.fileno() < 0:
            self._on_exit(worker)
        else:
            asyncio.get_running_loop().add_reader(watch.fileno(), self._on_exit, worker)

    async def kill(self, workers: Sequence[int], *, ask: bool) -> None:
        """Send SIGKILL to workers. Those that are already exiting are reported instead: one may be the root cause.

        `ask`: let each worker report its own error first, if it has one.
        """
        if ask:
            asked = [w for w in workers if w in self._watches and not self._watches[w].exiting()]
            await self._wait([w for w in asked if request_exit(self._directory, self._processes[w])])
        for worker in workers:
            watch = self._watches.get(worker)
            if watch is None or worker in self._killed:
                continue
            if watch.exiting():
                self._background.start(self._report_exiting(worker, self._processes[worker], watch.exit_status()))
            else:
                self._killed.add(worker)
                watch.kill(signal.SIGKILL)

    def end(self, worker: int, reason: str) -> None:
        """Kill a worker, and record `reason` as the cause."""
        if worker in self._watches:
            with contextlib.suppress(OSError):  # a full disk must not prevent the kill
                write_exit_record(self._directory, self._processes[worker], reason)
            self._watches[worker].kill()

    def end_all(self, reason: str) -> None:
        """Kill all workers and their ranks at once."""
        for worker in self._watches:
            self.end(worker, reason)
        for plugin in self._plugins:
            if plugin.kill_processes is not None:
                plugin.kill_processes()

    async def end_workers(self, seconds: float) -> list[int]:
        """Kill all workers. Returns the pids of those that have not ended within `seconds`."""
        return await self._end_processes(list(self._processes.values()), seconds)

    async def end_others(self, seconds: float) -> list[int]:
        """Kill all other processes of the run on this node. Returns the pids that have not ended within `seconds`."""
        found = await asyncio.get_running_loop().run_in_executor(None, strays, self._token, self._directory)
        return await self._end_processes([process for process, _ in found], seconds)

    async def _end_processes(self, processes: list[Process], seconds: float) -> list[int]:
        loop = asyncio.get_running_loop()
        ended = await asyncio.gather(*(loop.run_in_executor(None, end_process, one, seconds) for one in processes))
        return [process.pid for process, gone in zip(processes, ended, strict=True) if not gone]

    async def _wait(self, workers: list[int]) -> None:
        """Wait until these workers have ended, at most `REPORT_TIMEOUT`."""
        loop = asyncio.get_running_loop()
        until = loop.time() + REPORT_TIMEOUT
        while any(worker in self._watches for worker in workers) and loop.time() < until:
            self._ended.clear()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._ended.wait(), until - loop.time())

    def _on_exit(self, worker: int) -> None:
        """Handle the exit of a watched process."""
        watch, process = self._watches.pop(worker), self._processes.pop(worker)
        self._ended.set()
        loop = asyncio.get_running_loop()
        if watch.fileno() >= 0:
            loop.remove_reader(watch.fileno())
        if not self._dead:
            self._background.start(self._clean_up())
        self._dead[process] = loop.create_task(self._report_lost(worker, process, watch.exit_status()))
        watch.close()

    async def _report_exiting(self, worker: int, process: Process, status: int | None) -> None:
        ending = await self._explain(worker, process, status)
        if ending is not None and ending.message != REPLACED and worker in self._unreported:
            self._exiting(worker, ending)

    async def _report_lost(self, worker: int, process: Process, status: int | None) -> None:
        ending = await self._explain(worker, process, status) or NO_STATUS
        self._unreported.discard(worker)
        self._lost(worker, ending, worker in self._killed or ending.message == REPLACED)
        self._killed.discard(worker)

    async def _explain(self, worker: int, process: Process, status: int | None) -> Ending | None:
        """Return why a process exits, or None if there is neither an exit record nor a wait status."""
        ending = read_exit_record(self._directory, process)
        if ending is not None:
            stderr, loop = recorded_stderr(self._directory, process), asyncio.get_running_loop()
            with contextlib.suppress(asyncio.TimeoutError):  # the file system of the logs hangs
                reading = loop.run_in_executor(self._logs, watchdog_ending, ending, stderr)
                ending = await asyncio.wait_for(reading, LOG_READ_TIMEOUT) or ending
        for plugin in self._plugins:
            if ending is None and plugin.explain_death is not None:
                ending = plugin.explain_death()
        if ending is None and status is not None:
            ending = ending_from_status(status)
            if ending.kind is not EndKind.SIGNALED:
                # An exit by train_fn would have left an exit record, so Ray or a library called exit().
                code = os.waitstatus_to_exitcode(status)
                output = printed(self._directory, worker_log(worker))
                message = f"its process exited unexpectedly with code {code}"
                ending = Ending(EndKind.KILLED, message=message, traceback=output)
        return ending

    def _belongs_to_plugin(self, process: Process) -> bool:
        return any(plugin.owns_process(process) for plugin in self._plugins if plugin.owns_process is not None)

    async def _clean_up(self) -> None:
        """Kill the stray processes of dead workers. Workers that die together share one scan of /proc."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(SCAN_DELAY)
            dead = dict(self._dead)
            try:
                found = await loop.run_in_executor(None, strays, self._token, self._directory)
            except OSError:  # no file descriptors are left
                continue
            ours = [process for process, parent in found if parent in dead and not self._belongs_to_plugin(process)]
            await self._end_processes(ours, KILL_TIMEOUT)
            await asyncio.wait(dead.values())
            for process in dead:
                remove_progress_files(exit_record_path(self._directory, process))
                remove_exit_record(self._directory, process)  # last: `strays` identifies the worker's forks by it
                del self._dead[process]
            if not self._dead:
                return
