"""A worker whose rank runs a command: a script, a module or a program.

It has two processes, forks of the node's forkserver. One holds a store for the process group. The other becomes the
rank when the worker is promoted.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import string
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, TypeVar

import ray

from raylaunch.coordinator.commands import Assignment, Process
from raylaunch.errors import UNFIT, Ending, EndKind
from raylaunch.node.forkserver_client import ForkserverClient
from raylaunch.node.forkserver_supervisor import ForkserverError
from raylaunch.node.helper_process import printed
from raylaunch.node.numa import binding
from raylaunch.node.worker import Hello, WorkerGoneError
from raylaunch.rank import env as rank_env
from raylaunch.rank.failure_report import explain_ending
from raylaunch.rank.fork import ForkOrder
from raylaunch.rank.last_words import last_words_path, token_of
from raylaunch.rank.network_interface import gloo_interface
from raylaunch.rank.paths import log_root, make_rank_folder, no_logs
from raylaunch.rank.versions import versions
from raylaunch.rank.worker_config import RunConfig, WorkerConfig

T = TypeVar("T")


class CommandWorker:
    """One worker. It uses the user's files in a thread of its own, because a shared file system may hang."""

    def __init__(self, worker: int, config: WorkerConfig, directory: str) -> None:
        assert config.command is not None, "the ranks run a command"
        self._thread = ThreadPoolExecutor(1, f"raylaunch-worker-{worker}")
        self._config = config
        self._command = config.command
        self._directory = directory
        self._node = ray.get_runtime_context().get_node_id()
        self._host = ray.util.get_node_ip_address()
        self._client = ForkserverClient(directory)
        #: A second connection, for the store at a port that the user has chosen.
        self._master = ForkserverClient(directory)
        #: The rank's pid; 0: it hasn't started.
        self._pid = 0
        self._process = Process(0, 0)
        self._port = 0
        self._order: ForkOrder | None = None
        self._error_file = ""

    async def start(self) -> Hello | Ending:
        """See `NodeWorker`."""
        missing = await self._do(
            lambda: self._command.missing(self._command.cwd or os.getcwd(), self._config.process_env())
        )
        if missing:  # after the first generation, the run continues without this node
            return self._cannot_work(missing)
        try:
            await self._client.connect()
        except ForkserverError as error:
            return Ending(EndKind.TIMED_OUT, message=str(error))
        try:
            self._process, self._port = await self._client.call("store", self._host, 0)
        except WorkerGoneError:  # the forkserver is restarted
            message = "the connection to the node's forkserver has ended"
            return Ending(EndKind.KILLED, message=message, traceback=printed(self._directory, "forkserver"))
        except ForkserverError as error:
            return Ending(EndKind.CANNOT_WORK, message=str(error), fatal=True)
        # The rank and its forks keep this file open, and are found by it.
        last_words_path(self._directory, self._process).touch(0o600)
        return Hello(self._node, self._host, self._process, versions())

    async def prepare(self) -> int | Ending:
        """See `NodeWorker`. The forkserver has already imported everything, and now forks the rank's process."""
        try:
            await self._client.call("prepare")
        except ForkserverError as error:
            return self._cannot_work(str(error))
        return self._port

    async def answer(self) -> None:
        """See `NodeWorker`. The process only holds the store, so it always answers."""

    async def join(self, assignment: Assignment, run: RunConfig) -> Ending | None:
        """See `NodeWorker`. The rank joins the process group itself; here its files, port and program are checked."""
        if self._command.master_port:
            assignment = replace(assignment, master_port=self._command.master_port)
        if self._command.master_port and assignment.rank == 0:
            try:
                await self._master.connect()
                await self._master.call("store", assignment.master_addr, assignment.master_port)
            except ForkserverError as error:
                return self._cannot_work(f"{error}; leave --master-port out to use a free port")
            except WorkerGoneError:
                return Ending(EndKind.KILLED, message="the process of the store at --master-port has ended")
        return await self._do(self._prepare_order, assignment, run)

    async def run(self) -> Ending:
        """See `NodeWorker`."""
        assert self._order is not None, "it has joined"
        started, ended = self._client.call("run", self._order), self._client.next_answer()
        try:
            self._pid = await started
        except ForkserverError as error:
            return Ending(EndKind.CANNOT_WORK, message=self._with_host(str(error)))
        ending = replace(await ended, pid=self._pid)
        return await self._do(explain_ending, ending, self._error_file, self._order.stderr)

    def rank_pid(self) -> int:
        """See `NodeWorker`."""
        return self._pid

    async def result(self) -> Any:
        """See `NodeWorker`. A command has no value."""
        return await self._do(ray.put, (None,))

    async def exception(self) -> bytes | None:
        """See `NodeWorker`."""
        return None

    def stop(self, seconds: float) -> None:
        """See `NodeWorker`."""
        self._client.send(("stop", (seconds,)))

    def close(self) -> None:
        """See `NodeWorker`. The forkserver ends the store and the rank when their connection ends."""
        self._client.close()
        self._master.close()
        self._thread.shutdown(wait=False)

    async def _do(self, call: Callable[..., T], *arguments: Any) -> T:
        if self._client.closed:
            raise WorkerGoneError
        return await asyncio.get_running_loop().run_in_executor(self._thread, call, *arguments)

    def _prepare_order(self, assignment: Assignment, run: RunConfig) -> Ending | None:
        """Check what the rank needs, and write its order. Returns why it can't run, or None."""
        config, command = self._config, self._command
        root = config.log_dir or log_root()
        try:
            files = make_rank_folder(root, run.run_id, assignment.generation, assignment.rank)
        except OSError as error:
            return self._cannot_work(no_logs(root, error))
        self._error_file = files.error
        env = self._env(assignment, run)
        cpus, note = binding(command, assignment, use_gpu=config.use_gpu)
        if note:
            with contextlib.suppress(OSError), open(files.stderr, "a", encoding="utf-8") as file:  # the disk is full
                file.write(f"{note}\n")
        self._order = ForkOrder(
            generation=assignment.generation,
            entry=command.entry,
            target=command.target,
            args=tuple(string.Template(arg).safe_substitute(local_rank=env["LOCAL_RANK"]) for arg in command.args),
            cwd=command.cwd if os.path.isdir(command.cwd) else os.getcwd(),
            env=env,
            stdout=files.stdout,
            stderr=files.stderr,
            fresh_interpreter=config.fresh_interpreter,
            mark=str(last_words_path(self._directory, self._process)),
            cpus=cpus,
            title=rank_env.rank_title(os.path.basename(command.target), env),
        )
        return None

    def _env(self, assignment: Assignment, run: RunConfig) -> dict[str, str]:
        config = self._config
        env = config.process_env()
        env["RAYLAUNCH_TOKEN"] = token_of(config.token, self._process)
        env["RAYLAUNCH_AGENT"] = self._directory
        env["RAYLAUNCH_LEASE"] = str(config.lease)
        env.update(
            rank_env.rank_env(
                assignment,
                run_id=run.run_id,
                max_restarts=run.max_restarts,
                error_file=self._error_file,
                virtual_local_rank=config.virtual_local_rank,
                use_gpu=config.use_gpu,
                role=self._command.role,
                agent_store=True,
            )
        )
        env.update(rank_env.tracker_env(env, run.run_id, assignment.rank))
        env.setdefault("GLOO_SOCKET_IFNAME", gloo_interface(self._host, nodes=assignment.num_nodes))
        return env

    def _cannot_work(self, reason: str) -> Ending:
        return Ending(EndKind.CANNOT_WORK, error_type=UNFIT, message=self._with_host(reason), fatal=True)

    def _with_host(self, reason: str) -> str:
        return f"on {socket.gethostname()} ({self._host}): {reason}"
