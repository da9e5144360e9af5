"""The agent's interface to a worker. There are two kinds: one runs a function, the other a command."""

from __future__ import annotations

import abc
import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from raylaunch.coordinator.commands import Assignment, Process
from raylaunch.errors import Ending, EndKind
from raylaunch.node.forkserver_client import ForkserverClient, WorkerGoneError
from raylaunch.node.forkserver_supervisor import Imports
from raylaunch.node.helper_process import log_path, printed, worker_log
from raylaunch.node.numa import binding
from raylaunch.protocol.command import Entry
from raylaunch.protocol.config import RunConfig, WorkerConfig
from raylaunch.protocol.env import import_env
from raylaunch.protocol.worker_calls import ForkRequest, RankSettings

T = TypeVar("T")


class NodeWorker(abc.ABC):
    """One worker: calls to its process (`rank/worker_process.py`). After its end they raise `WorkerGoneError`."""

    def __init__(self, worker: int, config: WorkerConfig) -> None:
        self._worker = worker
        self._config = config
        self._directory = config.directory
        #: The name of the log for what the process prints before it becomes a rank.
        self._log = worker_log(worker)
        self._process = Process(0, 0)
        #: The pickled exception that has ended the rank, if there is one.
        self.exception: bytes | None = None
        self._client = ForkserverClient(config.directory)
        self._thread = ThreadPoolExecutor(1, f"raylaunch-worker-{worker}")

    @abc.abstractmethod
    async def start(self) -> Process | Ending:
        """Start its process."""

    async def prepare(self) -> int | Ending:
        """Prepare it as a spare: import what a rank needs, and open a store. Returns the store's port."""
        self._client.send((self._worker, self._config))
        port: int | Ending = await self._client.call("prepare")
        return port

    async def answer(self) -> None:
        """Return when the process has answered a ping."""
        await self._client.call("answer")

    @abc.abstractmethod
    async def join(self, assignment: Assignment, run: RunConfig) -> Ending | None:
        """Turn it into a rank that has joined its process group. Returns why that failed, or None."""

    @abc.abstractmethod
    async def run(self) -> Ending:
        """Wait until the rank's function or command has ended. Returns how it ended."""

    @abc.abstractmethod
    def rank_pid(self) -> int:
        """Return the pid of the rank's process, or 0 if it hasn't started."""

    @abc.abstractmethod
    async def result(self) -> Any:
        """Return a reference to a tuple with the function's value, or an `Ending` if the process has failed since."""

    @abc.abstractmethod
    def stop(self, seconds: float) -> None:
        """Send SIGTERM to the rank. It has this many seconds to end."""

    def close(self) -> None:
        """End the worker and all that belongs to it. Its process ends by itself, or the agent kills it."""
        self._client.close()
        self._thread.shutdown(wait=False)
        log_path(self._directory, self._log).unlink(missing_ok=True)

    async def _in_thread(self, call: Callable[..., T], *arguments: Any) -> T:
        """Call a function in this worker's own thread. That is for the user's files, whose file system may hang."""
        if self._client.closed:
            raise WorkerGoneError
        return await asyncio.get_running_loop().run_in_executor(self._thread, call, *arguments)

    async def _fork(self, imports: Imports) -> Process:
        """Start the worker's process. See `ForkserverClient.fork`."""
        self._process = await self._client.fork(imports)
        self._client.send(await self._in_thread(self._order, imports is Imports.NONE))
        await self._client.next_answer()
        return self._process

    def _order(self, fresh_interpreter: bool) -> ForkRequest:
        config, log = self._config, str(log_path(self._directory, self._log))
        cwd = config.command.cwd if os.path.isdir(config.command.cwd) else os.getcwd()
        env = config.process_env()
        env.update(RAYLAUNCH_AGENT=self._directory, RAYLAUNCH_LEASE=str(config.spec.timeouts.lease))
        if config.calls_function:
            env.update(import_env(use_gpu=config.use_gpu))
        return ForkRequest(Entry.FUNCTION, "", (), cwd, env, log, log, fresh_interpreter)

    def _died_at_start(self) -> Ending:
        output = printed(self._directory, self._log) or printed(self._directory, "forkserver")
        return Ending(EndKind.KILLED, message="its process or its forkserver ended while it started", traceback=output)

    def _rank(self, assignment: Assignment, run: RunConfig, function: str = "") -> RankSettings:
        cpus, note = binding(self._config.command, assignment, use_gpu=self._config.use_gpu)
        return RankSettings(assignment, run.run_id, run.max_restarts, function, cpus, note)
