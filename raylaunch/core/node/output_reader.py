"""Reads the output of a node's ranks for the console. Used by the node's agent."""

from __future__ import annotations

import asyncio
import functools
from concurrent.futures import ThreadPoolExecutor

from raylaunch.core.node.rank_output import Followers, Output, Reader, Source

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
