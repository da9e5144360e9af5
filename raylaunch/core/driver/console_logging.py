"""Makes raylaunch's messages visible in programs that don't configure logging."""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import sys
import threading
from typing import Any

from raylaunch.errors import printable

#: Erases the rest of a terminal's line, where the console may show what the run is doing.
ERASE = "\x1b[K"

_ONE_AT_A_TIME = threading.Lock()


def _make_printable(record: logging.LogRecord) -> bool:
    """Remove a terminal's control codes from a message, which may quote a rank's exception."""
    with contextlib.suppress(Exception):  # the handlers report a message that can't be formatted
        message = record.getMessage()
        if (shown := printable(message)) != message:
            record.msg = shown
            record.args = ()
    return True


def is_terminal(stream: Any) -> bool:
    """Return whether a stream, which programs may have closed or replaced, is a terminal that can erase lines."""
    try:
        return bool(stream.isatty()) and os.environ.get("TERM") != "dumb"
    except (AttributeError, ValueError):
        return False


class InThread(logging.Handler):
    """Passes messages to another handler in a thread, because writing to a stopped terminal blocks."""

    def __init__(self, shown: logging.Handler) -> None:
        super().__init__()
        self._shown = shown
        self._waiting: queue.SimpleQueue[logging.LogRecord | threading.Event] = queue.SimpleQueue()
        self._pid = os.getpid()
        # It lives as long as the process. `LocalCluster` waits for threads whose names begin with "raylaunch-".
        threading.Thread(target=self._write, name="messages of raylaunch", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a message."""
        if os.getpid() == self._pid:
            self._waiting.put(record)
        else:  # a fork has no thread
            self._shown.handle(record)

    def flush(self) -> None:
        """Wait until the messages are written, at most a second. `logging` calls this when the program ends."""
        if os.getpid() == self._pid:
            written = threading.Event()
            self._waiting.put(written)
            written.wait(1.0)

    def _write(self) -> None:
        while True:
            item = self._waiting.get()
            if isinstance(item, threading.Event):
                item.set()
            else:
                self._shown.handle(item)


def flush_messages() -> None:
    """Wait until raylaunch's messages are written, at most a second."""
    for handler in logging.getLogger("raylaunch").handlers:
        handler.flush()


def show_messages() -> None:
    """Write raylaunch's messages to stderr, unless the program has configured logging. LOGLEVEL sets the level.

    Otherwise Python would only show warnings, and users wouldn't learn the id of their run.
    """
    logger = logging.getLogger("raylaunch")
    with _ONE_AT_A_TIME:  # runs in several threads begin at once
        logger.addFilter(_make_printable)  # also for the handlers that the program has configured
        if logger.handlers or logging.getLogger().handlers:
            return
        shown = logging.StreamHandler()
        erase = ERASE if is_terminal(sys.stderr) else ""
        shown.setFormatter(logging.Formatter(f"{erase}raylaunch: %(message)s"))
        handler = InThread(shown)
        handler.addFilter(lambda _: not logging.getLogger().handlers)  # the program may configure logging later
        logger.addHandler(handler)
        level = logging.getLevelName(os.environ.get("LOGLEVEL", "INFO").upper())
        logger.setLevel(level if isinstance(level, int) else logging.INFO)


def announce(kind: str, run_id: str) -> None:
    """Write the first message of a run, before it connects to Ray. `kind`: "run" or "launcher"."""
    show_messages()
    logging.getLogger("raylaunch").info("%s %s: starting", kind, run_id)
    flush_messages()  # keep it ahead of output that bypasses logging
