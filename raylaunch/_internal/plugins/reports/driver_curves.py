"""Maintains the summary of a run's metrics (`curves.py`) in a file next to the journal.

This module runs in the driver. `raylaunch report` reads the file to draw its charts.
"""

from __future__ import annotations

import logging
import os
import threading
import time

from raylaunch._deadlines import Deadline
from raylaunch._files import replace_file
from raylaunch._internal.core.coordinator.journal import CLOSE_TIMEOUT
from raylaunch._internal.core.protocol.record import Header
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.background import restart_thread_after_errors
from raylaunch._internal.plugins.reports.curves import Summary, encode_summary, summary_path
from raylaunch._internal.plugins.reports.messages import Backlog, ReportBatch, decode_report

logger = logging.getLogger("raylaunch")

#: How often new reports are added to the summary, in seconds.
POLL_INTERVAL = 0.2
#: How often the file is rewritten, in seconds.
SAVE_INTERVAL = 10.0
#: The thread is busy for at most this fraction of the time, because it competes with the driver's loop for the GIL.
MAX_BUSY_SHARE = 0.25
#: How long the driver waits for the file before it returns a run's result, in seconds.
FLUSH_TIMEOUT = 1.0


class CurveRecorder:
    """Summarizes reports in a separate thread, so that the driver's loop never waits for this work or for the disk.

    The first report starts the thread and creates the file. If the file can't be written, one warning is logged.
    """

    def __init__(self, journal: str, header: Header) -> None:
        self._path = summary_path(journal)
        self._journal_time = header.time
        self._summary = Summary()
        self._has_warned = False
        self._thread = threading.Thread(target=self._record_loop, name="raylaunch-curves", daemon=True)
        self._wakeup = threading.Event()
        #: Guards the attributes below.
        self._lock = threading.Lock()
        self._backlog = Backlog()
        self._is_closing = False
        #: One event for each waiting `flush` call. The thread sets the event after it has saved the queued reports.
        self._flushes: list[threading.Event] = []

    def put(self, batch: ReportBatch) -> None:
        """Queue reports. The driver's loop calls this method, which never waits for the file."""
        with self._lock:
            overflowed = self._backlog.extend(batch.lines)
            if overflowed or batch.dropped:
                self._summary.lacks_reports = True
        if self._thread.ident is None:
            self._thread.start()

    def flush(self, timeout: float = FLUSH_TIMEOUT) -> None:
        """Wait until the file includes all queued reports, but at most `timeout` seconds."""
        if not self._thread.is_alive():
            return
        flush_done = threading.Event()
        with self._lock:
            self._flushes.append(flush_done)
        self._wakeup.set()
        flush_done.wait(timeout)

    def close(self) -> None:
        """Write the remaining reports, and stop the thread. This method waits at most `CLOSE_TIMEOUT`."""
        with self._lock:
            self._is_closing = True
        self._wakeup.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_TIMEOUT)

    @restart_thread_after_errors
    def _record_loop(self) -> None:
        next_save = Deadline(0)
        has_changed = False
        is_closing = False
        pause = 0.0
        while not is_closing:
            self._wakeup.wait(pause)
            self._wakeup.clear()
            with self._lock:
                backlog = self._backlog
                flushes = self._flushes
                is_closing = self._is_closing
                self._backlog = Backlog()
                self._flushes = []

            cpu_time_before = time.thread_time()
            if backlog:
                has_changed = True
            while backlog:
                report = decode_report(backlog.pop())
                if report is not None:
                    self._summary.add(report)
            busy_seconds = time.thread_time() - cpu_time_before
            pause = max(POLL_INTERVAL, busy_seconds / MAX_BUSY_SHARE - busy_seconds)

            is_save_due = is_closing or bool(flushes) or next_save.has_passed
            if has_changed and is_save_due:
                self._save()
                has_changed = False
                next_save = Deadline(SAVE_INTERVAL)
            for flush_done in flushes:
                flush_done.set()

    def _save(self) -> None:
        """Replace the file atomically, because `raylaunch report` may read it at any time."""
        data = encode_summary(self._summary, self._journal_time)
        directory_path, name = os.path.split(self._path)
        try:
            with shared_folders.own_folder(directory_path) as directory:
                replace_file(directory / name, data)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning("%s can't be written: %s; `raylaunch report` will lack metrics", self._path, error)
