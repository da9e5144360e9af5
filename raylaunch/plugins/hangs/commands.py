"""The command by which the coordinator has the driver save the stacks of a hung generation."""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch.core.protocol.commands import Command


@dataclass(frozen=True, kw_only=True)
class KeepStacks(Command):
    """Write the stacks of a generation's ranks to its log folder. Precedes any command that kills them."""

    generation: int
    text: str
