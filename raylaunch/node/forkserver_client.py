"""A worker's connection to the node's forkserver, on the agent's event loop. `forkserver.py` lists the calls."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import time
from collections import deque
from typing import Any

from raylaunch.node.background import Background
from raylaunch.node.forkserver_supervisor import SOCKET, ForkserverError
from raylaunch.node.worker import WorkerGoneError
from raylaunch.rank.function_rank import SIZE_BYTES, frame

#: How long to wait for the socket of a forkserver that is restarting, and how often to look for it, in seconds.
CONNECT_SECONDS = 60.0
LOOK_SECONDS = 0.02


class ForkserverClient:
    """One connection. Answers arrive in the order of the calls. After its end, calls raise `WorkerGoneError`."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._writer: asyncio.StreamWriter | None = None
        self._answers: deque[asyncio.Future[Any]] = deque()
        self._background = Background()
        #: Whether `close` was called.
        self.closed = False

    async def connect(self) -> None:
        """Connect, or connect again after the other side has ended. Raises `ForkserverError`, `WorkerGoneError`."""
        until = time.monotonic() + CONNECT_SECONDS
        while not self.closed:
            try:
                reader, self._writer = await _open(self._directory)
            except (FileNotFoundError, ConnectionRefusedError):  # no forkserver listens yet
                if time.monotonic() > until:
                    raise ForkserverError(f"the node's forkserver didn't start in {CONNECT_SECONDS:g} s") from None
                await asyncio.sleep(LOOK_SECONDS)
            else:
                if not self.closed:
                    return self._background.start(self._hear(reader, self._writer))
                self._writer.close()
        raise WorkerGoneError

    def send(self, message: Any) -> None:
        """Send a message that has no answer, unless the connection has ended."""
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(frame(message))

    def call(self, name: str, *arguments: Any) -> asyncio.Future[Any]:
        """Send a call. Returns a future of the answer, which raises `ForkserverError` if the call has failed."""
        self.send((name, arguments))
        return self.next_answer()

    def next_answer(self) -> asyncio.Future[Any]:
        """Return a future of one more answer."""
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        # Retrieve the exception: otherwise asyncio logs it if the caller has given up.
        answer.add_done_callback(lambda done: done.cancelled() or done.exception())
        if self._writer is None or self._writer.is_closing():
            answer.set_exception(WorkerGoneError())
        else:
            self._answers.append(answer)
        return answer

    def close(self) -> None:
        """End the connection for good."""
        self.closed = True
        if self._writer is not None:
            self._writer.transport.abort()

    async def _hear(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with contextlib.suppress(OSError, EOFError):  # the connection has ended
                while True:
                    size = int.from_bytes(await reader.readexactly(SIZE_BYTES), "big")
                    self._deliver(pickle.loads(await reader.readexactly(size)))  # noqa: S301 - by the run's processes
        finally:
            writer.close()
            while self._answers:
                self._deliver(WorkerGoneError())

    def _deliver(self, answer: Any) -> None:
        waiting = self._answers.popleft()
        if waiting.cancelled():
            return
        if isinstance(answer, Exception):
            waiting.set_exception(answer)
        else:
            waiting.set_result(answer)


async def _open(directory: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    folder = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return await asyncio.open_unix_connection(f"/proc/self/fd/{folder}/{SOCKET}")  # the limit is 107 bytes
    finally:
        os.close(folder)
