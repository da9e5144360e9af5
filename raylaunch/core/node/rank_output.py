"""Reads the ranks' output from their files, and merges it for one console: whole lines, prefixes, filters.

The files are the buffer. A node reads more only after the console has taken the last batch, so memory use is bounded
and no output is lost. This module has no Ray, no threads and no clock.
"""

from __future__ import annotations

import os
import re
import string
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raylaunch.core.protocol.command import Logs, Streams
from raylaunch.core.protocol.commands import Assignment
from raylaunch.core.system import shared_folders

#: The largest read from one file, and the longest line that is held back until it is complete, in bytes.
CHUNK = 1 << 16
#: The most that a node reads from all its files at a time, in bytes.
BATCH = 1 << 20
#: A new line begins after each of these, also after a carriage return, which progress bars use to redraw a line.
_LINE_ENDS = re.compile(rb"(?<=\n)|(?<=\r)(?!\n)")
#: Escape sequences that print nothing: colours, and modes such as the cursor's. They are looked for in this many bytes.
_STYLES, _STYLES_BYTES = re.compile(rb"\x1b\[[0-9;?]*[mhl]"), 256


@dataclass(frozen=True, slots=True)
class Source:
    """The stdout or stderr of one rank in one generation, and its prefix on the console."""

    generation: int
    rank: int
    stream: str  # "stdout" or "stderr"
    #: Written before each line. None: lines are shown unchanged.
    prefix: str | None = None


#: Data read from sources, in order.
Output = list[tuple[Source, bytes]]


STREAM_NAMES = {Streams.OUT: "stdout", Streams.ERR: "stderr"}


def sources(logs: Logs, role: str, assignment: Assignment, hostname: str) -> list[Source]:
    """Return the sources of a rank's output that the console shows."""
    rank, local_rank = assignment.rank, assignment.local_rank
    plain, teed = logs.plain(rank, local_rank, assignment.world_size), logs.teed(local_rank)
    prefix = string.Template(logs.prefix).safe_substitute(
        role_name=role, rank=rank, local_rank=local_rank, hostname=hostname
    )
    return [
        Source(assignment.generation, rank, name, prefix if stream & teed else None)
        for stream, name in STREAM_NAMES.items()
        if stream & (plain | teed)
    ]


class Reader(Protocol):
    """Where a source's output comes from: a `Follower`, or a pseudo-terminal."""

    def read(self, *, ended: bool) -> bytes:
        """Return new data, at most one chunk."""

    def close(self) -> None:
        """Release what the reader holds."""


class Follower:
    """Reads a growing file from where the last read ended. The file may not exist yet."""

    def __init__(self, path: str, *, whole_lines: bool, offset: int = 0) -> None:
        self._path = path
        self._whole_lines = whole_lines
        self._offset = offset
        self._fd = -1

    def read(self, *, ended: bool) -> bytes:
        """Return new data, at most one chunk. An incomplete line is held back until it fills a chunk or `ended`."""
        try:
            if self._fd < 0:
                self._fd = shared_folders.opener(self._path, os.O_RDONLY)
            data = os.pread(self._fd, CHUNK, self._offset)
        except OSError:  # it doesn't exist yet, or its file system has a problem that may pass
            self.close()
            return b""
        if self._whole_lines and len(data) < CHUNK and not ended:
            # A carriage return at the very end may be the first half of "\r\n".
            data = data[: max(data.rfind(b"\n"), data.rfind(b"\r", 0, -1)) + 1]
        elif len(data) == CHUNK:  # end with a line, so that another source can follow
            data = data[: data.rfind(b"\n") + 1] or data[: data.rfind(b"\r", 0, -1) + 1] or data
        self._offset += len(data)
        return data

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class Followers:
    """All files that a node follows."""

    def __init__(self) -> None:
        self._followers: dict[Source, Reader] = {}
        self._newest = 0
        self._kept_waiting: Sequence[Source] = ()  # those that the last batch had no room for

    def follow(self, source: Source, path: str, offset: int = 0) -> None:
        """Follow a file."""
        self.add(source, Follower(path, whole_lines=source.prefix is not None, offset=offset))

    def add(self, source: Source, reader: Reader) -> None:
        """Add a source. Those of generations before the previous one are closed once they are read."""
        self._newest = max(self._newest, source.generation)
        self._followers[source] = reader

    def read(self, *, ended: bool) -> Output:
        """Return new data, at most one batch, oldest generation first.

        Sources take turns, and a turn ends with a line, so that one source can't block the others. A rank's stdout
        comes before its stderr, since an error is usually the last thing that a rank writes.

        `ended`: nothing is written any more. The files are closed once they are read, so that their disk can be
        unmounted.
        """
        output: Output = []
        size = 0
        for generation in sorted({source.generation for source in self._followers}):
            over = generation < self._newest - 1
            sources = deque(self._by_turn(generation))
            while sources:
                data = self._followers[sources[0]].read(ended=ended or over)
                if not data:
                    sources.popleft()
                    continue
                output.append((sources[0], data))
                size += len(data)
                if data.endswith(b"\n"):  # not after a carriage return: another line would overwrite the progress bar
                    sources.rotate(-1)
                if size >= BATCH:
                    self._kept_waiting = tuple(sources)
                    return output
            if over:
                for source in self._by_turn(generation):
                    self._followers.pop(source).close()
        self._kept_waiting = ()
        if ended and not output:
            for follower in self._followers.values():
                follower.close()
        return output

    def _by_turn(self, generation: int) -> list[Source]:
        sources = [source for source in self._followers if source.generation == generation]
        sources.sort(key=lambda source: (source.rank, source.stream != "stdout"))
        return list(dict.fromkeys([one for one in self._kept_waiting if one in sources] + sources))


class Merger:
    """Merges several sources into one stream of the console. Adds prefixes, and never mixes two lines."""

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._open: Source | None = None  # the source of the last line, if that is incomplete

    def show(self, source: Source, data: bytes) -> None:
        """Write data of a source to the console."""
        if source.prefix is None:
            # Output that first moves the cursor needs no new line. So the ranks' bars share rows, as under torchrun.
            moves = _STYLES.sub(b"", data[:_STYLES_BYTES]).startswith((b"\r", b"\n", b"\x1b["))
            if not moves or (self._open is not None and self._open.prefix):
                self._close_line(source)
            self._write(data)
        else:
            prefix = source.prefix.encode(errors="surrogateescape")
            parts = _LINE_ENDS.split(data)
            self._close_line(source)
            begun = self._open is source or self._open == source
            shown = [
                part if (begun and not number) or part in (b"", b"\r") else prefix + part
                for number, part in enumerate(parts)
            ]
            self._write(b"".join(shown))
        if end := _STYLES.sub(b"", data[-_STYLES_BYTES:]):
            self._open = None if end.endswith((b"\n", b"\r")) else source

    def end_line(self) -> None:
        """End the last line if it is incomplete, also one of a source without a prefix."""
        if self._open is not None:
            self._write(b"\n")
            self._open = None

    def finish(self) -> None:
        """End the last line."""
        self._close_line(None)

    def _close_line(self, source: Source | None) -> None:
        if self._open is not None and self._open != source and (self._open.prefix or source is not None):
            self._write(b"\n")
            self._open = None


class Filter:
    """Copies the lines that contain one of the given words."""

    def __init__(self, words: Iterable[str], write: Callable[[bytes], None]) -> None:
        self._words = [word.encode(errors="surrogateescape") for word in words]
        self._write = write

    def copy(self, source: Source, data: bytes) -> None:
        """Copy the matching lines of this data."""
        prefix = (source.prefix or "").encode(errors="surrogateescape")
        for line in _LINE_ENDS.split(data):
            if any(word in line for word in self._words):
                self._write(prefix + line)
