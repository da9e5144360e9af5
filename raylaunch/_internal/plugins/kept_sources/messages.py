"""The messages that carry the copies between the agents and the driver."""

from __future__ import annotations

import math
from dataclasses import dataclass

from raylaunch._internal.core.protocol.commands import Command


@dataclass(frozen=True, kw_only=True)
class TimesRequested:
    """The agent of `node` has started, and needs a `ReceiveSources` that has `sent_at`."""

    node: str


@dataclass(frozen=True, kw_only=True)
class SourceKept:
    """A worker on `node` has read one of the program's files."""

    node: str
    path: str
    text: bytes


@dataclass(frozen=True, kw_only=True)
class SourceReleased:
    """The program writes or polls this configuration file, or has moved or deleted this directory."""

    path: str


@dataclass(frozen=True, kw_only=True)
class SourcesEdited:
    """These files differ from the copies that a node's workers use."""

    paths: list[str]


@dataclass(frozen=True, kw_only=True)
class ReceiveSources(Command):
    """Gives an agent the run's copies, by path. A new agent gets this command as the plugin's settings."""

    texts: dict[str, bytes]
    #: See `SourceStore.set_times`. All times are on the driver's monotonic clock.
    unedited_at: float
    first_generation_at: float = math.inf
    #: Lets the agent translate the times to its own clock. Settings have None, because an agent's start takes a while.
    sent_at: float | None = None
    #: See `SourceStore.release`.
    released_paths: tuple[str, ...] = ()
