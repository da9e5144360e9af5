"""A worker whose rank calls a function: the agent's side. `rank/function_rank.py` runs in the worker's process."""

from __future__ import annotations

import asyncio
import functools
import mmap
import os
import pickle
import signal
import socket
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from raylaunch.command import Entry
from raylaunch.coordinator.commands import Assignment, Process, StartWorker
from raylaunch.errors import UNFIT, Ending, EndKind
from raylaunch.node.forkserver_client import ForkserverClient
from raylaunch.node.forkserver_supervisor import ForkserverError, ForkserverSupervisor
from raylaunch.node.helper_process import log_path, printed, worker_log
from raylaunch.node.numa import binding
from raylaunch.node.processes import Watch
from raylaunch.node.rank_requests import RankRequests
from raylaunch.node.ray_errors import ending_from
from raylaunch.node.worker import Hello, WorkerGoneError
from raylaunch.rank.env import import_env
from raylaunch.rank.fork import ForkOrder
from raylaunch.rank.function_rank import RankSettings, WorkerSettings, cannot_send
from raylaunch.rank.paths import log_root
from raylaunch.rank.versions import versions
from raylaunch.rank.worker_actor import WorkerActor, handover_env, report_outcome
from raylaunch.rank.worker_config import RunConfig, WorkerConfig


class FunctionWorker:
    """One worker. Its process answers calls in their order. It ends when the connection is closed between two calls."""

    def __init__(
        self,
        command: StartWorker,
        group: PlacementGroup,
        config: WorkerConfig,
        directory: str,
        *,
        forkserver: ForkserverSupervisor,
        requests: RankRequests,
    ) -> None:
        self._worker = command.worker
        self._bundle = PlacementGroupSchedulingStrategy(group, command.bundle)
        self._preload = config.preload
        self._is_spare = False
        self._forkserver = forkserver
        self._config = config
        self._directory = directory
        self._requests = requests
        #: The name of the log for what the process prints before it becomes a rank.
        self._log = worker_log(command.worker)
        self._process = Process(0, 0)
        self._client = ForkserverClient(directory)
        self._ended: asyncio.Future[tuple[Ending, bytes | None]] | None = None

    async def start(self) -> Hello | Ending:
        """See `NodeWorker`. If the fork dies at once, a preloaded module may not support forks."""
        loop = asyncio.get_running_loop()
        for fresh_interpreter, preloads in ((self._config.fresh_interpreter, True), (True, True), (True, False)):
            if not preloads:
                await loop.run_in_executor(None, self._forkserver.stop_preloading)
            try:
                await self._client.connect()
                order = self._order(fresh_interpreter=fresh_interpreter)
                self._process = await self._client.call("worker", order, "ray" in self._preload)
            except ForkserverError as error:
                return Ending(EndKind.KILLED, message=str(error), traceback=self._forkserver.printed())
            except WorkerGoneError:
                if self._client.closed:
                    raise
            else:
                self._forkserver.has_forked = True
                node, host = ray.get_runtime_context().get_node_id(), ray.util.get_node_ip_address()
                return Hello(node, host, self._process, versions())
        output = printed(self._directory, self._log) or self._forkserver.printed()
        return Ending(EndKind.KILLED, message="its process ended while it started", traceback=output)

    def _order(self, *, fresh_interpreter: bool) -> ForkOrder:
        config, command = self._config, self._config.command
        cwd = command.cwd if command is not None and os.path.isdir(command.cwd) else os.getcwd()
        env = {"RAYLAUNCH_AGENT": self._directory, "RAYLAUNCH_LEASE": str(config.lease)}
        log = str(log_path(self._directory, self._log))
        return ForkOrder(
            generation=0,
            entry=Entry.FUNCTION,
            target="",
            args=(),
            cwd=cwd,
            env={**config.process_env(), **env, **import_env(use_gpu=config.use_gpu)},
            stdout=log,
            stderr=log,
            fresh_interpreter=fresh_interpreter,
            mark="",
        )

    async def prepare(self) -> int | Ending:
        """See `NodeWorker`."""
        config = self._config
        self._client.send(
            WorkerSettings(
                worker=self._worker,
                directory=self._directory,
                token=config.token,
                lease=config.lease,
                host=ray.util.get_node_ip_address(),
                log_root=config.log_dir or log_root(),
                code_path=config.code_path,
                preload=self._preload,
                backend=config.backend,
                use_gpu=config.use_gpu,
                virtual_local_rank=config.virtual_local_rank,
                process_group_seconds=config.process_group_seconds,
                role="default" if config.command is None else config.command.role,
                namespace=ray.get_runtime_context().namespace if config.uses_ray else None,
            )
        )
        self._is_spare = True
        port: int | Ending = await self._client.call("prepare")
        return port

    def preload_ray(self) -> None:
        """Let the process import Ray before it becomes a rank. Does nothing if it is a rank already."""
        self._preload += ("ray",)
        if self._is_spare:
            self._client.call("import_ray")

    async def run_actor(self, address: str) -> Ending:
        """Create the actor for which the process waits at this address. Returns how the actor ended."""
        inherited = ray.get_runtime_context().runtime_env.get("env_vars", {})
        runtime_env = {"env_vars": handover_env(address, inherited)}
        try:
            actor = _actor_class().options(scheduling_strategy=self._bundle, runtime_env=runtime_env).remote()
            await actor.hold.remote(address, self._process.pid)
        except Exception as error:
            report_outcome(address, repr(error))
            return ending_from(error)
        report_outcome(address, "Ray's workers ignore PYTHONPATH, or find another sitecustomize.py first")
        return Ending(EndKind.RETURNED)

    async def answer(self) -> None:
        """See `NodeWorker`."""
        await self._client.call("answer")

    async def join(self, assignment: Assignment, run: RunConfig) -> Ending | None:
        """See `NodeWorker`. Also calls `run`, so that train_fn starts right after joining."""
        self._is_spare = False
        cpus, note = binding(self._config.command, assignment, use_gpu=self._config.use_gpu)
        try:
            function = await self._requests.function_file(run)
        except OSError as error:
            message = f"on {socket.gethostname()}: train_fn and its arguments can't be written to a file: {error}"
            return Ending(EndKind.CANNOT_WORK, error_type=UNFIT, message=message, fatal=True)
        rank = RankSettings(
            assignment=assignment,
            run_id=run.run_id,
            max_restarts=run.max_restarts,
            function=function,
            cpus=cpus,
            note=note,
        )
        joined = self._client.call("join", rank)
        log_path(self._directory, self._log).unlink(missing_ok=True)  # the rank has logs of its own
        self._ended = self._client.call("run")
        failed: Ending | None = await joined
        return failed

    async def run(self) -> Ending:
        """See `NodeWorker`."""
        assert self._ended is not None, "it has joined"
        ending, _ = await self._ended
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
        await asyncio.wait({finished}, timeout=self._config.stop_seconds)
        if finished.done():
            finished.result()  # raises if a handler has ended the process
        return reference

    async def exception(self) -> bytes | None:
        """See `NodeWorker`."""
        if self._ended is None:  # it has failed before its function was called
            return None
        _, pickled = await self._ended
        return pickled

    def stop(self, seconds: float) -> None:  # noqa: ARG002 - the coordinator kills it
        """See `NodeWorker`."""
        with Watch(self._process) as watch:
            watch.kill(signal.SIGTERM)

    def close(self) -> None:
        """See `NodeWorker`. The process ends by itself, or the agent kills it."""
        self._client.close()
        log_path(self._directory, self._log).unlink(missing_ok=True)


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
