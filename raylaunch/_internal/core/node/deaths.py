"""Detects that a worker's process has died, determines why, and kills the processes that it left behind.

This module runs in the agent. The agent isn't the parent of its workers, so it can't call `waitpid`, and Ray doesn't
report how an actor died. Instead, the agent opens a pidfd for each worker, which becomes readable when the process
exits. It then takes the cause from the first of these sources that has an answer:

1. The worker's exit record (`protocol/exit_record.py`). A worker writes to this file when it crashes or calls
   `os._exit`. If torch has aborted the process, the reason is added from the rank's stderr.
2. `WorkerKind.explain_death`, which knows if a helper process has taken the worker with it.
3. The wait status, which Linux provides through /proc or the pidfd.

If there is no answer, the cause is presumed to be SIGKILL.

Killing workers without destroying evidence
-------------------------------------------

When one rank fails, the coordinator tells the agents to kill all ranks, and then looks for the root cause. Failures
are often reported out of order. A dying process closes its sockets early, so its peers fail at once,
while the process itself may need seconds to free its GPU memory and finish exiting.

`kill` therefore checks each process first. If a process is already exiting for another reason, it doesn't count
as killed by the agent. Its exit record and wait status are available from the beginning of the exit, so the cause is
reported immediately (ADR 3).

Cleaning up
-----------

A dead worker may leave descendants behind, such as DataLoader workers. They are found by a scan of /proc and killed.
These *orphans* have inherited the worker's device files, so a new rank on a GPU waits for them (`remaining_orphans`).

To follow one death, read `watch`, `_on_exit`, `_determine_ending` and `_clean_up`, in this order.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.node.aborts import explain_abort
from raylaunch._internal.core.node.helper_process import read_log_tail, startup_log_name
from raylaunch._internal.core.node.processes import (
    ProcessHandle,
    ending_from_status,
    find_descendants,
    kill_all,
    kill_tree,
    wait_for_relays,
)
from raylaunch._internal.core.node.worker import WorkerKind
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.exit_record import REPLACED, Recorded, record_kill
from raylaunch._internal.core.protocol.rank_link import connect_to_rank, exit_record_path, remove_worker_files
from raylaunch._internal.core.system.background import Background, restart_after_errors, result_within
from raylaunch._internal.core.system.process_control import may_signal
from raylaunch._internal.failures.endings import Ending, EndKind

#: Timeout for reading a dead process's log, in seconds.
LOG_READ_TIMEOUT = 1.0
#: How long a worker may take to report its error before it is killed, in seconds.
#: The thread that records the error must first acquire the GIL.
OWN_ERROR_TIMEOUT = 0.1
#: The delay before /proc is scanned for a dead worker's descendants, in seconds. It lets one scan cover several deaths.
SCAN_DELAY = 0.05

#: The raylet reaps an actor at once, and Linux before 6.15 then forgets its exit status. Exits and crashes leave an
#: exit record, so a process without one was almost certainly killed by SIGKILL.
NO_STATUS = Ending(EndKind.SIGNALED, signal=int(signal.SIGKILL), message="presumably, since its exit status is unknown")


class DeathMonitor:
    """Watches the processes of the node's workers. Runs on the agent's event loop.

    Args:
        token: The agent's token, by which the workers' descendants are recognized.
        directory: The agent's directory, which contains the exit records.
        worker_kind: The owner of the workers' helper processes.
        on_lost: Called as `on_lost(worker, ending, killed)` when a process has exited. `killed` is True if the agent
            killed the process on the coordinator's command.
        on_exiting: Called as `on_exiting(worker, ending)` if `kill` finds that a process is already exiting.
            `on_lost` is still called when the exit is complete.
    """

    def __init__(
        self,
        token: str,
        directory: str,
        worker_kind: WorkerKind,
        on_lost: Callable[[int, Ending, bool], None],
        *,
        on_exiting: Callable[[int, Ending], None],
    ) -> None:
        self._token = token
        self._directory = directory
        self._worker_kind = worker_kind
        self._on_lost = on_lost
        self._on_exiting = on_exiting
        self._handles: dict[int, ProcessHandle] = {}
        #: The watched workers for which `on_lost` hasn't been called yet.
        self._unannounced: set[int] = set()
        #: The workers that were still running when `kill` sent them SIGKILL.
        self._killed: set[int] = set()
        self._exit_occurred = asyncio.Event()
        #: Dead workers whose descendants may still run. Each value is the task that reports the worker's death.
        self._awaiting_cleanup: dict[Process, asyncio.Task[None]] = {}
        #: The orphans that were alive `KILL_TIMEOUT` after SIGKILL. A later scan would no longer recognize them.
        self._slow_orphans: list[Process] = []
        self._log_reader = ThreadPoolExecutor(1, "raylaunch-logs")
        self._background = Background()

    def __contains__(self, worker: object) -> bool:
        """Return whether a worker is being watched, which guarantees that its death will be reported."""
        return worker in self._unannounced

    def exit_record(self, worker: int) -> Path | None:
        """Return the path of a worker's exit record, or None if the worker has no running process."""
        handle = self._handles.get(worker)
        return None if handle is None else exit_record_path(self._directory, handle.process)

    def watch(self, worker: int, process: Process) -> None:
        """Watch a worker's process. Raises OSError if the agent is out of file descriptors."""
        handle = ProcessHandle(process)
        self._handles[worker] = handle
        self._unannounced.add(worker)
        if handle.has_pidfd:
            asyncio.get_running_loop().add_reader(handle.fileno(), self._on_exit, worker)
        else:
            self._on_exit(worker)

    async def kill(self, workers: Sequence[int], *, collect_errors: bool) -> None:
        """Send SIGKILL to workers. A worker that is already exiting may be the root cause, and is reported instead.

        If `collect_errors` is set, each worker first has `OWN_ERROR_TIMEOUT` to record a pending exception and exit.
        """
        if collect_errors:
            await self._request_exits(workers)

        for worker in workers:
            handle = self._handles.get(worker)
            if handle is None or worker in self._killed:
                continue
            if handle.exiting():
                self._background.start(self._emit_exiting(worker, handle.process, handle.exit_status()))
            else:
                self._killed.add(worker)
                handle.kill(signal.SIGKILL)

    def expect_exits(self, workers: Sequence[int]) -> None:
        """Record that Ray is killing workers on the agent's behalf, so that `kill` leaves these workers alone."""
        self._killed.update(worker for worker in workers if worker in self._handles)

    def kill_with_reason(self, worker: int, reason: str) -> None:
        """Kill a worker, and write `reason` to its exit record, so that it is reported as the cause."""
        if worker in self._handles:
            record_kill(exit_record_path(self._directory, self._handles[worker].process), reason)
            self._handles[worker].kill()

    def kill_all_with_reason(self, reason: str) -> None:
        """Immediately kill all workers and the processes that `WorkerKind` owns, and record `reason` as the cause."""
        for worker in self._handles:
            self.kill_with_reason(worker, reason)
        self._worker_kind.kill_owned_processes()

    async def kill_workers_and_wait(self, seconds: float) -> list[int]:
        """Kill all workers, and return the pids that are still alive after `seconds`."""
        workers = [handle.process for handle in self._handles.values()]
        return [process.pid for process in await asyncio.to_thread(kill_all, workers, seconds)]

    async def kill_descendants_and_wait(self, seconds: float) -> list[int]:
        """Kill all processes that the workers have started, and return the pids that are alive after `seconds`."""
        survivors = await asyncio.to_thread(
            kill_tree, lambda: [process for process, _ in find_descendants(self._token, self._directory)], seconds
        )
        return [process.pid for process in survivors]

    async def remaining_orphans(self, *, deadline: Deadline) -> list[Process]:
        """Wait until the descendants of all dead workers have been killed, and return those that may still be alive.

        The wait ends at the latest at `deadline`.
        """
        # The caller may have noticed an exit before the event loop has called `_on_exit`.
        for worker, handle in list(self._handles.items()):
            if not handle.alive():
                self._on_exit(worker)
        await self._background.finish(deadline.remaining)  # These tasks include `_clean_up`.
        # The process of another user, as under sudo, hasn't received SIGKILL, and may never exit.
        return [process for process in self._slow_orphans if may_signal(process.pid)]

    def _find_orphans(self, dead_workers: Collection[Process]) -> list[Process]:
        return [
            process
            for process, worker in find_descendants(self._token, self._directory)
            if worker in dead_workers and not self._worker_kind.owns(process)
        ]

    async def _request_exits(self, workers: Sequence[int]) -> None:
        """Ask each running worker to record its pending exception and exit, and wait briefly for the exits."""
        # Check all workers before asking any of them, because the exit of one rank makes its peers fail.
        running_workers = [
            worker for worker in workers if worker in self._handles and not self._handles[worker].exiting()
        ]
        asked_workers = []
        for worker in running_workers:
            exit_record = exit_record_path(self._directory, self._handles[worker].process)
            with contextlib.suppress(OSError), connect_to_rank(exit_record) as rank:  # The worker may be starting.
                rank.request_exit()
                asked_workers.append(worker)
        await self.wait_for_exits(asked_workers, seconds=OWN_ERROR_TIMEOUT)

    async def wait_for_exits(self, workers: Sequence[int], *, seconds: float) -> None:
        deadline = Deadline(seconds)
        while any(worker in self._handles for worker in workers) and not deadline.has_passed:
            self._exit_occurred.clear()
            await result_within(self._exit_occurred.wait(), deadline.remaining)

    def _on_exit(self, worker: int) -> None:
        """Stop watching a process that has exited, and schedule its event and its cleanup."""
        handle = self._handles.pop(worker)
        process = handle.process
        self._exit_occurred.set()
        if handle.has_pidfd:
            asyncio.get_running_loop().remove_reader(handle.fileno())

        cleanup_is_running = bool(self._awaiting_cleanup)
        if not cleanup_is_running:
            self._background.start(self._clean_up())
        emitting = self._emit_lost(worker, process, handle.exit_status())
        self._awaiting_cleanup[process] = self._background.start(emitting)
        handle.close()

    async def _emit_exiting(self, worker: int, process: Process, status: int | None) -> None:
        ending = await self._determine_ending(worker, process, status)
        if ending is None or ending.message == REPLACED:  # The cause is unknown, or the agent requested the exit.
            return
        if worker in self._unannounced:
            self._on_exiting(worker, ending)

    async def _emit_lost(self, worker: int, process: Process, status: int | None) -> None:
        ending = await self._determine_ending(worker, process, status) or NO_STATUS
        self._unannounced.discard(worker)
        killed_by_agent = worker in self._killed or ending.message == REPLACED
        self._on_lost(worker, ending, killed_by_agent)
        self._killed.discard(worker)

    async def _determine_ending(self, worker: int, process: Process, status: int | None) -> Ending | None:
        """Return the cause of a worker's exit, or None if it is unknown. `status` is the wait status, if available."""
        recorded = Recorded(exit_record_path(self._directory, process))
        ending = recorded.ending()
        if ending is not None:
            return await self._add_abort_reason(ending, recorded.stderr) if recorded.stderr else ending

        ending = self._worker_kind.explain_death()
        if ending is not None:
            return ending

        if status is None:
            return None
        ending = ending_from_status(status)
        if ending.kind is EndKind.SIGNALED:
            return ending

        # An exit by train_fn would have left an exit record, so Ray or a C library must have called exit().
        code = os.waitstatus_to_exitcode(status)
        output = read_log_tail(self._directory, startup_log_name(worker))
        message = f"its process exited unexpectedly with code {code}"
        return Ending(EndKind.KILLED, message=message, traceback=output)

    async def _add_abort_reason(self, ending: Ending, stderr_path: str) -> Ending:
        """Return `ending`, extended by torch's reason if torch has aborted the process."""
        await wait_for_relays(self._directory)
        search = asyncio.get_running_loop().run_in_executor(
            self._log_reader, explain_abort, ending, stderr_path, ending.traceback
        )
        return await result_within(search, LOG_READ_TIMEOUT) or ending  # The file system with the logs may hang.

    @restart_after_errors
    async def _clean_up(self) -> None:
        """Kill the descendants of dead workers and remove the workers' files, until no dead worker remains."""
        while True:
            await asyncio.sleep(SCAN_DELAY)
            dead_workers = dict(self._awaiting_cleanup)
            find_orphans = functools.partial(self._find_orphans, dead_workers)
            self._slow_orphans += await asyncio.to_thread(kill_tree, find_orphans)

            # The tasks that report the deaths still need the files.
            await asyncio.wait(dead_workers.values())
            for process in dead_workers:
                remove_worker_files(self._directory, process)
                del self._awaiting_cleanup[process]
            if not self._awaiting_cleanup:
                return
