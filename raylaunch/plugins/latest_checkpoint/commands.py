"""The commands by which the coordinator has the agents look up and replace `{latest:GLOB}`."""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch.core.protocol.commands import WorkersCommand


@dataclass(frozen=True, kw_only=True)
class FindLatest(WorkersCommand):
    """Find the matches of `RunSpec.latest` in rank 0's worker. Response: `LatestFound`, or a failure."""

    generation: int


@dataclass(frozen=True, kw_only=True)
class UseLatest(WorkersCommand):
    """Start the ranks of a command, with these paths for its placeholders. None: nothing matches."""

    paths: tuple[str | None, ...]
