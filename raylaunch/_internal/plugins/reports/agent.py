"""Follows the node's report file, and sends new reports to the driver. This module runs in each node's agent."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

from raylaunch._internal.core.node.driver_link import DriverLink
from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices
from raylaunch._internal.core.protocol.report_file import REPORTS_FILE
from raylaunch._internal.core.system.background import restart_after_errors
from raylaunch._internal.core.system.descriptors import punch_hole
from raylaunch._internal.plugins.reports.messages import MAX_WAITING_BYTES, Backlog, ReportBatch

#: The shortest interval between two polls of the report file, in seconds.
POLL_INTERVAL = 0.1
#: Each batch costs the driver a Ray call. Large runs poll less often, so that all nodes together stay below this rate.
MAX_BATCHES_PER_SECOND = 100
#: Each time the agent has read this many bytes, it frees their disk space by punching a hole in the file.
MIN_HOLE_BYTES = 4 << 20


def hooks(agent: AgentServices) -> AgentHooks:
    forwarder = ReportForwarder(agent.config.directory, agent.driver)
    return AgentHooks(
        rank_joined=lambda rank: forwarder.follow(rank.assignment.num_nodes), worker_ended=lambda _: forwarder.flush()
    )


class ReportForwarder:
    """Forwards reports from the node's report file to the driver.

    The forwarder normally sends a batch only after the driver has acknowledged all earlier messages. If the driver is
    slow, reports therefore wait in the bounded backlog, instead of piling up in the link to the driver.
    """

    def __init__(self, directory: str, driver: DriverLink) -> None:
        self._path = Path(directory, REPORTS_FILE)
        self._driver = driver
        self._backlog = Backlog()
        self._has_dropped = False
        #: The file has been read up to this offset.
        self._read_offset = 0
        #: The file's disk space has been freed up to this offset.
        self._freed_offset = 0
        self._interval = POLL_INTERVAL
        self._task: asyncio.Task[None] | None = None

    def follow(self, nodes: int) -> None:
        """Start polling the report file, at an interval that suits a generation with this number of nodes."""
        self._interval = max(POLL_INTERVAL, nodes / MAX_BATCHES_PER_SECOND)
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._poll_loop())

    def flush(self) -> None:
        """Send all pending reports now.

        The agent calls this method before it announces that a rank has exited. That event may finish the run, and the
        driver would then miss the rank's last reports.
        """
        self._read()
        self._send()

    @restart_after_errors
    async def _poll_loop(self) -> None:
        while True:
            await asyncio.sleep(self._interval)
            self._read()
            if self._driver.is_idle:
                self._send()
            if self._read_offset >= self._freed_offset + MIN_HOLE_BYTES:
                self._freed_offset = self._read_offset
                with contextlib.suppress(OSError):  # Without support for holes, the file just keeps growing.
                    await asyncio.to_thread(punch_hole, self._path, self._freed_offset)

    def _read(self) -> None:
        """Move the file's new complete lines to the backlog."""
        with contextlib.suppress(OSError), self._path.open("rb") as file:  # The first report creates the file.
            size = os.fstat(file.fileno()).st_size
            # Skip old reports that wouldn't fit in the backlog anyway.
            start = file.seek(max(self._read_offset, size - MAX_WAITING_BYTES))
            *lines, partial_line = file.read(size - start).split(b"\n")
            has_skipped = start > self._read_offset
            has_overflowed = self._backlog.extend([line for line in lines if line])
            if has_skipped or has_overflowed:
                self._has_dropped = True
            self._read_offset = file.tell() - len(partial_line)

    def _send(self) -> None:
        if self._backlog:
            lines = tuple(self._backlog.pop() for _ in range(len(self._backlog)))
            self._driver.emit(ReportBatch(lines=lines, dropped=self._has_dropped))
            self._has_dropped = False
