"""Keeps the summary of a run's metrics in a file beside the journal, for `raylaunch report`."""

from __future__ import annotations

import json
import logging
import os
import threading
import time

from raylaunch.core.coordinator.journal import CLOSE_TIMEOUT, Header
from raylaunch.core.system import shared_folders
from raylaunch.plugins.reports.curves import Summary, encode_summary, summary_path
from raylaunch.plugins.reports.messages import Backlog, ReportBatch
from raylaunch.result import Report

logger = logging.getLogger("raylaunch")

#: How often new reports are added to the summary, and how often the file is rewritten, in seconds.
POLL_INTERVAL = 0.2
SAVE_INTERVAL = 10.0
#: The largest share of the time that the thread works. It holds the GIL meanwhile, which the driver's loop needs too.
MAX_BUSY_SHARE = 0.25
#: How long the result of a run waits for the file, in seconds.
FLUSH_TIMEOUT = 1.0


class CurveRecorder:
    """Summarizes reports in a separate thread, so that neither many reports nor a slow file system delay decisions.

    A run without reports has neither the thread nor the file. If the file can't be written, one warning is logged.
    """

    def __init__(self, journal: str, header: Header) -> None:
        self._path = summary_path(journal)
        self._journal_time = header.time
        self._summary = Summary()
        self._has_warned = False
        self._thread = threading.Thread(target=self._work, name="raylaunch-curves", daemon=True)
        self._wakeup = threading.Event()
        #: Guards the attributes below.
        self._lock = threading.Lock()
        self._backlog = Backlog()
        self._has_dropped = False
        self._is_closing = False
        #: The thread sets these events when the file has all reports that were put before them.
        self._flushes: list[threading.Event] = []

    def put(self, batch: ReportBatch) -> None:
        """Queue reports. The driver's loop calls this method, which never waits for the file."""
        with self._lock:
            overflowed = self._backlog.extend(batch.lines)
            self._has_dropped |= overflowed or batch.dropped
        if self._thread.ident is None:
            self._thread.start()

    def flush(self, timeout: float = FLUSH_TIMEOUT) -> None:
        """Wait until the file has all queued reports, but at most `timeout` seconds."""
        if not self._thread.is_alive():
            return
        flushed = threading.Event()
        with self._lock:
            self._flushes.append(flushed)
        self._wakeup.set()
        flushed.wait(timeout)

    def close(self) -> None:
        """Write the remaining reports, and end the thread. This method waits at most `CLOSE_TIMEOUT`."""
        with self._lock:
            self._is_closing = True
        self._wakeup.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_TIMEOUT)

    def _work(self) -> None:
        next_save = 0.0
        has_changed = False
        is_closing = False
        pause = 0.0
        while not is_closing:
            self._wakeup.wait(pause)
            self._wakeup.clear()
            with self._lock:
                backlog = self._backlog
                has_dropped = self._has_dropped
                flushes = self._flushes
                is_closing = self._is_closing
                self._backlog = Backlog()
                self._has_dropped = False
                self._flushes = []

            began = time.thread_time()
            has_changed |= bool(backlog)
            while backlog:
                self._add(backlog.pop(), has_dropped=has_dropped)
            busy_seconds = time.thread_time() - began
            pause = max(POLL_INTERVAL, busy_seconds / MAX_BUSY_SHARE - busy_seconds)

            is_due = is_closing or bool(flushes) or time.monotonic() >= next_save
            if has_changed and is_due:
                self._save()
                has_changed = False
                next_save = time.monotonic() + SAVE_INTERVAL
            for flushed in flushes:
                flushed.set()

    def _add(self, line: bytes, *, has_dropped: bool) -> None:
        try:
            run_id, rank, generation, step, metrics = json.loads(line)
        except (ValueError, RecursionError):
            # A full disk has cut the line short, or the metrics are nested too deeply.
            return
        self._summary.add(run_id, Report(metrics=metrics, rank=rank, generation=generation, step=step))
        self._summary.runs[run_id].lacks_reports |= has_dropped

    def _save(self) -> None:
        """Replace the file atomically, because `raylaunch report` may read it at any time."""
        data = encode_summary(self._summary, self._journal_time)
        folder_path, name = os.path.split(self._path)
        try:
            with open(f"{self._path}.new", "wb", opener=shared_folders.opener) as file:
                file.write(data)
            with shared_folders.own_folder(folder_path) as folder:
                os.replace(folder / f"{name}.new", folder / name)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning("%s can't be written: %s; `raylaunch report` will lack metrics", self._path, error)
