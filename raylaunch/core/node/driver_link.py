"""The agent's end of its channels to the driver: commands and events, and the ranks' output for the console.

`DriverLink` applies command batches in order, and buffers events. The driver long-polls `next_report`, and detects the
agent's death by the failure of that call. `OutputReader` serves a second long poll, so that output can't delay events.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from raylaunch.core.node.rank_output import Followers, Output, Reader, Source
from raylaunch.core.protocol.config import RunConfig
from raylaunch.core.protocol.messages import AgentEvent, AgentReport, CommandBatch


class DriverLink:
    """Runs on the agent's event loop. `execute(batch, run)` is called once for each batch, in order."""

    def __init__(self, execute: Callable[[CommandBatch, RunConfig | None], None]) -> None:
        self._execute = execute
        #: Batches received out of order. Ray 2.60 doesn't order the calls to an async actor.
        self._pending: dict[int, tuple[CommandBatch, RunConfig | None]] = {}
        self.last_applied = 0
        #: Unacknowledged events. The first one has the number `_acknowledged + 1`.
        self._events: list[AgentEvent] = []
        self._acknowledged = 0
        self._emitted = asyncio.Event()

    def apply(self, batch: CommandBatch, run: RunConfig | None) -> None:
        """Execute a batch once all earlier ones have been. `run`: the current run, if it has changed."""
        if batch.number > self.last_applied:
            self._pending[batch.number] = batch, run
        while self.last_applied + 1 in self._pending:
            self.last_applied += 1
            self._execute(*self._pending.pop(self.last_applied))

    @property
    def is_idle(self) -> bool:
        """Whether the driver has acknowledged all events."""
        return not self._events

    def emit(self, event: AgentEvent) -> None:
        """Queue an event for the driver."""
        self._events.append(event)
        self._emitted.set()

    async def next_report(self, received: int) -> AgentReport:
        """Wait for events after number `received`, which acknowledges the earlier ones."""
        if received > self._acknowledged:
            del self._events[: received - self._acknowledged]
            self._acknowledged = received
        while not self._events:
            self._emitted.clear()
            await self._emitted.wait()
        return AgentReport(self.last_applied, self._acknowledged + 1, tuple(self._events))


# -- the ranks' output ------------------------------------------------------------------------------------------------

#: Poll interval for new output, in seconds. Not all file systems support inotify. torchrun polls too, every 0.1 s.
POLL_INTERVAL = 0.05
#: Timeout for the final read, after all ranks have ended, in seconds.
FINAL_READ_TIMEOUT = 10.0


class OutputReader:
    """Reads the log files in a separate thread, so that a hung file system can't block the agent."""

    def __init__(self) -> None:
        self._followers = Followers()
        self._thread = ThreadPoolExecutor(1, "raylaunch-output")
        self._is_over = False
        self._reading = asyncio.Lock()
        #: The number of the last batch, and the batch.
        self._batch: tuple[int, Output | None] = (0, None)

    def follow(self, source: Source, path: str) -> None:
        """Start to follow a file."""
        self._thread.submit(self._followers.follow, source, path)

    def add(self, source: Source, reader: Reader) -> None:
        """Start to read a source that isn't a file."""
        self._thread.submit(self._followers.add, source, reader)

    def end(self) -> None:
        """Record that all ranks have ended. `next` then returns the rest."""
        self._is_over = True

    async def next(self, shown: int) -> Output | None:
        """Wait for the batch of output after the first `shown` ones. None: there will be no more.

        After a broken connection, the driver asks for the same batch again. The earlier call may still wait here.
        """
        async with self._reading:
            if self._batch[0] == shown:
                self._batch = shown + 1, await self._read()
            return self._batch[1]

    async def _read(self) -> Output | None:
        while True:
            ended = self._is_over  # before the files are read for the last time
            read = functools.partial(self._followers.read, ended=ended)
            reading = asyncio.get_running_loop().run_in_executor(self._thread, read)
            while not (await asyncio.wait({reading}, timeout=FINAL_READ_TIMEOUT))[0]:
                if self._is_over:
                    return None
            output = reading.result()
            if output or ended:
                return output or None
            await asyncio.sleep(POLL_INTERVAL)
