"""Passes a run's reports from the driver loop to `on_report`, which runs in the caller's thread."""

from __future__ import annotations

import contextlib
import json
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from raylaunch.core.driver.run_handle import raise_if_cancelled
from raylaunch.plugins.reports.messages import MAX_WAITING, MAX_WAITING_BYTES, Backlog, ReportBatch
from raylaunch.result import Report

logger = logging.getLogger("raylaunch")

#: Poll interval of the caller's thread, in seconds. Python delivers asynchronous exceptions only between two waits.
POLL_INTERVAL = 0.05


class ReportQueue:
    """The reports of one run that wait for its callback. Without a callback, none are kept."""

    def __init__(self, run_id: str, callback: Callable[[Report], object] | None) -> None:
        self._run_id = run_id
        self._prefix = f"[{json.dumps(run_id)},".encode()
        self._callback = callback
        self._backlog = Backlog()
        self._lock = threading.Lock()
        self._warned = False

    def put(self, batch: ReportBatch) -> Report | None:
        """Add the run's reports, and return the last one for its status. Called by the driver loop; never waits."""
        lines = [line for line in batch.lines if line.startswith(self._prefix)]  # not of a launcher's previous run
        if self._callback is not None:
            with self._lock:
                dropped = self._backlog.extend(lines) or batch.dropped
            if dropped and not self._warned:
                self._warned = True
                logger.warning(
                    "run %s: more than %s reports (or %d MiB) wait for on_report, so the oldest are dropped. Report"
                    " less often, or make on_report faster",
                    self._run_id,
                    f"{MAX_WAITING:,}",
                    MAX_WAITING_BYTES >> 20,
                )
        return _decode(lines[-1], constant=str) if lines else None  # strict JSON has no NaN

    def deliver_until(self, future: Future[Any]) -> None:
        """Call the callback with each report, until the future is done and none is left. Raises what it raises."""
        if self._callback is None:
            return
        ended = threading.Event()
        future.add_done_callback(lambda _: ended.set())
        try:
            while not ended.is_set() or self._backlog:  # in this order: the last reports come before the end
                raise_if_cancelled()
                if not self._backlog:
                    ended.wait(POLL_INTERVAL)
                    continue
                with self._lock:
                    line = self._backlog.pop()
                if (report := _decode(line)) is not None:
                    self._callback(report)
        finally:
            self._callback = None  # the ranks may go on reporting while the run is stopped


def _decode(line: bytes, constant: Callable[[str], Any] = float) -> Report | None:
    """Return a line's report, or None if its write was cut short. `constant` converts NaN and the infinities."""
    with contextlib.suppress(ValueError):
        _, rank, generation, step, metrics = json.loads(line, parse_constant=constant)
        return Report(metrics, rank, generation, step)
    return None
