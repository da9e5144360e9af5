"""Removes tracebacks from the console's output that another rank's failure has caused.

When a rank dies, each of the others prints that its connection was closed. These tracebacks would hide the real cause.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from raylaunch.core.node.rank_output import CHUNK, Output, Source
from raylaunch.core.rank.collateral import is_collateral_text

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
