"""Shows the ranks' output on the driver's console.

Each rank's stdout and stderr end up in log files. The node's agent reads these files (`node/rank_output.py`), and
`nodes.py` passes the data to the `Console`. Ray's own log forwarding isn't used, because it adds prefixes and drops
repeated lines (Ray 2.60).
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import re
import sys
from collections.abc import Callable
from concurrent import futures
from typing import IO

from raylaunch._internal.core.driver.console_logging import ERASE, is_terminal, recent_output
from raylaunch._internal.core.node.rank_output import CHUNK, Filter, Merger, Output, Source
from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.protocol.rank_command import Logs
from raylaunch._internal.core.system.background import log_failure
from raylaunch._internal.core.system.shared_folders import opener
from raylaunch._internal.failures.causes import Origin
from raylaunch._internal.failures.classification import collateral_cause, is_collateral_text
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.private_apis.ray_private import PROGRESS_BAR_UPDATE

logger = logging.getLogger("raylaunch")

_STREAMS = ("stdout", "stderr")
#: How long the console may take to write the last lines at the end of a run, in seconds.
CLOSE_TIMEOUT = 1.0
HIDE_CURSOR = b"\x1b[?25l"
SHOW_CURSOR = b"\x1b[?25h"


class Console:
    """Writes the ranks' output to the driver's stdout and stderr. `logs` selects the ranks and streams to show.

    Lines that match one of the filters in `logs` are also copied to files in `directory`. All writing happens in a
    separate thread, because a write can block indefinitely, for example if the output is piped into `less`.
    """

    def __init__(self, logs: Logs, directory: str) -> None:
        self._thread = futures.ThreadPoolExecutor(1, "raylaunch-console")
        #: The most recent write that `show_status_line` has submitted to the thread.
        self._status_line_write: futures.Future[None] | None = None
        self._logs = logs
        self._directory = directory
        self._world_size = 0
        self._cursor_hidden: dict[str, bool] = {}
        #: The text that `show_status_line` is currently displaying.
        self._status_line = ""
        self._files: dict[str, IO[bytes]] = {}
        self._mergers = {name: Merger(functools.partial(_write_rank_output, name)) for name in _STREAMS}
        self._traceback_filter = TracebackFilter(_log_collateral_failure)

        patterns_by_stream = {"stdout": logs.duplicate_stdout_filters, "stderr": logs.duplicate_stderr_filters}
        self._filters: dict[str, Filter] = {}
        for stream, patterns in patterns_by_stream.items():
            if patterns:
                self._filters[stream] = Filter(patterns, self._filter_file_writer(stream))

    def shows(self, assignment: Assignment) -> bool:
        if self._logs.plain_streams(assignment.rank, assignment.local_rank, assignment.world_size):
            return True
        return bool(self._logs.tee_streams(assignment.local_rank))

    def begin_generation(self, run_id: str, world_size: int) -> None:
        """Tell the user how to see any ranks that the console omits. The hint is repeated if the world size changes."""
        if world_size != self._world_size and self._logs.omits_ranks(world_size):
            last_rank = world_size - 1
            command_line = f"raylaunch logs {run_id} --rank 1-{last_rank - 1} --follow"
            logger.info("the console shows ranks 0 and %d; `%s` shows the others", last_rank, command_line)
        self._world_size = world_size

    async def show(self, output: Output) -> None:
        """Write rank output to the console, and wait until it has been written."""
        await asyncio.get_running_loop().run_in_executor(self._thread, self._write, output)

    def show_status_line(self, text: str) -> None:
        """Show a status text in the last line of the terminal, until other output replaces it.

        An empty text erases the line. The update is skipped if the previous update is still waiting to be written.
        """
        if self._status_line_write is None or self._status_line_write.done():
            self._status_line_write = self._submit(self._write_status_line, text)

    def close(self) -> None:
        """Write incomplete last lines and close the files. If the console is blocked, the thread does that later."""
        if last_write := self._submit(self._finish):
            futures.wait([last_write], CLOSE_TIMEOUT)
        self._thread.shutdown(wait=False)

    def _submit(self, write: Callable[..., None], *arguments: object) -> futures.Future[None] | None:
        with contextlib.suppress(RuntimeError):  # Thread pools accept no work while Python is exiting.
            future = self._thread.submit(write, *arguments)
            future.add_done_callback(log_failure)
            return future
        return None

    # -- methods that run in the writer thread -------------------------------------------------------------------------

    def _write(self, output: Output) -> None:
        self._write_status_line("")
        for source, data in output:
            visible_data = self._traceback_filter.feed(source, PROGRESS_BAR_UPDATE.sub(b"", data))
            if visible_data:
                self._mergers[source.stream].show(source, visible_data)
                self._track_cursor(source.stream, visible_data)
            if source.prefix is not None and source.stream in self._filters:
                self._copy_matching_lines(source, data)

    def _track_cursor(self, stream: str, data: bytes) -> None:
        if HIDE_CURSOR in data or SHOW_CURSOR in data:
            self._cursor_hidden[stream] = data.rfind(HIDE_CURSOR) > data.rfind(SHOW_CURSOR)

    def _copy_matching_lines(self, source: Source, data: bytes) -> None:
        """Copy the lines that match the stream's filter to a file. An I/O error disables the filter."""
        try:
            self._filters[source.stream].copy(source, data)
        except OSError as error:
            del self._filters[source.stream]
            path = self._filter_path(source.stream)
            logger.warning("%s can't be written: %s; the run continues without this file", path, error)

    def _write_status_line(self, text: str) -> None:
        """Replace the status line by `text`, if stderr is a terminal."""
        if (text or self._status_line) and is_terminal(sys.stderr):
            if text:
                for merger in self._mergers.values():
                    merger.end_line()
                _write_to_stream("stderr", f"{ERASE}{text}\r".encode(errors="backslashreplace"))
            else:
                _write_to_stream("stderr", ERASE.encode())
        self._status_line = text

    def _finish(self) -> None:
        for source, data in self._traceback_filter.flush():
            self._mergers[source.stream].show(source, data)
        for merger in self._mergers.values():
            merger.finish()

        # A progress bar leaves the cursor hidden if its rank is killed.
        for name, hidden in self._cursor_hidden.items():
            if hidden and is_terminal(getattr(sys, name)):
                _write_to_stream(name, SHOW_CURSOR)
        for file in self._files.values():
            file.close()

    def _filter_path(self, stream: str) -> str:
        return os.path.join(self._directory, f"filtered_{stream}.log")

    def _filter_file_writer(self, stream: str) -> Callable[[bytes], None]:
        """Return a function that writes to a stream's filter file. The first call opens the file."""

        def write(data: bytes) -> None:
            if stream not in self._files:
                path = self._filter_path(stream)
                self._files[stream] = open(path, "ab", buffering=0, opener=opener)  # noqa: SIM115 - see `_finish`
            self._files[stream].write(data)

        return write


def _log_collateral_failure(source: Source, error: str) -> None:
    error_type, _, message = error.partition(": ")
    ending = Ending(EndKind.RAISED, error_type=error_type, message=message, _cause=collateral_cause(message))
    logger.info(
        "rank %d %s (traceback hidden: %s caused by another rank's failure)",
        source.rank,
        ending.describe(),
        "possibly" if ending._cause.origin is Origin.PEER_OR_NODE else "probably",
    )


def _write_rank_output(name: str, data: bytes) -> None:
    recent_output.add(name, data)
    _write_to_stream(name, data)


def _write_to_stream(name: str, data: bytes) -> None:
    """Write to sys.stdout or sys.stderr. The stream is looked up each time, because notebooks and pytest replace it."""
    stream = getattr(sys, name)
    with contextlib.suppress(OSError, ValueError, AttributeError):  # The stream may be closed or None.
        if hasattr(stream, "buffer"):
            stream.flush()  # Keep buffered text ahead of the new bytes.
            stream.buffer.write(data)
        else:
            stream.write(data.decode(errors="replace"))
        stream.flush()


# -- tracebacks that tell nothing new ----------------------------------------------------------------------------------
# When a rank dies, all other ranks print a traceback about a closed connection, which would bury the root cause.
# A bug in the program prints the same traceback on every rank, and again after each restart.

#: One traceback, up to the line that names the exception. torch (2.13) may add a prefix to each line.
_SINGLE_TRACEBACK = rb"(?P=prefix)Traceback \(most recent call last\):\n(?:(?P=prefix) .*\n)+(?P=prefix)\S.*\n"
#: A traceback, followed by the tracebacks of any chained exceptions. The group `tail` extends to the next empty line,
#: and may contain the further lines of the message, or unrelated output.
_CHAINED_TRACEBACK = re.compile(
    rb"(?:^|(?=\[rank))"  # A rank's prefix may continue the line of a progress bar.
    rb"(?P<prefix>(?:\[rank\d+\]: )?)"
    + _SINGLE_TRACEBACK.replace(b"(?P=prefix)", b"", 1)
    + rb"(?:\n(?P=prefix)(?:During handling of|The above exception was).*\n\n"
    + _SINGLE_TRACEBACK
    + rb")*(?:\[rank\d+\]: .*\n)*"
    + rb"(?P<tail>(?:(?:(?!.*Traceback).+\n)*\n)?)",
    re.MULTILINE,
)
#: An incomplete traceback at the end of the data.
_INCOMPLETE_TRACEBACK = re.compile(
    rb"(^|\[rank\d+\]: )Traceback \(most recent call last\):\n((\[rank\d+\]: )? .*\n)*.*\Z", re.MULTILINE
)
_RANK_PREFIX = re.compile(r"^\[rank\d+\]: ", re.MULTILINE)
#: The first exception of a traceback: the first line that isn't indented, and the rest of its message.
_FIRST_EXCEPTION = re.compile(r"(?<=\n)\S(?:.|\n(?!\n|Traceback ))*")
#: How many bytes after a traceback are searched for further lines of the exception's message.
MESSAGE_LOOKAHEAD_BYTES = 1000
#: The number of recent tracebacks with which a new traceback is compared. One bug causes only a few.
REMEMBERED_TRACEBACKS = 8


class TracebackFilter:
    """Removes two kinds of traceback from rank output.

    - The tracebacks of collateral failures, such as "connection closed by peer". `log` is called with the source and
      the exception text of the first such traceback in each generation.
    - Tracebacks that another rank or an earlier generation has already printed.
    """

    def __init__(self, log: Callable[[Source, str], None]) -> None:
        self._log = log
        self._logged_generation = 0
        self._buffers: dict[Source, bytes] = {}
        #: The source that first printed each recent traceback, and its tail, by the text without rank prefixes.
        self._first_sources: dict[str, tuple[Source, bytes]] = {}
        self._generation_with_repetition = 0

    def feed(self, source: Source, data: bytes) -> bytes:
        """Return `data` without the removed tracebacks. An incomplete traceback is buffered until the rest arrives."""
        data = self._buffers.pop(source, b"") + data
        if b"Traceback" not in data:
            return data

        data = _CHAINED_TRACEBACK.sub(lambda match: self._replacement_for(source, match), data)
        incomplete = _INCOMPLETE_TRACEBACK.search(data)
        if incomplete is not None and len(incomplete[0]) < CHUNK:
            self._buffers[source] = incomplete[0]
            data = data[: incomplete.start()]
        return data

    def flush(self) -> Output:
        """Empty the buffers, and return the incomplete tracebacks that they contained."""
        output = list(self._buffers.items())
        self._buffers = {}
        return output

    def _replacement_for(self, source: Source, match: re.Match[bytes]) -> bytes:
        """Return the matched text, without its traceback if that traceback is a repetition or collateral."""
        end = match.start("tail")
        traceback = match.string[match.start() : end]
        lookahead = match.string[end : end + MESSAGE_LOOKAHEAD_BYTES]
        text = _RANK_PREFIX.sub("", (traceback + lookahead).decode(errors="replace"))
        error = _FIRST_EXCEPTION.search(text)
        if error is None or not is_collateral_text(error[0]):
            return self._unless_repeated(source, traceback, tail=match["tail"])

        if source.generation > self._logged_generation:
            self._logged_generation = source.generation
            self._log(source, error[0].strip())
        return match["tail"]

    def _unless_repeated(self, source: Source, traceback: bytes, *, tail: bytes) -> bytes:
        """Return a traceback and its tail, without the parts that another source has printed."""
        text = _RANK_PREFIX.sub("", traceback.decode(errors="replace"))
        first_source, first_tail = self._first_sources.setdefault(text, (source, tail))
        if len(self._first_sources) > REMEMBERED_TRACEBACKS:
            del self._first_sources[next(iter(self._first_sources))]
        if first_source == source:
            return traceback + tail

        if source.generation > self._generation_with_repetition:
            self._generation_with_repetition = source.generation
            author = "its" if source.rank == first_source.rank else f"rank {first_source.rank}'s"
            logger.info(
                "rank %d has repeated %s traceback of generation %d (equal tracebacks are hidden)",
                source.rank,
                author,
                first_source.generation,
            )
        return b"" if tail == first_tail else tail
