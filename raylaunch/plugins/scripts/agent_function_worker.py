"""A fork whose rank calls a function (`isolation="process"`). `rank/function_rank.py` runs in the fork."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
from pathlib import Path
from typing import Any

import ray

from raylaunch.core.node.helper_process import log_path
from raylaunch.core.node.worker import WorkerGoneError
from raylaunch.core.pickling.pickled_call import PickledValue
from raylaunch.core.protocol.commands import Assignment, Process
from raylaunch.core.protocol.config import RunConfig, WorkerConfig
from raylaunch.core.protocol.worker_calls import cannot_send, unhealthy
from raylaunch.errors import Ending, EndKind
from raylaunch.plugins.scripts.agent_forkserver import ForkserverError, ForkserverSupervisor, Imports
from raylaunch.plugins.scripts.agent_forkserver_client import ForkWorker


class FunctionFile:
    """The file with the current run's call, which the forks of a node share."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._path = ""
        self._writing = asyncio.Lock()

    async def of(self, run: RunConfig) -> str:
        """Return the path of a run's file. Write it if it doesn't exist yet. Raises OSError."""
        path = os.path.join(self._directory, f"call-{run.run_id}.pickle")
        async with self._writing:
            if path != self._path:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(self._path)  # of the launcher's previous run
                await asyncio.to_thread(Path(path).write_bytes, (await run.function).data)
                self._path = path
        return path


class FunctionWorker(ForkWorker):
    """A worker whose fork becomes the rank."""

    def __init__(self, worker: int, config: WorkerConfig, forkserver: ForkserverSupervisor, file: FunctionFile) -> None:
        super().__init__(worker, config)
        self._forkserver = forkserver
        self._file = file

    async def start(self) -> Process | Ending:
        """See `NodeWorker`. If the fork dies at once, a preloaded module may not support forks."""
        for fresh_interpreter, preloads in (
            (self._config.command.fresh_interpreter, True),
            (True, True),
            (True, False),
        ):
            if not preloads:
                await asyncio.to_thread(self._forkserver.stop_preloading)
            try:
                await self._fork(Imports.NONE if fresh_interpreter else Imports.PRELOAD)
            except ForkserverError as error:
                if fresh_interpreter:
                    return Ending(EndKind.KILLED, message=str(error))
            except WorkerGoneError:
                if self._client.closed:
                    raise
            else:
                self._forkserver.has_forked = True
                return self._process
        return self._died_at_start()

    async def import_early(self, record: Path) -> tuple[str, ...] | Ending:
        """See `NodeWorker`."""
        pinned: tuple[str, ...] | Ending = await self._client.call("import_early", record)
        return pinned

    async def join(self, assignment: Assignment, run: RunConfig) -> Ending | None:
        """See `NodeWorker`. Also calls `run`, so that train_fn starts right after joining."""
        try:
            function = await self._file.of(run)
        except OSError as error:
            return unhealthy(self._config.host, f"train_fn and its arguments can't be written to a file: {error}")
        joined = self._client.call("join", self._rank(assignment, run), function)
        log_path(self._directory, self._log).unlink(missing_ok=True)  # the rank has logs of its own
        self._ended = self._client.call("run")
        failed: Ending | None = await joined
        return failed

    async def result(self) -> Any:
        """See `NodeWorker`."""
        path: str | Ending = await self._client.call("collect")
        if isinstance(path, Ending):
            return path
        try:
            reference = await asyncio.get_running_loop().run_in_executor(None, _store, path)
        except WorkerGoneError:
            raise
        except Exception as error:  # Ray's object store is full
            return cannot_send(error)
        await self._finish(self._client.call("finish"))
        return reference


def _store(path: str) -> Any:
    """Copy a pickled value to Ray's object store. Returns a reference to a tuple with it."""
    try:
        with open(path, "rb") as file:
            pickled = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    except FileNotFoundError:
        raise WorkerGoneError from None
    return ray.put((PickledValue(pickled),))
