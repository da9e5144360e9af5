"""Reads the ranks' output from their log files, and merges it into one console.

Each rank's relay writes its stdout and stderr to files. In the agent, `Followers` reads new data from these files in
batches. In the driver, `Merger` writes the batches to the console, adding prefixes and keeping lines apart.

The files themselves serve as the buffer. An agent reads the next batch only after the driver has taken the previous
batch, so memory use is bounded and no output is lost. This module uses no Ray, no threads and no clock.
"""

from __future__ import annotations

import os
import re
import string
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.protocol.rank_command import Logs, Streams
from raylaunch._internal.core.system import shared_folders

#: The maximum size of one read from one file, in bytes. A longer line is forwarded in pieces.
CHUNK = 1 << 16
#: A batch is complete once it contains this many bytes.
BATCH = 1 << 20
#: Matches the position after each line. A lone carriage return counts too, because progress bars redraw with it.
_LINE_ENDS = re.compile(rb"(?<=\n)|(?<=\r)(?!\n)")
#: Matches escape sequences that print nothing, such as those that set a color or hide the cursor.
_STYLES = re.compile(rb"\x1b\[[0-9;?]*[mhl]")
#: Only this many bytes at the start and at the end of a chunk are searched for such sequences.
_STYLES_BYTES = 256


@dataclass(frozen=True, slots=True)
class Source:
    """The stdout or stderr of one rank in one generation, and its prefix on the console."""

    generation: int
    rank: int
    stream: str  # "stdout" or "stderr"
    #: The text to write before each line, or None to show the output unchanged.
    prefix: str | None = None


#: A batch of output: chunks of data with their sources, in the order in which they were read.
Output = list[tuple[Source, bytes]]


STREAM_NAMES = {Streams.OUT: "stdout", Streams.ERR: "stderr"}


def sources(logs: Logs, role: str, assignment: Assignment, hostname: str) -> list[Source]:
    """Return a `Source` for each stream of a rank that should appear on the console."""
    rank = assignment.rank
    local_rank = assignment.local_rank
    plain_streams = logs.plain_streams(rank, local_rank, assignment.world_size)
    prefixed_streams = logs.tee_streams(local_rank)
    prefix = string.Template(logs.prefix).safe_substitute(
        role_name=role, rank=rank, local_rank=local_rank, hostname=hostname
    )
    return [
        Source(
            generation=assignment.generation,
            rank=rank,
            stream=name,
            prefix=prefix if stream & prefixed_streams else None,
        )
        for stream, name in STREAM_NAMES.items()
        if stream & (plain_streams | prefixed_streams)
    ]


class Reader(Protocol):
    """Reads the output of one source, either from a log file or from a pseudo-terminal."""

    def read(self, *, ended: bool) -> bytes:
        """Return at most one chunk of new data. `ended` is True if the rank will write nothing more."""

    def close(self) -> None:
        """Close the reader's file descriptors."""


class FileTailer:
    """Reads a file as it grows, like `tail -f`. The file doesn't have to exist yet."""

    def __init__(self, path: str, *, whole_lines: bool, offset: int = 0) -> None:
        self._path = path
        self._whole_lines = whole_lines
        self._offset = offset
        self._fd: int | None = None

    def read(self, *, ended: bool) -> bytes:
        """Return at most one chunk of new data.

        With `whole_lines`, an incomplete last line is left for a later read, unless it fills a whole chunk or `ended`
        indicates that the rank will write nothing more.
        """
        try:
            if self._fd is None:
                self._fd = shared_folders.opener(self._path, os.O_RDONLY)
            data = os.pread(self._fd, CHUNK, self._offset)
        except OSError:  # The file doesn't exist yet, or the file system has a problem that may be temporary.
            self.close()
            return b""

        after_newline = data.rfind(b"\n") + 1
        # Ignore a carriage return in the last byte, because it may be the first half of "\r\n".
        after_carriage_return = data.rfind(b"\r", 0, -1) + 1
        if self._whole_lines and len(data) < CHUNK and not ended:
            data = data[: max(after_newline, after_carriage_return)]
        elif len(data) == CHUNK:
            # Cut the chunk at the end of a line if possible, so that output from another source can follow it.
            length = after_newline or after_carriage_return or CHUNK
            data = data[:length]
        self._offset += len(data)
        return data

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


class Followers:
    """Reads the output of several ranks in batches, giving each source a fair share."""

    def __init__(self) -> None:
        self._readers: dict[Source, Reader] = {}
        self._newest_generation = 0
        #: The sources that were still queued when the last batch became full. The next batch begins with them.
        self._unfinished_sources: Sequence[Source] = ()

    def follow(self, source: Source, path: str, offset: int = 0) -> None:
        """Add a source whose output is in a file, starting at byte `offset`."""
        self.add(source, FileTailer(path, whole_lines=source.prefix is not None, offset=offset))

    def add(self, source: Source, reader: Reader) -> None:
        """Add a source. Once a source is two generations old, it is read to its end and then removed."""
        self._newest_generation = max(self._newest_generation, source.generation)
        self._readers[source] = reader

    def read(self, *, ended: bool) -> Output:
        """Return at most one batch of new output, beginning with the oldest generation.

        The sources are read round-robin, so that a talkative rank can't starve the others. The reader moves to the next
        source only after a complete line, or when no data is left. A rank's stdout is read before its stderr, because
        an error is usually the last thing that a rank writes.

        Pass `ended=True` when the ranks will write nothing more. The files are then closed after the last read, so that
        their file system can be unmounted.
        """
        output: Output = []
        size = 0
        for generation in sorted({source.generation for source in self._readers}):
            is_old_generation = generation < self._newest_generation - 1
            queue = deque(self._reading_order(generation))
            while queue:
                source = queue[0]
                data = self._readers[source].read(ended=ended or is_old_generation)
                if not data:
                    queue.popleft()
                    continue
                output.append((source, data))
                size += len(data)
                # Don't switch after a carriage return, because the next source would overwrite a progress bar.
                if data.endswith(b"\n"):
                    queue.rotate(-1)
                if size >= BATCH:
                    self._unfinished_sources = tuple(queue)
                    return output
            if is_old_generation:
                for source in self._reading_order(generation):
                    self._readers.pop(source).close()

        self._unfinished_sources = ()
        if ended and not output:
            for reader in self._readers.values():
                reader.close()
        return output

    def _reading_order(self, generation: int) -> list[Source]:
        """Return a generation's sources: first those left over from the last batch, then the others by rank."""
        sources = [source for source in self._readers if source.generation == generation]
        sources.sort(key=lambda source: (source.rank, source.stream != "stdout"))
        unfinished = [source for source in self._unfinished_sources if source in sources]
        return unfinished + [source for source in sources if source not in unfinished]


class Merger:
    """Merges several sources into one stream of the console. Adds prefixes, and never mixes two lines."""

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        #: The source that wrote the console's last line, if that line is incomplete.
        self._open_line_source: Source | None = None

    def show(self, source: Source, data: bytes) -> None:
        if source.prefix is None:
            self._show_unchanged(source, data)
        else:
            self._show_with_prefix(source, data, source.prefix.encode(errors="surrogateescape"))

        visible_tail = _STYLES.sub(b"", data[-_STYLES_BYTES:])
        if visible_tail:
            self._open_line_source = None if visible_tail.endswith((b"\n", b"\r")) else source

    def _show_unchanged(self, source: Source, data: bytes) -> None:
        # Output that begins by moving the cursor needs no line break before it. As a result, the progress bars of
        # several ranks share their rows, as they do under torchrun.
        visible_start = _STYLES.sub(b"", data[:_STYLES_BYTES])
        moves_cursor = visible_start.startswith((b"\r", b"\n", b"\x1b["))
        open_line_has_prefix = self._open_line_source is not None and self._open_line_source.prefix
        if not moves_cursor or open_line_has_prefix:
            self._end_line_of_other_source(source)
        self._write(data)

    def _show_with_prefix(self, source: Source, data: bytes, prefix: bytes) -> None:
        self._end_line_of_other_source(source)
        lines = []
        for index, line in enumerate(_LINE_ENDS.split(data)):
            continues_open_line = index == 0 and self._open_line_source == source
            if continues_open_line or line in (b"", b"\r"):
                lines.append(line)
            else:
                lines.append(prefix + line)
        self._write(b"".join(lines))

    def end_line(self) -> None:
        if self._open_line_source is not None:
            self._write(b"\n")
            self._open_line_source = None

    def finish(self) -> None:
        """Complete the last line if it has a prefix. Output without a prefix stays exactly as the rank wrote it."""
        if self._open_line_source is not None and self._open_line_source.prefix:
            self.end_line()

    def _end_line_of_other_source(self, source: Source) -> None:
        if self._open_line_source != source:
            self.end_line()


class Filter:
    """Passes each line that contains any of `words` to `write`, like `grep`."""

    def __init__(self, words: Iterable[str], write: Callable[[bytes], None]) -> None:
        self._words = [word.encode(errors="surrogateescape") for word in words]
        self._write = write

    def copy(self, source: Source, data: bytes) -> None:
        """Write the matching lines of a chunk, each with the prefix of its source."""
        prefix = (source.prefix or "").encode(errors="surrogateescape")
        for line in _LINE_ENDS.split(data):
            if any(word in line for word in self._words):
                self._write(prefix + line)
