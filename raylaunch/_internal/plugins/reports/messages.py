"""The format and the size limits of reports, which the ranks, the agents and the driver share.

A report is one line of JSON: `[rank, generation, step, metrics, loop]`. The agent forwards the lines as bytes, and
only the driver parses them.
"""

from __future__ import annotations

import contextlib
import json
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from raylaunch._result import Report

#: The maximum number and total size of the reports in a `Backlog`. These limits are not based on measurements.
MAX_WAITING = 10_000
MAX_WAITING_BYTES = 64 << 20


@dataclass(frozen=True)
class ReportBatch:
    """The message in which an agent sends reports to the driver, oldest first. It isn't recorded in the journal."""

    lines: tuple[bytes, ...]
    #: Whether the agent has dropped any reports since the previous batch.
    dropped: bool


class Backlog:
    """A bounded queue that drops its oldest reports when it is full. It is not thread-safe."""

    def __init__(self) -> None:
        self._lines: deque[bytes] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._lines)

    def extend(self, lines: Sequence[bytes]) -> bool:
        """Append reports, and return whether the queue overflowed and had to drop reports."""
        count_without_drops = len(self) + len(lines)
        newest_lines = lines[-MAX_WAITING:]
        self._lines.extend(newest_lines)
        self._bytes += sum(map(len, newest_lines))
        while len(self) > MAX_WAITING or self._bytes > MAX_WAITING_BYTES:
            self.pop()
        return len(self) < count_without_drops

    def pop(self) -> bytes:
        """Remove and return the oldest report. Raise IndexError if the queue is empty."""
        line = self._lines.popleft()
        self._bytes -= len(line)
        return line


def decode_report(line: bytes, parse_constant: Callable[[str], Any] = float) -> Report | None:
    """Parse a report, or return None if a full disk has truncated the line, or if the metrics are nested too deeply.

    `parse_constant` is passed to `json.loads`.
    """
    with contextlib.suppress(ValueError, RecursionError):
        rank, generation, step, metrics, _loop = json.loads(line, parse_constant=parse_constant)
        return Report(metrics=metrics, rank=rank, generation=generation, step=step)
    return None
