"""What the driver and the agents exchange about the launcher's terminal (ADR 29). The coordinator sees none of it."""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch.core.protocol.command import Streams
from raylaunch.core.protocol.commands import Command

#: Ctrl-D: the end of input.
EOF = b"\x04"


@dataclass(frozen=True)
class TerminalStreams:
    """Which of the launcher's standard streams are its terminal."""

    stdin: bool = False
    outputs: Streams = Streams.NONE

    def __bool__(self) -> bool:
        return self.stdin or bool(self.outputs)


@dataclass(frozen=True)
class Prompt:
    """An agent's report of whether a rank waits for input. It is repeated after each line of input."""

    worker: int
    rank: int
    #: The flags ICANON and ECHO that the rank has set for its stdin. None: it doesn't wait.
    mode: int | None


@dataclass(frozen=True)
class Keys(Command):
    """Write what the user has typed, at most one line, to a rank's stdin."""

    worker: int
    data: bytes

    @property
    def ends_line(self) -> bool:
        """Whether the rank may stop reading after these keys."""
        return self.data.endswith((b"\n", EOF))


@dataclass(frozen=True)
class Resize(Command):
    """Set the size of a node's pseudo-terminals, also of later ones."""

    columns: int
    lines: int
