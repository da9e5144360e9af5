"""The node agent's side of the forkserver protocol, which `forkserver.py` describes.

`ForkserverClient` requests one fork and exchanges messages with it. `ForkWorker` builds on the client, and is the base
class of the two kinds of forked workers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import pickle
import socket
from collections import deque
from collections.abc import Callable
from typing import Any

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.node.helper_process import log_path, read_log_tail
from raylaunch._internal.core.node.worker import NodeWorker, WorkerGoneError
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.rank_command import Entry
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.background import mark_exception_retrieved
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.workers.forks.agent_forkserver import (
    WORKER_FORKSERVER,
    ExitStatus,
    ForkserverError,
    PreloadMode,
)
from raylaunch._internal.workers.forks.messages import SIZE_BYTES, ForkRequest, encode_message

#: Timeout and poll interval for connecting to a forkserver that is restarting, in seconds.
CONNECT_SECONDS = 60.0
POLL_INTERVAL = 0.02


class ForkserverClient:
    """The connection to one fork.

    The fork replies to calls in the order in which they were sent. Once the fork has exited or the connection is
    closed, calls raise `WorkerGoneError`.
    """

    def __init__(self, directory: str, forkserver: str = WORKER_FORKSERVER) -> None:
        self._directory = directory
        self.forkserver = forkserver
        self._writer: asyncio.StreamWriter | None = None
        self._pending_replies: deque[asyncio.Future[Any]] = deque()
        #: The task that reads the replies. Its result is the fork's exit status, or None if the connection closes
        #: before that status arrives.
        self.exit_status: asyncio.Task[ExitStatus | None]
        #: Whether `close` was called.
        self.closed = False

    async def fork(self, mode: PreloadMode) -> Process:
        """Request a fork, and return its process. If the fork dies, this method may be called again.

        Raises:
            ForkserverError: the forkserver can't fork, or has failed to preload its modules.
            WorkerGoneError: the client was closed, or the forkserver or the fork is gone.
        """
        if self._writer is not None:
            self._writer.close()

        deadline = Deadline(CONNECT_SECONDS)
        while not self.closed and not deadline.has_passed:
            try:
                reader, self._writer = await _connect(self._directory, self.forkserver)
            except (FileNotFoundError, ConnectionRefusedError):  # no forkserver is listening yet
                await asyncio.sleep(POLL_INTERVAL)
                continue

            if not self.closed:
                self._writer.write(mode.value)
                self.exit_status = asyncio.get_running_loop().create_task(self._read_replies(reader, self._writer))
                process: Process | None = await self.next_reply()
                if process is not None:
                    return process
                # The reply None means that the forkserver is restarting with fewer imports.
                deadline = Deadline(CONNECT_SECONDS)
            self._writer.close()
        raise WorkerGoneError

    def send(self, message: Any) -> None:
        """Send a one-way message. Does nothing if the connection is closed."""
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(encode_message(message))

    async def keep_file_open(self, descriptor: int) -> None:
        """Keep a file open for as long as the fork runs, even if the agent dies.

        This sends the descriptor over the connection, where nobody receives it. Linux keeps a descriptor in transit
        open while the receiving socket exists, and the forkserver holds that socket. Call this method only after
        sending the last message that the fork will read.
        """
        assert self._writer is not None, "fork() has been called"
        while self._writer.transport.get_write_buffer_size():  # noqa: ASYNC110 - `drain` may leave data in the buffer
            await asyncio.sleep(POLL_INTERVAL)
        if not self._writer.is_closing():
            with contextlib.suppress(OSError), self._writer.get_extra_info("socket").dup() as connection:
                socket.send_fds(connection, [b"\0"], [descriptor])

    def call(self, name: str, *arguments: Any) -> asyncio.Future[Any]:
        """Call the method `name` of the fork's `WorkerProcess`, and return a future for the reply."""
        self.send((name, arguments))
        return self.next_reply()

    def next_reply(self) -> asyncio.Future[Any]:
        """Return a future for one more reply. The futures receive the replies in the order of their creation."""
        reply: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        reply.add_done_callback(mark_exception_retrieved)
        if self._writer is None or self.closed or self.exit_status.done():
            reply.set_exception(WorkerGoneError())
        else:
            self._pending_replies.append(reply)
        return reply

    def close(self) -> None:
        """Close the connection, and prevent further forks."""
        self.closed = True
        if self._writer is not None:
            self._writer.transport.abort()

    async def _read_replies(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> ExitStatus | None:
        """Deliver replies until the fork exits, and return its exit status, or None if no status arrives."""
        error: Exception = WorkerGoneError()
        try:
            while True:
                size = int.from_bytes(await reader.readexactly(SIZE_BYTES), "big")
                message = pickle.loads(await reader.readexactly(size))  # noqa: S301 - from our own process
                if isinstance(message, ExitStatus):
                    return message
                if isinstance(message, ForkserverError):
                    error = message
                    return None
                self._deliver(message)
        except Exception as read_error:
            if not isinstance(read_error, OSError | asyncio.IncompleteReadError):  # these mean a closed connection
                logging.getLogger("raylaunch").exception("couldn't read the reply of a worker, which therefore exits")
            writer.close()  # the fork exits when it notices this
            return None
        finally:
            while self._pending_replies:
                self._deliver(error)

    def _deliver(self, reply: Any) -> None:
        """Complete the oldest pending future with a reply or an exception."""
        future = self._pending_replies.popleft()
        if future.cancelled():
            return
        if isinstance(reply, Exception):
            future.set_exception(reply)
        else:
            future.set_result(reply)


async def _connect(directory: str, forkserver: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    # A socket path is limited to 107 bytes, so reach the directory through a short alias.
    with shared_folders.own_folder(directory) as short_path:
        return await asyncio.open_unix_connection(f"{short_path}/{forkserver}.sock")


class ForkWorker(NodeWorker):
    """A worker whose process is a fork of the node's forkserver. `on_forked` is called once the worker has started."""

    def __init__(
        self, worker: int, config: WorkerConfig, *, on_forked: Callable[[], None], forkserver: str = WORKER_FORKSERVER
    ) -> None:
        super().__init__(worker, config)
        self._on_forked = on_forked
        self._client = ForkserverClient(config.directory, forkserver)

    async def prepare(self) -> int | Ending:
        """Send the fork its configuration, tell it to open a store, and return the store's port."""
        self._on_forked()
        self._client.send((self._worker, self._config))
        port: int | Ending = await self._client.call("prepare")
        return port

    def close(self) -> None:
        self._client.close()
        super().close()

    async def _fork(self, mode: PreloadMode) -> Process:
        """Fork the worker's process, and wait until it accepts calls. See `ForkserverClient.fork` for errors."""
        self._process = await self._client.fork(mode)
        fresh_interpreter = mode is PreloadMode.NONE
        request = await self._in_thread(self._build_request, fresh_interpreter)
        self._client.send(request)
        await self._client.next_reply()
        return self._process

    def _build_request(self, fresh_interpreter: bool) -> ForkRequest:
        """Return the request that turns a new fork into a `WorkerProcess`."""
        log_file = str(log_path(self._directory, self._startup_log_name))
        return ForkRequest(
            entry=Entry.FUNCTION,
            target="",
            args=(),
            cwd=self._config.cwd,
            env=self._config.worker_env(),
            stdout=log_file,
            stderr=log_file,
            fresh_interpreter=fresh_interpreter,
        )

    def _startup_failure(self, forkserver: str = WORKER_FORKSERVER) -> Ending:
        """Return the `Ending` of a worker that died during startup, with its output or the forkserver's output."""
        output = read_log_tail(self._directory, self._startup_log_name) or read_log_tail(self._directory, forkserver)
        return Ending(EndKind.KILLED, message="its process or its forkserver died during startup", traceback=output)
