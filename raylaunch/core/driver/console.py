"""Shows the ranks' output on the driver's console.

Ray's log forwarding isn't used, because it adds prefixes and drops repeated lines (2.60).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import sys
from collections.abc import Callable
from concurrent import futures
from typing import IO

from raylaunch.core.driver.console_logging import ERASE, is_terminal
from raylaunch.core.node.rank_output import CHUNK, Filter, Merger, Output, Source
from raylaunch.core.protocol.command import Logs
from raylaunch.core.protocol.commands import Assignment
from raylaunch.core.rank.collateral import is_collateral_text
from raylaunch.core.system.shared_folders import opener
from raylaunch.errors import Ending, EndKind

logger = logging.getLogger("raylaunch")

_STREAMS = ("stdout", "stderr")
#: How long the console may take to write the last lines at the end of a run, in seconds.
CLOSE_SECONDS = 1.0
HIDE_CURSOR, SHOW_CURSOR = b"\x1b[?25l", b"\x1b[?25h"


class Console:
    """Shows the ranks' output that `logs` selects. Lines that match a filter are also written to files in `folder`.

    A separate thread writes, because a console can block: `less` reads only what it shows.
    """

    def __init__(self, logs: Logs, folder: str) -> None:
        self._thread = futures.ThreadPoolExecutor(1, "raylaunch-console")
        #: The last call of `_show_line` for `show_last_line`.
        self._shown: futures.Future[None] | None = None
        self._logs = logs
        self._folder = folder
        self._world_size = 0
        self._cursor_hidden: dict[str, bool] = {}
        #: The text in the terminal's last line. See `show_last_line`.
        self._line = ""
        self._files: dict[str, IO[bytes]] = {}
        self._mergers = {name: Merger(_writer(name)) for name in _STREAMS}
        self._consequences = Consequences(_log_consequence)
        words = {"stdout": logs.duplicate_stdout_filters, "stderr": logs.duplicate_stderr_filters}
        self._filters = {name: Filter(some, self._writer_to(name)) for name, some in words.items() if some}

    def shows(self, rank: Assignment) -> bool:
        """Return whether the console shows any output of this rank."""
        return bool(self._logs.plain(rank.rank, rank.local_rank, rank.world_size) or self._logs.teed(rank.local_rank))

    def begin_generation(self, run_id: str, world_size: int) -> None:
        """Say how to see the ranks that are left out, once for each world size in a row."""
        if world_size != self._world_size and self._logs.leaves_out_ranks(world_size):
            last = world_size - 1
            others = f"raylaunch logs {run_id} --rank 1-{last - 1} --follow"
            logger.info("the console shows ranks 0 and %d; `%s` shows the others", last, others)
        self._world_size = world_size

    async def show(self, output: Output) -> None:
        """Write output to the console. Returns when it is written."""
        await asyncio.get_running_loop().run_in_executor(self._thread, self._write, output)

    def show_last_line(self, text: str) -> None:
        """Show a text in the last line of a terminal until something else is written. "" erases that line.

        The text is skipped if the console is blocked.
        """
        if self._shown is None or self._shown.done():
            with contextlib.suppress(RuntimeError):  # Python is exiting, and starts no more work in threads
                self._shown = self._thread.submit(self._show_line, text)

    def close(self) -> None:
        """Write incomplete last lines and close the files. If the console is blocked, the thread does that later."""
        with contextlib.suppress(RuntimeError):  # Python is exiting
            futures.wait([self._thread.submit(self._finish)], CLOSE_SECONDS)
        self._thread.shutdown(wait=False)

    # -- in the thread -----------------------------------------------------------------------------------------------

    def _write(self, output: Output) -> None:
        self._show_line("")
        for source, data in output:
            if shown := self._consequences.leave_out(source, data):
                self._mergers[source.stream].show(source, shown)
                if shown.rfind(HIDE_CURSOR) != shown.rfind(SHOW_CURSOR):
                    self._cursor_hidden[source.stream] = shown.rfind(HIDE_CURSOR) > shown.rfind(SHOW_CURSOR)
            if source.prefix is not None and source.stream in self._filters:
                try:
                    self._filters[source.stream].copy(source, data)
                except OSError as error:
                    del self._filters[source.stream]
                    path = self._filter_path(source.stream)
                    logger.warning("%s can't be written: %s; the run goes on without it", path, error)

    def _show_line(self, text: str) -> None:
        """Show this text in the terminal's last line until something else is written. "": erase it."""
        if (text or self._line) and is_terminal(sys.stderr):
            for merger in self._mergers.values() if text else ():
                merger.end_line()
            _writer("stderr")(f"{ERASE}{text}\r".encode() if text else ERASE.encode())
        self._line = text

    def _finish(self) -> None:
        for source, data in self._consequences.rest():
            self._mergers[source.stream].show(source, data)
        for merger in self._mergers.values():
            merger.finish()
        for name, hidden in self._cursor_hidden.items():  # by the progress bar of a rank that was killed
            if hidden and is_terminal(getattr(sys, name)):
                _writer(name)(SHOW_CURSOR)
        for file in self._files.values():
            file.close()

    def _filter_path(self, stream: str) -> str:
        return os.path.join(self._folder, f"filtered_{stream}.log")

    def _writer_to(self, stream: str) -> Callable[[bytes], None]:
        """Return a function that writes to a stream's filter file. The first call opens the file."""

        def write(data: bytes) -> None:
            if stream not in self._files:
                path = self._filter_path(stream)
                self._files[stream] = open(path, "ab", buffering=0, opener=opener)  # noqa: SIM115 - see `_finish`
            self._files[stream].write(data)

        return write


def _log_consequence(source: Source, error: str) -> None:
    kind, _, message = error.partition(": ")
    ending = Ending(EndKind.RAISED, error_type=kind, message=message, collateral=True)
    logger.info(
        "rank %d %s, usually a consequence of another rank's failure; the console leaves out such tracebacks",
        source.rank,
        ending.describe(),
    )


def _writer(name: str) -> Callable[[bytes], None]:
    """Return a function that writes to the current sys.stdout or sys.stderr, which notebooks and pytest replace."""

    def write(data: bytes) -> None:
        stream = getattr(sys, name)
        with contextlib.suppress(OSError, ValueError, AttributeError):  # the stream is closed or None
            if hasattr(stream, "buffer"):
                stream.flush()  # text that was written before comes first
                stream.buffer.write(data)
            else:
                stream.write(data.decode(errors="replace"))
            stream.flush()

    return write


# -- tracebacks that another rank's failure has caused -----------------------------------------------------------------
# When a rank dies, each of the others prints that its connection was closed. These tracebacks would hide the cause.

#: One traceback, up to the line that names the exception. torch (2.13) may add a prefix to each line.
_ONE = rb"(?P=who)Traceback \(most recent call last\):\n(?:(?P=who) .*\n)+(?P=who)\S.*\n"
#: A traceback, and those of the exceptions that were raised while it was handled.
_TRACEBACK = re.compile(
    rb"^(?P<who>(?:\[rank\d+\]: )?)"
    + _ONE.replace(b"(?P=who)", b"", 1)
    + rb"(?:\n(?P=who)(?:During handling of|The above exception was).*\n\n"
    + _ONE
    + rb")*(?:\[rank\d+\]: .*\n)*",
    re.MULTILINE,
)
#: An incomplete traceback at the end of the data.
_BEGUN = re.compile(
    rb"^(\[rank\d+\]: )?Traceback \(most recent call last\):\n((\[rank\d+\]: )? .*\n)*.*\Z", re.MULTILINE
)
_PREFIX = re.compile(r"^\[rank\d+\]: ", re.MULTILINE)
#: The first exception of a traceback: the first line that isn't indented, and the rest of its message.
_EXCEPTION = re.compile(r"(?<=\n)\S(?:.|\n(?!\n|Traceback ))*")
#: How many bytes after a traceback are searched for further lines of the exception's message.
MESSAGE = 1000


class Consequences:
    """Removes the tracebacks of ranks that have lost a peer."""

    def __init__(self, log: Callable[[Source, str], None]) -> None:
        self._log = log  # called with the first such exception of each generation
        self._logged_generation = 0
        self._begun: dict[Source, bytes] = {}

    def leave_out(self, source: Source, data: bytes) -> bytes:
        """Return the data without such tracebacks. An incomplete traceback is held back until the rest arrives."""
        data = self._begun.pop(source, b"") + data
        if b"Traceback" not in data:
            return data
        data = _TRACEBACK.sub(lambda found: self._checked(source, found[0], found.string[found.end() :]), data)
        begun = _BEGUN.search(data)
        if begun is not None and len(begun[0]) < CHUNK:
            self._begun[source] = begun[0]
            data = data[: begun.start()]
        return data

    def rest(self) -> Output:
        """Return the incomplete tracebacks that are still held back."""
        rest, self._begun = list(self._begun.items()), {}
        return rest

    def _checked(self, source: Source, traceback: bytes, following: bytes) -> bytes:
        """Return the traceback, or b"" if its first exception, which led to the others, is a consequence."""
        text = _PREFIX.sub("", (traceback + following[:MESSAGE]).decode(errors="replace"))
        error = _EXCEPTION.search(text)
        if error is None or not is_collateral_text(error[0]):
            return traceback
        if source.generation > self._logged_generation:
            self._logged_generation = source.generation
            self._log(source, error[0].strip())
        return b""
