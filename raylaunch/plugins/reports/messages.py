"""What the processes on the path of `Context.report` share (ADR 33).

    rank_metrics.py  ->  the node's file  ->  agent.py  ->  `ReportBatch`  ->  driver.py

A report is one line of JSON: `[run_id, rank, generation, step, metrics]`. Only the driver parses it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

#: The file to which a node's ranks append their reports, in the folder RAYLAUNCH_AGENT.
REPORTS_FILE = "reports.jsonl"
#: The largest report, in bytes. Chosen: enough for a few numbers about each parameter of a large model.
MAX_REPORT_BYTES = 1 << 20
#: The most that may wait in an agent or in the driver, in reports and in bytes. Chosen.
MAX_WAITING, MAX_WAITING_BYTES = 10_000, 64 << 20


@dataclass(frozen=True)
class ReportBatch:
    """Reports of a node's ranks, oldest first. Too frequent for the journal, so not an event."""

    lines: tuple[bytes, ...]
    #: Whether the agent has dropped older ones.
    dropped: bool


class Backlog:
    """A bounded queue of reports, which drops the oldest. Not thread-safe."""

    def __init__(self) -> None:
        self._lines: deque[bytes] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._lines)

    def extend(self, lines: Sequence[bytes]) -> bool:
        """Add reports. Return whether any were dropped."""
        total, newest = len(self) + len(lines), lines[-MAX_WAITING:]
        self._lines.extend(newest)
        self._bytes += sum(map(len, newest))
        while len(self) > MAX_WAITING or self._bytes > MAX_WAITING_BYTES:
            self.pop()
        return len(self) < total

    def pop(self) -> bytes:
        """Remove and return the oldest report. Raises IndexError."""
        line = self._lines.popleft()
        self._bytes -= len(line)
        return line
