"""The command that the coordinator sends to the driver when a generation hangs."""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch._internal.core.protocol.commands import Command


@dataclass(frozen=True, kw_only=True)
class KeepStacks(Command):
    """Write the ranks' stacks to the generation's log directory.

    The coordinator issues this command before any command that kills the ranks.
    """

    generation: int
    text: str
    #: The driver forwards the command to the agents of these nodes, which save further evidence.
    nodes: tuple[str, ...] = ()
