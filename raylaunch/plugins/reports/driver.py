"""Passes a run's reports from the driver loop to `on_report`, which runs in the caller's thread."""

from __future__ import annotations

import contextlib
import json
import logging
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from raylaunch.core.driver.hooks import Driver, DriverHooks, PluginArguments, SessionHooks
from raylaunch.core.driver.run_handle import RunHandle, raise_if_cancelled
from raylaunch.core.protocol.commands import Finish
from raylaunch.plugins.reports.driver_curves import CurveRecorder
from raylaunch.plugins.reports.messages import MAX_WAITING, MAX_WAITING_BYTES, Backlog, ReportBatch
from raylaunch.result import Report

logger = logging.getLogger("raylaunch")

#: Poll interval of the caller's thread, in seconds. Python delivers asynchronous exceptions only between two waits.
POLL_INTERVAL = 0.05


class ReportQueue:
    """The reports of one run that wait for its callback. Without a callback, none are kept."""

    def __init__(self, run_id: str, callback: Callable[[Report], object] | None) -> None:
        self._run_id = run_id
        self._prefix = _prefix_of(run_id)
        self._callback = callback
        self._backlog = Backlog()
        self._lock = threading.Lock()
        self._warned = False

    def put(self, batch: ReportBatch) -> None:
        """Add the run's reports. Called by the driver loop; never waits."""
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


def last_report(run_id: str, batch: ReportBatch) -> Report | None:
    """Return the last report of a run in a batch, for the run's status."""
    prefix = _prefix_of(run_id)
    for line in reversed(batch.lines):
        if line.startswith(prefix):
            return _decode(line, constant=str)  # Strict JSON has no NaN.
    return None


def _prefix_of(run_id: str) -> bytes:
    """Return the bytes with which each report of a run begins."""
    return f"[{json.dumps(run_id)},".encode()


def _decode(line: bytes, constant: Callable[[str], Any] = float) -> Report | None:
    """Return a line's report, or None if its write was cut short. `constant` converts NaN and the infinities."""
    with contextlib.suppress(ValueError):
        _, rank, generation, step, metrics = json.loads(line, parse_constant=constant)
        return Report(metrics, rank, generation, step)
    return None


class SessionReports:
    """Passes the agents' reports to the curves, and to the queue of the current run."""

    def __init__(self, curves: CurveRecorder) -> None:
        self._curves = curves
        self._queues: weakref.WeakKeyDictionary[RunHandle, ReportQueue] = weakref.WeakKeyDictionary()
        self._current: ReportQueue | None = None

    def add_run(self, run: RunHandle, arguments: PluginArguments) -> None:
        """Create the queue of a run."""
        self._queues[run] = ReportQueue(run.spec.run_id, arguments.on_report)

    def deliver(self, run: RunHandle) -> None:
        """Call the run's `on_report` in this thread until the run has ended."""
        self._queues[run].deliver_until(run.future)

    def begin_run(self, run: RunHandle) -> None:
        """Queue reports for this run from now on."""
        self._current = self._queues[run]

    def end_run(self, _: Finish) -> None:
        """Queue no further reports for the current run."""
        self._current = None

    def put(self, batch: ReportBatch) -> None:
        """Add an agent's reports."""
        self._curves.put(batch)
        if self._current is not None:
            self._current.put(batch)


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(open_session=_open_session)


def _open_session(driver: Driver) -> SessionHooks:
    curves = CurveRecorder(driver.journal.path, driver.journal.header)
    reports = SessionReports(curves)
    return SessionHooks(
        run_requested=reports.add_run,
        while_waiting=reports.deliver,
        run_began=reports.begin_run,
        messages={ReportBatch: reports.put},
        run_ended=reports.end_run,
        before_result=curves.flush,  # A notebook shows the report with the result.
        close=curves.close,
    )
