"""The messages of a check, which pass directly between an agent and the driver."""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch._internal.core.protocol.commands import Command


@dataclass(frozen=True)
class ProbeCreated:
    """Asks the driver to look for the file `probe`, and to reply to the agent of `node`."""

    probe: str
    node: str


@dataclass(frozen=True)
class ProbeResult(Command):
    """The driver's reply to `ProbeCreated`."""

    probe: str
    is_visible: bool


@dataclass(frozen=True)
class UnsharedPath:
    """Tells the driver that it doesn't see the files that `host` writes to `path`."""

    path: str
    host: str
