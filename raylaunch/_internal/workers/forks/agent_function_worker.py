"""The node agent's proxy for a forked worker that calls a function (`isolation="process"`).

The fork itself runs `rank_function.py`. It isn't connected to Ray, so the agent copies the pickled function from Ray's
object store to a file, and copies the return value from a memfd to the object store.
"""

from __future__ import annotations

import asyncio
import mmap
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import ray

from raylaunch._internal.core.node.helper_process import log_path
from raylaunch._internal.core.node.worker import WorkerFailedError, WorkerGoneError, check_reply
from raylaunch._internal.core.pickling.pickled_call import PickledValue
from raylaunch._internal.core.protocol.commands import Assignment, Process
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.worker_calls import unhealthy_node_ending, unsendable_result_ending
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.workers.forks.agent_forkserver import ForkserverError, ForkserverSupervisor, PreloadMode
from raylaunch._internal.workers.forks.agent_forkserver_client import ForkWorker


class _StartAttempt(NamedTuple):
    """One of the ways in which `FunctionWorker.start` tries to start a worker."""

    fresh_interpreter: bool
    keep_preloading: bool


class FunctionFile:
    """The file from which all forks of a node load the run's function and arguments."""

    def __init__(self, directory: str) -> None:
        self._path = os.path.join(directory, "call.pickle")
        self._is_written = False
        self._write_lock = asyncio.Lock()

    async def ensure_written(self, function: Any) -> str:
        """Write the run's file unless it exists already, and return its path. Raises OSError if writing fails."""
        async with self._write_lock:
            if not self._is_written:
                await asyncio.to_thread(Path(self._path).write_bytes, (await function).data)
                self._is_written = True
        return self._path


class FunctionWorker(ForkWorker):
    """Controls a worker that consists of a single fork, which calls the training function once it is promoted."""

    def __init__(
        self,
        worker: int,
        config: WorkerConfig,
        *,
        forkserver: ForkserverSupervisor,
        file: FunctionFile,
        on_forked: Callable[[], None],
    ) -> None:
        super().__init__(worker, config, on_forked=on_forked)
        self._forkserver = forkserver
        self._function_file = file

    async def start(self) -> Process:
        """Fork the worker's process.

        If the fork dies immediately, a preloaded module may not support forking. The second attempt therefore executes
        a new interpreter in the fork, and the third also restarts the forkserver without preloading.
        """
        attempts = (
            _StartAttempt(fresh_interpreter=self._config.command.fresh_interpreter, keep_preloading=True),
            _StartAttempt(fresh_interpreter=True, keep_preloading=True),
            _StartAttempt(fresh_interpreter=True, keep_preloading=False),
        )
        for attempt in attempts:
            if not attempt.keep_preloading:
                await asyncio.to_thread(self._forkserver.stop_preloading)
            try:
                await self._fork(PreloadMode.NONE if attempt.fresh_interpreter else PreloadMode.PRELOAD)
            except ForkserverError as error:
                if attempt.fresh_interpreter:
                    raise WorkerFailedError(Ending(EndKind.KILLED, message=str(error))) from error
            except WorkerGoneError:
                if self._client.closed:
                    raise
            else:
                self._forkserver.has_forked = True
                return self._process
        raise WorkerFailedError(self._startup_failure())

    async def import_early(self, record: Path) -> tuple[str, ...]:
        """Tell the fork to import the libraries in `record`. See `NodeWorker` for the result."""
        reply: tuple[str, ...] | Ending = await self._client.call("import_early", record)
        return check_reply(reply)

    async def join(self, assignment: Assignment, *, function: Any, shards: Any) -> None:  # noqa: ARG002
        """Tell the fork to join the process group. Also queue the `run` call, so that train_fn starts without delay."""
        try:
            function_path = await self._function_file.ensure_written(function)
        except OSError as error:
            ending = unhealthy_node_ending(
                self._config.host, f"train_fn and its arguments can't be written to a file: {error}"
            )
            raise WorkerFailedError(ending) from error
        join_reply = self._client.call("join", self._rank_settings(assignment), function_path)
        log_path(self._directory, self._startup_log_name).unlink(missing_ok=True)  # the rank has logs of its own
        self._run_reply = self._client.call("run")
        check_reply(await join_reply)

    async def result(self) -> Any:
        """Copy the function's return value to Ray's object store. See `NodeWorker` for the result."""
        path: str | Ending = await self._client.call("collect")
        if isinstance(path, Ending):
            return path
        try:
            return await asyncio.get_running_loop().run_in_executor(None, _put_in_object_store, path)
        except WorkerGoneError:
            raise
        except Exception as error:  # Ray's object store is full
            return unsendable_result_ending(error)

    async def finish(self) -> None:
        await self._client.call("finish")


def _put_in_object_store(path: str) -> Any:
    """Put the pickled value at `path` into Ray's object store, wrapped in a 1-tuple, and return the reference."""
    try:
        with open(path, "rb") as file:
            pickled = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    except FileNotFoundError:
        raise WorkerGoneError from None
    return ray.put((PickledValue(pickled),))
