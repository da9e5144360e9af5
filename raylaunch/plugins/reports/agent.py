"""Reads the reports of a node's ranks from their file, and sends them to the driver. Runs in the node's agent."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

from raylaunch.core.node.driver_link import DriverLink
from raylaunch.core.node.hooks import AgentHooks, AgentServices
from raylaunch.core.system.linux import punch_hole
from raylaunch.plugins.reports.messages import MAX_WAITING_BYTES, REPORTS_FILE, Backlog, ReportBatch

#: Poll interval for new reports, in seconds. It is longer on many nodes, because each batch costs the driver a call.
POLL_INTERVAL = 0.1
NODES_PER_SECOND = 100
#: The disk space of reports that were read is freed in pieces of at least this many bytes.
FREE_BYTES = 4 << 20


def hooks(agent: AgentServices) -> AgentHooks:
    """Return the hooks that relay the ranks' reports."""
    relay = ReportRelay(agent.config.directory, agent.driver)
    return AgentHooks(rank_joined=lambda rank: relay.follow(rank.assignment.num_nodes), flush=relay.flush)


class ReportRelay:
    """Sends reports when the driver has acknowledged all events, so that they can't pile up in the link."""

    def __init__(self, directory: str, driver: DriverLink) -> None:
        self._path = Path(directory, REPORTS_FILE)
        self._driver = driver
        self._backlog = Backlog()
        self._dropped = False
        #: The file has been read, and freed, up to these offsets.
        self._offset = self._freed = 0
        self._interval = POLL_INTERVAL
        self._task: asyncio.Task[None] | None = None

    def follow(self, nodes: int) -> None:
        """Poll for the reports of a generation on this many nodes."""
        self._interval = max(POLL_INTERVAL, nodes / NODES_PER_SECOND)
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._poll_loop())

    def flush(self) -> None:
        """Send all reports now. The end of a rank, which may end the run, must come after all of its reports."""
        self._read()
        self._send()

    async def _poll_loop(self) -> None:
        while True:
            await asyncio.sleep(self._interval)
            self._read()
            if self._driver.is_idle:
                self._send()
            if self._offset >= self._freed + FREE_BYTES:
                self._freed = self._offset
                with contextlib.suppress(OSError):  # on a file system without holes, the file grows as a log does
                    await asyncio.to_thread(punch_hole, self._path, self._freed)

    def _read(self) -> None:
        """Move the file's new complete lines to the backlog."""
        with contextlib.suppress(OSError), self._path.open("rb") as file:  # it exists only after the first report
            size = os.fstat(file.fileno()).st_size
            start = file.seek(max(self._offset, size - MAX_WAITING_BYTES))
            *lines, incomplete = file.read(size - start).split(b"\n")
            self._dropped |= start > self._offset
            self._dropped |= self._backlog.extend([line for line in lines if line])
            self._offset = file.tell() - len(incomplete)

    def _send(self) -> None:
        if self._backlog:
            lines = tuple(self._backlog.pop() for _ in range(len(self._backlog)))
            self._driver.emit(ReportBatch(lines, self._dropped))
            self._dropped = False
