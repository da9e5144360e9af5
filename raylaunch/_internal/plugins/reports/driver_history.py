"""Collects rank 0's reports for `RunResult.history`. This module runs in the driver."""

from __future__ import annotations

import contextlib
import json
import logging
from collections import Counter, deque
from typing import Any, NamedTuple

from raylaunch._internal.plugins.reports.messages import ReportBatch

logger = logging.getLogger("raylaunch")

#: The memory that a history may take, in bytes. This is enough for about 100,000 small reports.
MAX_BYTES = 32 << 20
#: The memory that a row takes besides its line, in bytes.
ROW_BYTES = 250


class _Row(NamedTuple):
    generation: int
    loop: int
    step: int | None
    #: Reports with the same names of metrics have the same kind.
    kind: int
    line: bytes


class History:
    """The reports of rank 0, in their order, without those that a later generation has repeated."""

    def __init__(self) -> None:
        self._rows: deque[_Row] = deque()
        self._bytes = 0
        self._generation = 0
        #: The newest generation that has sent a report with a step.
        self._resumed_generation = 0
        self._has_warned = False

    def put(self, batch: ReportBatch) -> None:
        for line in batch.lines:
            if line.startswith(b"[0,"):
                with contextlib.suppress(ValueError, RecursionError):  # See `decode_report`.
                    _, generation, step, metrics, loop = json.loads(line)
                    self._add(_Row(generation=generation, loop=loop, step=step, kind=hash(tuple(metrics)), line=line))

    def records(self) -> list[dict[str, Any]]:
        return [{"step": row.step, "generation": row.generation, **_metrics(row)} for row in self._rows]

    def last_metrics(self) -> dict[str, Any]:
        return _metrics(self._rows[-1]) if self._rows else {}

    def _add(self, row: _Row) -> None:
        if row.generation < self._generation:  # A node of an earlier generation has delivered late.
            return
        self._generation = row.generation
        if row.step is not None and row.generation > self._resumed_generation:
            self._resumed_generation = row.generation
            self._remove_repeated(loop=row.loop, step=row.step)

        self._rows.append(row)
        self._bytes += _size(row)
        if self._bytes > MAX_BYTES:
            self._thin_out()

    def _remove_repeated(self, *, loop: int, step: int) -> None:
        """Remove the rows of the last loop from `step` on, unless the new generation is in a later loop."""
        stepless_rows: deque[_Row] = deque()
        last_loop = None
        while self._rows:
            row = self._rows[-1]
            if row.step is None:
                stepless_rows.appendleft(self._rows.pop())
            elif row.step >= step and row.loop >= loop and last_loop in (None, row.loop):
                last_loop = row.loop
                self._bytes -= _size(self._rows.pop())
            else:
                break
        self._rows += stepless_rows

    def _thin_out(self) -> None:
        """Remove every second row of the most frequent kinds, so that rare reports, such as validations, remain."""
        counts = Counter(row.kind for row in self._rows)
        highest_rare_count = max(counts.values()) // 2
        seen: Counter[int] = Counter()
        kept_rows: deque[_Row] = deque()
        self._bytes = 0
        for row in reversed(self._rows):
            seen[row.kind] += 1
            is_wanted = counts[row.kind] <= highest_rare_count or seen[row.kind] % 2 == 1
            if is_wanted and self._bytes < 0.9 * MAX_BYTES:  # The names of the metrics may keep changing.
                kept_rows.appendleft(row)
                self._bytes += _size(row)
        self._rows = kept_rows

        if not self._has_warned:
            self._has_warned = True
            logger.info("result.history is full, so it keeps only a sample of the most frequent reports")


def _size(row: _Row) -> int:
    return ROW_BYTES + len(row.line)


def _metrics(row: _Row) -> dict[str, Any]:
    _, _, _, metrics, _ = json.loads(row.line)
    return dict(metrics)
