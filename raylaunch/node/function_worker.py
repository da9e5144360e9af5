"""A worker whose rank calls a function: the agent's side. `rank/function_rank.py` runs in the worker's process."""

from __future__ import annotations

import asyncio
import functools
import json
import mmap
import os
import pickle
import signal
import socket
from collections import deque
from dataclasses import asdict
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from raylaunch.command import Entry
from raylaunch.coordinator.commands import Assignment, Process, StartWorker
from raylaunch.errors import UNFIT, Ending, EndKind
from raylaunch.node.background import Background
from raylaunch.node.forkserver_client import ForkserverError, connect
from raylaunch.node.forkserver_supervisor import ForkserverSupervisor
from raylaunch.node.helper_process import log_path, printed, worker_log
from raylaunch.node.numa import binding
from raylaunch.node.processes import Watch
from raylaunch.node.rank_requests import RankRequests
from raylaunch.node.ray_errors import ending_from
from raylaunch.node.worker import Hello, WorkerGoneError
from raylaunch.rank.env import import_env
from raylaunch.rank.fork import ForkOrder
from raylaunch.rank.function_rank import SIZE_BYTES, RankSettings, WorkerSettings, cannot_send, frame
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
        self._writer: asyncio.StreamWriter | None = None
        self._answers: deque[asyncio.Future[Any]] = deque()
        self._ended: asyncio.Future[tuple[Ending, bytes | None]] | None = None
        self._closed = False
        self._background = Background()

    async def start(self) -> Hello | Ending:
        """See `NodeWorker`. If the fork dies at once, a preloaded module may not support forks."""
        loop = asyncio.get_running_loop()
        for fresh, preloads in ((self._config.fresh_interpreter, True), (True, True), (True, False)):
            if not preloads:
                await loop.run_in_executor(None, self._forkserver.stop_preloading)
            try:
                reader = await self._fork(fresh=fresh)
            except ForkserverError as error:
                return Ending(EndKind.KILLED, message=str(error), traceback=self._forkserver.printed())
            except (OSError, EOFError):
                if self._closed:
                    raise WorkerGoneError from None
            else:
                self._forkserver.has_forked = True
                self._background.start(self._hear(reader))
                node, host = ray.get_runtime_context().get_node_id(), ray.util.get_node_ip_address()
                return Hello(node, host, self._process, versions())
        output = printed(self._directory, self._log) or self._forkserver.printed()
        return Ending(EndKind.KILLED, message="its process ended while it started", traceback=output)

    async def _fork(self, *, fresh: bool) -> asyncio.StreamReader:
        """Request a process from the forkserver, which passes on the connection.

        Raises `ForkserverError` if it can't start one; OSError or EOFError if the process ends at once.
        """
        connection = await asyncio.get_running_loop().run_in_executor(None, connect, self._directory)
        reader, self._writer = await asyncio.open_unix_connection(sock=connection)
        if self._closed:  # `close` was called meanwhile
            self._writer.close()
            raise WorkerGoneError
        request = {"do": "worker", "order": asdict(self._order(fresh=fresh)), "ray": "ray" in self._preload}
        self._writer.write(json.dumps(request).encode() + b"\n")
        answer: Process | str = await _receive(reader)
        if isinstance(answer, str):
            raise ForkserverError(answer)
        self._process = answer
        return reader

    def _order(self, *, fresh: bool) -> ForkOrder:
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
            fresh_interpreter=fresh,
            mark="",
        )

    async def prepare(self) -> int | Ending:
        """See `NodeWorker`."""
        config = self._config
        self._send(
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
        port: int | Ending = await self._call("prepare")
        return port

    def preload_ray(self) -> None:
        """Let the process import Ray before it becomes a rank. Does nothing if it is a rank already."""
        self._preload += ("ray",)
        if self._is_spare and not self._closed:
            self._call("import_ray")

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
        await self._call("answer")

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
        joined = self._call("join", rank)
        log_path(self._directory, self._log).unlink(missing_ok=True)  # the rank has logs of its own
        self._ended = self._call("run")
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
        path: str | Ending = await self._call("collect")
        if isinstance(path, Ending):
            return path
        try:
            reference = await asyncio.get_running_loop().run_in_executor(None, _store, path)
        except WorkerGoneError:
            raise
        except Exception as error:  # Ray's object store is full
            return cannot_send(error)
        finished = self._call("finish")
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
        self._hang_up()
        log_path(self._directory, self._log).unlink(missing_ok=True)

    def _hang_up(self) -> None:
        self._closed = True
        if self._writer is not None:
            self._writer.close()

    def _call(self, name: str, *arguments: Any) -> asyncio.Future[Any]:
        """Call a method of the worker's `FunctionRank`. Returns a future of the answer."""
        self._send((name, arguments))
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        # Retrieve the exception: otherwise asyncio logs it if the caller has given up.
        answer.add_done_callback(lambda done: done.cancelled() or done.exception())
        self._answers.append(answer)
        return answer

    def _send(self, message: Any) -> None:
        if self._closed or self._writer is None:
            raise WorkerGoneError
        self._writer.write(frame(message))

    async def _hear(self, reader: asyncio.StreamReader) -> None:
        try:
            while True:
                answer = await _receive(reader)
                waiting = self._answers.popleft()
                if not waiting.cancelled():
                    waiting.set_result(answer)
        except (OSError, EOFError):
            pass  # the process has ended
        finally:
            self._hang_up()
            for waiting in self._answers:
                if not waiting.done():
                    waiting.set_exception(WorkerGoneError())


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


async def _receive(reader: asyncio.StreamReader) -> Any:
    size = int.from_bytes(await reader.readexactly(SIZE_BYTES), "big")
    return pickle.loads(await reader.readexactly(size))  # noqa: S301 - by the worker
