"""The agent's interface to a worker. It is a Ray actor (`actor_worker.py`), or a process that a plugin starts."""

from __future__ import annotations

import abc
import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from raylaunch.core.node.helper_process import log_path, worker_log
from raylaunch.core.node.processes import Watch
from raylaunch.core.protocol.commands import Assignment, Process
from raylaunch.core.protocol.config import RunConfig, WorkerConfig
from raylaunch.core.protocol.driver_settings import working_directory
from raylaunch.core.protocol.worker_calls import RankSettings
from raylaunch.errors import SIGTERM, Ending

T = TypeVar("T")


class WorkerGoneError(Exception):
    """The worker exited or was closed before a call completed."""


class NodeWorker(abc.ABC):
    """A proxy for a worker's process (`rank/worker_process.py`). Once that exits, calls raise `WorkerGoneError`."""

    def __init__(self, worker: int, config: WorkerConfig) -> None:
        self._worker = worker
        self._config = config
        self._directory = config.directory
        #: The name of the process's log until it becomes a rank.
        self._log = worker_log(worker)
        self._process = Process(0, 0)
        #: The pickled exception that has ended the rank, if there is one.
        self.exception: bytes | None = None
        #: The GPUs that Ray has chosen for it among those of its bundle. Empty: the coordinator chooses.
        self.own_devices: tuple[str, ...] = ()
        #: The reply to a function's `run` call, which `join` sends: how the rank ended, and its pickled exception.
        self._ended: asyncio.Future[tuple[Ending, bytes | None]] | None = None
        #: The port of its store, once it is prepared.
        self.port = 0
        self._closed = False
        self._thread = ThreadPoolExecutor(1, f"raylaunch-worker-{worker}")

    @abc.abstractmethod
    async def start(self) -> Process | Ending:
        """Start its process."""

    @abc.abstractmethod
    async def prepare(self) -> int | Ending:
        """Prepare it as a spare: import what a rank needs, and open a store. Returns the store's port."""

    @abc.abstractmethod
    async def import_early(self, record: Path) -> tuple[str, ...] | Ending:
        """Import the libraries that a rank of this node has recorded. Returns `WorkerReady.pinned`."""

    @abc.abstractmethod
    async def answer(self) -> None:
        """Return when the process has answered a ping."""

    @abc.abstractmethod
    async def join(self, assignment: Assignment, run: RunConfig) -> Ending | None:
        """Turn it into a rank that has joined its process group. Returns why that failed, or None."""

    async def run(self) -> Ending:
        """Wait until the rank's function or command has ended. Returns how it ended."""
        assert self._ended is not None, "it has joined"
        ending, self.exception = await self._ended
        return ending

    def rank_pid(self) -> int:
        """Return the pid of the rank's process, or 0 if it hasn't started."""
        return self._process.pid

    def at_prompt(self) -> bool:
        """Return whether the rank waits for the user's input."""
        return False

    @abc.abstractmethod
    async def result(self) -> Any:
        """Return a reference to a tuple with the function's value, or an `Ending` if the process has failed since."""

    def stop(self, seconds: float, signal: int = SIGTERM) -> None:  # noqa: ARG002 - the coordinator kills it
        """Send a signal to the rank. It has this many seconds to end."""
        with Watch(self._process) as watch:
            watch.kill(signal)

    def close(self) -> None:
        """Release the worker's resources. Its process exits by itself, or the agent kills it."""
        self._closed = True
        self._thread.shutdown(wait=False)
        log_path(self._directory, self._log).unlink(missing_ok=True)

    async def _in_thread(self, call: Callable[..., T], *arguments: Any) -> T:
        """Run a call in this worker's own thread, because it may block indefinitely, on a file system or on Ray."""
        if self._closed:
            raise WorkerGoneError
        return await asyncio.get_running_loop().run_in_executor(self._thread, call, *arguments)

    async def _finish(self, finished: asyncio.Future[None]) -> None:
        """Wait for a function's exit handlers, at most `timeouts.stop`: they may wait for processes that don't end."""
        await asyncio.wait({finished}, timeout=self._config.spec.timeouts.stop)
        if finished.done():
            finished.result()  # raises if a handler has ended the process

    def _cpu_binding(self, assignment: Assignment) -> tuple[tuple[int, ...], str]:  # noqa: ARG002 - forks use it
        """Return the CPUs to which the rank is bound, or () for all, and a message for the rank's stderr."""
        return (), ""

    def _rank(self, assignment: Assignment, run: RunConfig) -> RankSettings:
        cpus, note = self._cpu_binding(assignment)
        return RankSettings(
            assignment=assignment,
            run_id=run.run_id,
            max_restarts=run.max_restarts,
            cpus=cpus,
            note=note,
            driver=run.driver,
            ray_cwd=working_directory(),
        )
