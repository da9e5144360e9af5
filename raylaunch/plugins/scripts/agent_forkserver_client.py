"""The agent's connection to one fork of the node's forkserver, and the base class of the workers that are such forks.

`forkserver.py` describes the protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import socket
import time
from collections import deque
from typing import Any

from raylaunch.core.node.helper_process import log_path, printed
from raylaunch.core.node.worker import NodeWorker, WorkerGoneError
from raylaunch.core.protocol.command import Entry
from raylaunch.core.protocol.commands import Assignment, Process
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.system import shared_folders
from raylaunch.errors import Ending, EndKind
from raylaunch.plugins.scripts.agent_forkserver import MAIN, ExitStatus, ForkserverError, Imports
from raylaunch.plugins.scripts.agent_numa import binding
from raylaunch.plugins.scripts.messages import SIZE_BYTES, ForkRequest, frame

#: Timeout and poll interval for connecting to a forkserver that is restarting, in seconds.
CONNECT_SECONDS = 60.0
POLL_INTERVAL = 0.02


class ForkserverClient:
    """One connection. Replies arrive in call order. Once it is closed, calls raise `WorkerGoneError`."""

    def __init__(self, directory: str, forkserver: str = MAIN) -> None:
        self._directory = directory
        self.forkserver = forkserver
        self._writer: asyncio.StreamWriter | None = None
        self._replies: deque[asyncio.Future[Any]] = deque()
        #: Completes when the fork has ended, or with None when the connection has.
        self.ended: asyncio.Task[ExitStatus | None]
        #: Whether `close` was called.
        self.closed = False

    async def fork(self, imports: Imports) -> Process:
        """Request a fork. May be repeated if the fork dies. Raises `ForkserverError`, `WorkerGoneError`."""
        if self._writer is not None:
            self._writer.close()
        until = time.monotonic() + CONNECT_SECONDS
        while not self.closed and time.monotonic() < until:
            try:
                reader, self._writer = await _open(self._directory, self.forkserver)
            except (FileNotFoundError, ConnectionRefusedError):  # no forkserver listens yet
                await asyncio.sleep(POLL_INTERVAL)
            else:
                if not self.closed:
                    self._writer.write(imports.value)
                    self.ended = asyncio.get_running_loop().create_task(self._read_replies(reader, self._writer))
                    process: Process | None = await self.next_answer()
                    if process is not None:
                        return process
                    until = time.monotonic() + CONNECT_SECONDS  # another forkserver follows, which imports less
                self._writer.close()
        raise WorkerGoneError

    def send(self, message: Any) -> None:
        """Send a one-way message. Does nothing if the connection is closed."""
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(frame(message))

    async def deposit(self, descriptor: int) -> None:
        """Keep a file open for as long as the fork runs, even if the agent ends. The fork must read no more messages.

        The descriptor stays unread in the connection, whose other end the forkserver holds.
        """
        assert self._writer is not None, "it has forked"
        while self._writer.transport.get_write_buffer_size():  # noqa: ASYNC110 - `drain` may leave data in the buffer
            await asyncio.sleep(POLL_INTERVAL)
        if not self._writer.is_closing():
            with contextlib.suppress(OSError), self._writer.get_extra_info("socket").dup() as connection:
                socket.send_fds(connection, [b"\0"], [descriptor])

    def call(self, name: str, *arguments: Any) -> asyncio.Future[Any]:
        """Send a call. Returns a future of the reply."""
        self.send((name, arguments))
        return self.next_answer()

    def next_answer(self) -> asyncio.Future[Any]:
        """Return a future of the next reply that no other future waits for."""
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        # Retrieve the exception: otherwise asyncio logs it if the caller has given up.
        answer.add_done_callback(lambda done: done.cancelled() or done.exception())
        if self._writer is None or self.closed or self.ended.done():
            answer.set_exception(WorkerGoneError())
        else:
            self._replies.append(answer)
        return answer

    def close(self) -> None:
        """Close the connection, and prevent further forks."""
        self.closed = True
        if self._writer is not None:
            self._writer.transport.abort()

    async def _read_replies(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> ExitStatus | None:
        error: Exception = WorkerGoneError()
        try:
            while True:
                size = int.from_bytes(await reader.readexactly(SIZE_BYTES), "big")
                message = pickle.loads(await reader.readexactly(size))  # noqa: S301 - by the run's processes
                if isinstance(message, ExitStatus):
                    return message
                if isinstance(message, ForkserverError):
                    error = message
                    return None
                self._deliver(message)
        except Exception:  # the connection has ended, or a message can't be read
            writer.close()  # which ends the fork
            return None
        finally:
            while self._replies:
                self._deliver(error)

    def _deliver(self, answer: Any) -> None:
        waiting = self._replies.popleft()
        if waiting.cancelled():
            return
        if isinstance(answer, Exception):
            waiting.set_exception(answer)
        else:
            waiting.set_result(answer)


async def _open(directory: str, forkserver: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    with shared_folders.own_folder(directory) as folder:  # its path is short; a socket's can have at most 107 bytes
        return await asyncio.open_unix_connection(f"{folder}/{forkserver}.sock")


class ForkWorker(NodeWorker):
    """A worker whose process is a fork of the node's forkserver."""

    def __init__(self, worker: int, config: WorkerConfig) -> None:
        super().__init__(worker, config)
        self._client = ForkserverClient(config.directory)

    async def prepare(self) -> int | Ending:
        """See `NodeWorker`."""
        self._client.send((self._worker, self._config))
        port: int | Ending = await self._client.call("prepare")
        return port

    async def answer(self) -> None:
        """See `NodeWorker`."""
        await self._client.call("answer")

    def close(self) -> None:
        """See `NodeWorker`."""
        self._client.close()
        super().close()

    async def _fork(self, imports: Imports) -> Process:
        """Start the worker's process. See `ForkserverClient.fork`."""
        self._process = await self._client.fork(imports)
        self._client.send(await self._in_thread(self._request, imports is Imports.NONE))
        await self._client.next_answer()
        return self._process

    def _cpu_binding(self, assignment: Assignment) -> tuple[tuple[int, ...], str]:
        return binding(self._config.command, assignment, use_gpu=self._config.use_gpu)

    def _request(self, fresh_interpreter: bool) -> ForkRequest:
        config, log = self._config, str(log_path(self._directory, self._log))
        return ForkRequest(Entry.FUNCTION, "", (), config.cwd, config.worker_env(), log, log, fresh_interpreter)

    def _died_at_start(self, forkserver: str = MAIN) -> Ending:
        output = printed(self._directory, self._log) or printed(self._directory, forkserver)
        return Ending(EndKind.KILLED, message="its process or its forkserver ended while it started", traceback=output)
