"""The event by which an agent tells the coordinator which paths match `{latest:GLOB}`."""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch.core.protocol.events import Event


@dataclass(frozen=True)
class Match:
    """A file or folder that matches the pattern of a `{latest:GLOB}`."""

    path: str
    #: The time of its latest change, in nanoseconds of its file system's clock.
    changed: int


@dataclass(kw_only=True)
class LatestFound(Event):
    """Rank 0's worker has looked up `RunSpec.latest`. `matches`: the newest few of each pattern, the newest first."""

    generation: int
    matches: tuple[tuple[Match, ...], ...]
