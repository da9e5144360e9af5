"""Makes raylaunch's own messages visible in programs that don't configure logging.

The driver logs its messages to the logger "raylaunch". The output of the ranks takes another path (see `console.py`).
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import re
import sys
import threading
from typing import Any

from raylaunch._internal.core.system.timer import calling_if_slow
from raylaunch._internal.text import printable

#: The escape sequence that erases the rest of a terminal line. It removes the console's status line before a message.
ERASE = "\x1b[K"

#: How much of the ranks' latest output is remembered for each stream. This is a few screens of text.
RECENT_OUTPUT_BYTES = 32_000
#: A line break at the end of the output. Escape sequences, which may reset the color, can follow.
_FINAL_LINE_BREAK = re.compile(rb"\n(\x1b\[[0-9;?]*[mhl])*\Z")
#: A stage of the driver's start may take this many seconds without a message.
QUIET_SECONDS = 15.0

_SETUP_LOCK = threading.Lock()


class RecentOutput:
    """Remembers the end of the ranks' output, so that raylaunch's messages neither continue nor repeat that output."""

    def __init__(self) -> None:
        self._tails = {"stdout": b"\n", "stderr": b"\n"}

    def add(self, stream: str, data: bytes) -> None:
        self._tails[stream] = (self._tails[stream] + data)[-RECENT_OUTPUT_BYTES:]

    def has_lines(self, text: str) -> bool:
        """Return whether the console has recently shown every line of a text, with or without a prefix."""
        shown = b"".join(self._tails.values()).decode(errors="replace")
        return all(line in shown for line in text.splitlines())

    def on_new_line(self, message: str) -> str:
        """Prepend a line break to a message if a line, such as a progress bar, is unfinished. Print the result."""
        unfinished_streams = [stream for stream, tail in self._tails.items() if not _FINAL_LINE_BREAK.search(tail)]
        for stream in unfinished_streams:
            self.add(stream, b"\n")
        return f"\n{message}" if unfinished_streams else message


#: All runs of a process share this object, because they share stdout and stderr.
recent_output = RecentOutput()


class _NewLineFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return recent_output.on_new_line(super().format(record))


def _make_printable(record: logging.LogRecord) -> bool:
    """Remove terminal control codes from a log record, whose text may come from a rank's exception."""
    with contextlib.suppress(Exception):  # The log handlers will report a message that can't be formatted.
        message = record.getMessage()
        printable_message = printable(message)
        if printable_message != message:
            record.msg = printable_message
            record.args = ()
    return True


def is_terminal(stream: Any) -> bool:
    """Return whether a stream is a terminal that can erase lines. The stream may be closed, or may be any object."""
    try:
        return bool(stream.isatty()) and os.environ.get("TERM") != "dumb"
    except (AttributeError, ValueError):
        return False


class BackgroundHandler(logging.Handler):
    """Passes log records to another handler in a background thread, because writing to a paused terminal blocks."""

    def __init__(self, target: logging.Handler) -> None:
        super().__init__()
        self._target = target
        self._queue: queue.SimpleQueue[logging.LogRecord | threading.Event] = queue.SimpleQueue()
        self._pid = os.getpid()
        # This thread never exits, so its name must not begin with "raylaunch-": `LocalCluster` waits for such threads.
        threading.Thread(target=self._write, name="messages of raylaunch", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        if os.getpid() == self._pid:
            self._queue.put(record)
        else:  # A forked child doesn't inherit the thread.
            self._target.handle(record)

    def flush(self) -> None:
        """Wait up to a second for the queued messages to be written. `logging` also calls this method at exit."""
        if os.getpid() == self._pid:
            written = threading.Event()
            self._queue.put(written)
            written.wait(1.0)

    def _write(self) -> None:
        while True:
            item = self._queue.get()
            if isinstance(item, threading.Event):
                item.set()
            else:
                self._target.handle(item)


def flush_messages() -> None:
    """Wait up to a second for raylaunch's messages to be written."""
    for handler in logging.getLogger("raylaunch").handlers:
        handler.flush()


def show_messages() -> None:
    """Write raylaunch's messages to stderr, unless the program has configured logging. LOGLEVEL sets the level.

    Without a handler, Python would only show warnings, and users wouldn't learn the id of their run.
    """
    logger = logging.getLogger("raylaunch")
    with _SETUP_LOCK:  # Several threads may start runs at the same time.
        logger.addFilter(_make_printable)  # A filter on the logger also covers the program's own handlers.
        if logger.handlers or logging.getLogger().handlers:
            return

        stderr_handler = logging.StreamHandler()
        erase = ERASE if is_terminal(sys.stderr) else ""
        stderr_handler.setFormatter(_NewLineFormatter(f"{erase}raylaunch: %(message)s"))
        handler = BackgroundHandler(stderr_handler)
        # Avoid duplicate messages if the program configures logging later.
        handler.addFilter(lambda _: not logging.getLogger().handlers)
        logger.addHandler(handler)

        if logger.level == logging.NOTSET:  # The program's own level takes precedence.
            level = logging.getLevelName(os.environ.get("LOGLEVEL", "INFO").upper())
            logger.setLevel(level if isinstance(level, int) else logging.INFO)


def announce(run_id: str) -> None:
    """Log that a run is starting, before the slow connection to Ray."""
    show_messages()
    logging.getLogger("raylaunch").info("run %s: starting", run_id)
    flush_messages()  # The message must appear before any output that bypasses logging.


def announcing_wait(subject: str) -> contextlib.AbstractContextManager[None]:
    """If the block is slow, log that the run is waiting for `subject`."""
    logger = logging.getLogger("raylaunch")
    return calling_if_slow(lambda: logger.info("waiting for %s", subject), seconds=QUIET_SECONDS)
