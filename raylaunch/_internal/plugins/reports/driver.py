"""Passes a run's reports to the user's `on_report` callback. This module runs in the driver.

Two threads are involved. The driver's event loop receives batches from the agents, and queues them. The user's thread,
which is waiting for the run to finish, takes reports from the queue and calls `on_report`. A slow callback therefore
never delays the handling of a failure.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from raylaunch._internal.core.driver.caller import raise_if_cancelled
from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.plugins.reports.driver_curves import CurveRecorder
from raylaunch._internal.plugins.reports.messages import (
    MAX_WAITING,
    MAX_WAITING_BYTES,
    Backlog,
    ReportBatch,
    decode_report,
)
from raylaunch.result import Report

logger = logging.getLogger("raylaunch")

#: How often the user's thread wakes up, in seconds. The thread polls because an exception that is injected to cancel it
#: (an asynchronous exception) can't interrupt a blocking wait.
POLL_INTERVAL = 0.05


class ReportQueue:
    """Holds the reports of one run until they are passed to its callback. Without a callback, it discards them."""

    def __init__(self, run_id: str, callback: Callable[[Report], object] | None) -> None:
        self._run_id = run_id
        self._callback = callback
        self._backlog = Backlog()
        self._lock = threading.Lock()
        self._has_warned = False

    def put(self, batch: ReportBatch) -> None:
        """Queue the reports of a batch. The driver's loop calls this method, which never blocks."""
        if self._callback is None:
            return
        with self._lock:
            has_overflowed = self._backlog.extend(batch.lines)

        if (has_overflowed or batch.dropped) and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "run %s: more than %s reports (or %d MiB) are waiting for on_report, so the oldest are dropped. Report"
                " less often, or make on_report faster",
                self._run_id,
                f"{MAX_WAITING:,}",
                MAX_WAITING_BYTES >> 20,
            )

    def deliver_until(self, future: Future[Any]) -> None:
        """Pass each report to the callback, until the future is done and the queue is empty.

        An exception from the callback propagates to the caller.
        """
        if self._callback is None:
            return
        run_done = threading.Event()
        future.add_done_callback(lambda _: run_done.set())
        try:
            # The order of the checks matters: once the run is done, its last reports are already in the backlog.
            while not run_done.is_set() or self._backlog:
                raise_if_cancelled()
                if not self._backlog:
                    run_done.wait(POLL_INTERVAL)
                    continue
                with self._lock:
                    line = self._backlog.pop()
                report = decode_report(line)
                if report is not None:
                    self._callback(report)
        finally:
            self._callback = None  # Discard any reports that arrive while the run is stopping.


def last_report_of_rank_0(batch: ReportBatch, *, previous: Report) -> Report:
    """Return rank 0's last report after a batch has arrived. A node of an earlier generation may deliver late."""
    for line in reversed(batch.lines):
        report = decode_report(line) if line.startswith(b"[0,") else None
        if report is not None and report.generation >= previous.generation:
            return report
    return previous


def last_report(batch: ReportBatch) -> Report | None:
    """Return the last report in a batch, for the run's status."""
    if not batch.lines:
        return None
    return decode_report(batch.lines[-1], parse_constant=str)  # The status is strict JSON, so NaN must become a string.


def hooks(driver: Driver) -> RunHooks:
    curves = CurveRecorder(driver.journal.path, driver.journal.header)
    queue = ReportQueue(driver.config.spec.run_id, driver.options.on_report)
    final_report = Report(metrics={}, rank=0, generation=0, step=None)

    def distribute(batch: ReportBatch) -> None:
        nonlocal final_report
        final_report = last_report_of_rank_0(batch, previous=final_report)
        curves.put(batch)
        queue.put(batch)

    return RunHooks(
        while_waiting=queue.deliver_until,
        messages={ReportBatch: distribute},
        before_result=curves.flush,  # The caller may read the curves as soon as it has the result.
        complete_result=lambda result: replace(result, metrics=final_report.metrics),
        close=curves.close,
    )
