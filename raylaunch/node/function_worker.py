"""A worker whose rank calls a function: the agent's side. `rank/function_rank.py` runs in the worker's process."""

from __future__ import annotations

import asyncio
import functools
import mmap
import pickle
import signal
from dataclasses import replace
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from raylaunch.coordinator.commands import Assignment, Process, StartWorker
from raylaunch.errors import Ending, EndKind
from raylaunch.node.forkserver_client import WorkerGoneError
from raylaunch.node.forkserver_supervisor import ForkserverError, ForkserverSupervisor, Imports
from raylaunch.node.helper_process import log_path
from raylaunch.node.processes import Watch
from raylaunch.node.rank_requests import RankRequests
from raylaunch.node.worker import NodeWorker
from raylaunch.protocol.config import RunConfig, WorkerConfig
from raylaunch.protocol.worker_calls import unhealthy
from raylaunch.rank.function_rank import cannot_send
from raylaunch.rank.worker_actor import MARK, WorkerActor

#: How many actors are created for a worker. A worker that gets no CPU time may miss the process that Ray starts.
ACTOR_ATTEMPTS = 3


class FunctionWorker(NodeWorker):
    """One worker. Its process becomes the rank."""

    def __init__(
        self,
        command: StartWorker,
        group: PlacementGroup,
        config: WorkerConfig,
        forkserver: ForkserverSupervisor,
        requests: RankRequests,
    ) -> None:
        super().__init__(command.worker, config)
        self._bundle = PlacementGroupSchedulingStrategy(group, command.bundle)
        self._is_spare = False
        self._forkserver = forkserver
        self._requests = requests
        self._ended: asyncio.Future[tuple[Ending, bytes | None]] | None = None

    async def start(self) -> Process | Ending:
        """See `NodeWorker`. If the fork dies at once, a preloaded module may not support forks."""
        preloaded = Imports.RAY if "ray" in self._config.preload else Imports.PRELOAD
        for fresh_interpreter, preloads in (
            (self._config.command.fresh_interpreter, True),
            (True, True),
            (True, False),
        ):
            if not preloads:
                await asyncio.to_thread(self._forkserver.stop_preloading)
            try:
                await self._fork(Imports.NONE if fresh_interpreter else preloaded)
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

    async def prepare(self) -> int | Ending:
        """See `NodeWorker`."""
        self._is_spare = True
        return await super().prepare()

    def preload_ray(self) -> None:
        """Let the process import Ray before it becomes a rank. Does nothing if it is a rank already."""
        self._config = replace(self._config, preload=(*self._config.preload, "ray"))
        if self._is_spare:
            self._client.call("import_ray")

    async def create_actor(self, mark: str) -> Any:
        """Create the actor for which the process waits, and return it. Raises Ray's errors, and ConnectionError."""
        for _ in range(ACTOR_ATTEMPTS):
            options = {"scheduling_strategy": self._bundle, "runtime_env": {"env_vars": {MARK: mark}}}
            actor = _actor_class().options(**options).remote()
            if await actor.pid.remote() == self._process.pid:
                return actor
            if not self.lives():
                break
        raise ConnectionError("it can't find or stop Ray's process in time, so it connects as a job of its own")

    def lives(self) -> bool:
        """Whether the process runs, and isn't ending."""
        with Watch(self._process) as watch:
            return not watch.exiting()

    async def join(self, assignment: Assignment, run: RunConfig) -> Ending | None:
        """See `NodeWorker`. Also calls `run`, so that train_fn starts right after joining."""
        self._is_spare = False
        try:
            function = await self._requests.function_file(run)
        except OSError as error:
            return unhealthy(self._config.host, f"train_fn and its arguments can't be written to a file: {error}")
        joined = self._client.call("join", self._rank(assignment, run, function))
        log_path(self._directory, self._log).unlink(missing_ok=True)  # the rank has logs of its own
        self._ended = self._client.call("run")
        failed: Ending | None = await joined
        return failed

    async def run(self) -> Ending:
        """See `NodeWorker`."""
        assert self._ended is not None, "it has joined"
        ending, self.exception = await self._ended
        return ending

    def rank_pid(self) -> int:
        """See `NodeWorker`."""
        return self._process.pid

    async def result(self) -> Any:
        """See `NodeWorker`. Exit handlers have `timeouts.stop` seconds: they may wait for processes that don't end."""
        path: str | Ending = await self._client.call("collect")
        if isinstance(path, Ending):
            return path
        try:
            reference = await asyncio.get_running_loop().run_in_executor(None, _store, path)
        except WorkerGoneError:
            raise
        except Exception as error:  # Ray's object store is full
            return cannot_send(error)
        finished = self._client.call("finish")
        await asyncio.wait({finished}, timeout=self._config.spec.timeouts.stop)
        if finished.done():
            finished.result()  # raises if a handler has ended the process
        return reference

    def stop(self, seconds: float) -> None:  # noqa: ARG002 - the coordinator kills it
        """See `NodeWorker`."""
        with Watch(self._process) as watch:
            watch.kill(signal.SIGTERM)


class Value:
    """A pickled value that is unpickled only where it is received."""

    def __init__(self, pickled: mmap.mmap) -> None:
        self._pickled = pickled

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (pickle.PickleBuffer(self._pickled),)


@functools.cache
def _actor_class() -> Any:
    """Return the class of the actors. They need no resources: a rank and its spare share their bundle's."""
    return ray.remote(num_cpus=0, max_restarts=0)(WorkerActor)


def _store(path: str) -> Any:
    """Copy a pickled value to Ray's object store. Returns a reference to a tuple with it."""
    try:
        with open(path, "rb") as file:
            pickled = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    except FileNotFoundError:
        raise WorkerGoneError from None
    return ray.put((Value(pickled),))
