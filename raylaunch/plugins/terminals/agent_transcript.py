"""Turns what a rank writes to its terminal into plain text for its log file. It has no I/O and no clock."""

from __future__ import annotations

import re

#: A control sequence, an operating system command (titles, links), another escape sequence, or a cursor's movement.
_CONTROL = re.compile(rb"(\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)|\x1b[ -/]*[0-Z\\^-~]|[\r\n\b])")
#: The beginning of an escape sequence at the end of the data.
_BEGUN = re.compile(rb"\x1b(?:\[[0-?]{0,64}[ -/]?|\][^\x07\x1b\n]{0,2048}\x1b?|[ -/]?)\Z")
_UP = re.compile(rb"\x1b\[(\d{0,3})([AF])")


class Transcript:
    """Removes colours, and states of progress bars that were overwritten. Rows that may be redrawn are held back."""

    def __init__(self) -> None:
        self._begun = b""
        self._rows = [bytearray()]
        #: The index of the cursor's row.
        self._row = 0
        #: How far the cursor has been above the last row.
        self._height = 0
        #: Whether the cursor has returned to the beginning of its row, so that text replaces the row.
        self._returned = False
        #: Whether the cursor has moved back since the last call of `rest`.
        self._redrawn = False

    def add(self, data: bytes) -> bytes:
        """Add output. Returns the lines that are final."""
        data, self._begun = self._begun + data, b""
        if begun := _BEGUN.search(data):
            data, self._begun = data[: begun.start()], begun[0]
        for number, part in enumerate(_CONTROL.split(data)):
            if number % 2:
                self._control(part)
            elif part:
                if self._returned:
                    self._rows[self._row].clear()
                self._rows[self._row] += part
                self._returned = False
        final = max(0, min(self._row, len(self._rows) - 1 - self._height))
        lines, self._rows, self._row = self._rows[:final], self._rows[final:], self._row - final
        return b"".join([line + b"\n" for line in lines])

    def rest(self) -> bytes:
        """Return the rows that are held back, in their present state."""
        text = b"\n".join(self._rows)
        if self._redrawn and self._rows[-1]:  # otherwise the line goes on
            text += b"\n"
        self._rows, self._row, self._height, self._redrawn = [bytearray()], 0, 0, False
        return text

    def _control(self, code: bytes) -> None:
        if code == b"\n":
            self._row += 1
            self._returned = True
            if self._row == len(self._rows):
                self._rows.append(bytearray())
        elif code in (b"\r", b"\x1b[G", b"\x1b[1G"):
            self._returned = self._redrawn = True
        elif code == b"\b":
            del self._rows[self._row][-1:]
        elif code == b"\x1b[2K" or (self._returned and code in (b"\x1b[K", b"\x1b[0K")):
            self._rows[self._row].clear()
        elif up := _UP.fullmatch(code):
            row = self._row - int(up[1] or 1)
            self._rows[:0] = [bytearray() for _ in range(-row)]  # those have been returned, and are drawn anew
            self._row, self._redrawn = max(0, row), True
            self._height = max(self._height, len(self._rows) - 1 - self._row)
            self._returned |= up[2] == b"F"
