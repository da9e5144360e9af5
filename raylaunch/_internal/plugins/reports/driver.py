"""Passes a run's reports to the user's `on_report` callback. This module runs in the driver.

Two threads are involved. The driver's event loop receives batches from the agents, and queues them. The user's thread,
which is waiting for the run to finish, takes reports from the queue and calls `on_report`. A slow callback therefore
never delays the handling of a failure.
"""

from __future__ import annotations

import itertools
import json
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from raylaunch._internal.core.driver.caller import raise_if_cancelled
from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.plugins.reports.driver_curves import CurveRecorder
from raylaunch._internal.plugins.reports.driver_history import History
from raylaunch._internal.plugins.reports.messages import (
    MAX_WAITING,
    MAX_WAITING_BYTES,
    Backlog,
    ReportBatch,
    decode_report,
)
from raylaunch._internal.text import shorten_for_json
from raylaunch._result import Report, RunResult

logger = logging.getLogger("raylaunch")

#: How often the user's thread wakes up, in seconds. The thread polls because an exception that is injected to cancel it
#: (an asynchronous exception) can't interrupt a blocking wait.
POLL_INTERVAL = 0.05
#: The status reads only this many reports of each batch, because that work delays the driver's loop.
MAX_STATUS_REPORTS = 200
#: The status has only this many metrics, those that were reported last. A program may put the step into their names.
MAX_STATUS_METRICS = 500
#: The status shortens a metric's name or value that takes more than this many bytes as JSON.
MAX_NAME_BYTES = 500
MAX_VALUE_BYTES = 1000
#: It also shortens a value with more lists and dicts than this, because readers such as `asdict` are recursive.
MAX_VALUE_CONTAINERS = 100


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


class LatestMetrics:
    """The latest value of each metric, in a short form for the run's status, and the rank that has reported last."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.rank: int | None = None

    def put(self, batch: ReportBatch) -> None:
        reported: dict[str, Any] = {}
        for line in batch.lines[-MAX_STATUS_REPORTS:]:
            report = decode_report(line, parse_constant=str)  # The status is strict JSON, so NaN must become a string.
            if report is not None:
                reported = _newest_metrics(report.metrics, reported)
                self.rank = report.rank
        short_forms = {shorten_for_json(name, MAX_NAME_BYTES): _short_form(value) for name, value in reported.items()}
        self.values = _newest_metrics(short_forms, self.values)


def _newest_metrics(new: dict[str, Any], earlier: dict[str, Any]) -> dict[str, Any]:
    """Return the new metrics, followed by as many of the other earlier metrics as the status has room for."""
    remaining = (item for item in earlier.items() if item[0] not in new)
    return dict(itertools.islice(itertools.chain(new.items(), remaining), MAX_STATUS_METRICS))


def _short_form(value: Any) -> Any:
    """Return a small value unchanged, and the beginning of any other value as a string."""
    if isinstance(value, str):
        return shorten_for_json(value, MAX_VALUE_BYTES)
    text = json.dumps(value)
    is_small = len(text) <= MAX_VALUE_BYTES and text.count("[") + text.count("{") <= MAX_VALUE_CONTAINERS
    return value if is_small else shorten_for_json(text, MAX_VALUE_BYTES)


def hooks(driver: Driver) -> RunHooks:
    curves = CurveRecorder(driver.journal.path, driver.journal.header)
    queue = ReportQueue(driver.config.spec.run_id, driver.options.on_report)
    history = History()

    def complete_result(result: RunResult) -> RunResult:
        # No caller receives a script's history, and a launcher may store the result in Ray's control store.
        records = history.records() if driver.config.calls_function else []
        return replace(result, metrics=history.last_metrics(), history=records)

    def distribute(batch: ReportBatch) -> None:
        history.put(batch)
        curves.put(batch)
        queue.put(batch)

    return RunHooks(
        while_waiting=queue.deliver_until,
        messages={ReportBatch: distribute},
        before_result=curves.flush,  # The caller may read the curves as soon as it has the result.
        complete_result=complete_result,
        close=curves.close,
    )
