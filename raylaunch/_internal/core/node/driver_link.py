"""The agent's side of its two channels to the driver.

The driver isn't an actor, so the agent can't call it. Instead, the driver uses long polling: it keeps a call to the
agent open until the agent has something to return. If that call fails, the driver also learns that the agent may be
dead. A Ray call can fail even though it was executed, so all messages are numbered and can safely be repeated.

`DriverLink` carries commands and events. `OutputReader` carries the ranks' output in a separate long poll, so that a
flood of output can't delay events.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.node.rank_output import CHUNK, Followers, Output, Reader, Source
from raylaunch._internal.core.protocol.messages import AgentEvent, AgentReply, CommandBatch
from raylaunch._internal.core.system.background import log_failure


class DriverLink:
    """Receives commands from the driver, and buffers events for it. Runs on the agent's event loop.

    The callback `execute(batch)` is called exactly once for each batch of commands, in the driver's order.
    """

    def __init__(self, execute: Callable[[CommandBatch], None]) -> None:
        self._execute = execute
        #: Batches received out of order. Ray 2.60 doesn't order the calls to an async actor.
        self._early_batches: dict[int, CommandBatch] = {}
        self.last_applied = 0
        #: Unacknowledged events. The first one has the number `_acknowledged + 1`.
        self._events: list[AgentEvent] = []
        self._acknowledged = 0
        self._event_added = asyncio.Event()

    def apply(self, batch: CommandBatch) -> None:
        """Execute a batch as soon as all earlier batches have been executed, and ignore a duplicate."""
        if batch.number > self.last_applied:
            self._early_batches[batch.number] = batch
        while self.last_applied + 1 in self._early_batches:
            self.last_applied += 1
            self._execute(self._early_batches.pop(self.last_applied))

    @property
    def is_idle(self) -> bool:
        """Whether the driver has acknowledged all events."""
        return not self._events

    def emit(self, event: AgentEvent) -> None:
        self._events.append(event)
        self._event_added.set()

    async def next_reply(self, received: int) -> AgentReply:
        """Discard the events up to number `received`. Then wait until there are newer events, and return them."""
        if received > self._acknowledged:
            del self._events[: received - self._acknowledged]
            self._acknowledged = received
        while not self._events:
            self._event_added.clear()
            await self._event_added.wait()
        return AgentReply(last_applied=self.last_applied, first=self._acknowledged + 1, events=tuple(self._events))


# -- the ranks' output ------------------------------------------------------------------------------------------------

#: Poll interval for new output, in seconds. Not all file systems support inotify. torchrun polls too, every 0.1 s.
POLL_INTERVAL = 0.05
#: Each batch costs the agent and the driver a Ray call, so a small batch is followed by a pause of this many seconds.
BATCH_INTERVAL = 0.1
#: The reading thread polls this many times before it shows the event loop that the file system doesn't hang.
POLLS_PER_CALL = 20
#: Timeout for the final read, after all ranks have exited, in seconds.
FINAL_READ_TIMEOUT = 10.0


class OutputReader:
    """Reads the log files in a separate thread, so that a hung file system can't block the agent."""

    def __init__(self) -> None:
        self._followers = Followers()
        self._thread = ThreadPoolExecutor(1, "raylaunch-output")
        self._ranks_have_exited = False
        #: Interrupts the thread's polling, because the thread has other work or the ranks have exited.
        self._interrupted = threading.Event()
        self._read_lock = asyncio.Lock()
        self._batches_read = 0
        self._last_batch: Output | None = None
        self._next_batch = Deadline(0)

    def follow(self, source: Source, path: str) -> None:
        """Begin to read a rank's log file as it grows, like `tail -f`."""
        self._thread.submit(self._followers.follow, source, path).add_done_callback(log_failure)
        self._interrupted.set()

    def add(self, source: Source, reader: Reader) -> None:
        """Begin to read output from a source other than a log file, such as a pseudo-terminal."""
        self._thread.submit(self._followers.add, source, reader).add_done_callback(log_failure)
        self._interrupted.set()

    def end(self) -> None:
        """Record that all ranks have exited, so that `next` returns the remaining output and then None."""
        self._ranks_have_exited = True
        self._interrupted.set()

    async def next(self, batches_shown: int) -> Output | None:
        """Wait for the next batch of output and return it, or return None if there will be no more output.

        `batches_shown` is the number of batches that the driver has received. After a broken connection, the driver
        repeats its call, possibly while the original call is still waiting. Both calls return the same batch.
        """
        async with self._read_lock:
            if self._batches_read == batches_shown:
                self._last_batch = await self._read()
                self._batches_read += 1
            return self._last_batch

    async def _read(self) -> Output | None:
        """Poll the files until there is new output. Return None if the ranks have exited and nothing can be read."""
        while True:
            self._interrupted.clear()
            # Check this before reading. Otherwise a rank could write its last lines between the read and the check.
            is_final_read = self._ranks_have_exited
            pending_read = asyncio.get_running_loop().run_in_executor(self._thread, self._poll, is_final_read)
            while not pending_read.done():
                await asyncio.wait({pending_read}, timeout=FINAL_READ_TIMEOUT)
                if not pending_read.done() and self._ranks_have_exited:  # The file system hangs.
                    return None

            output = pending_read.result()
            if output or is_final_read:
                return output or None

    def _poll(self, is_final_read: bool) -> Output:
        """Poll for a while in the reading thread. Waking the event loop for each poll would cost more than the poll."""
        if not is_final_read:
            self._interrupted.wait(self._next_batch.remaining)
        for _ in range(POLLS_PER_CALL):
            output = self._followers.read(ended=is_final_read)
            if output or is_final_read or self._interrupted.wait(POLL_INTERVAL):
                break
        if 0 < sum(len(data) for _, data in output) < CHUNK:
            self._next_batch = Deadline(BATCH_INTERVAL)
        return output
