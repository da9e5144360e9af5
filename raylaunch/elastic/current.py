"""The launcher of this process's rank, with its events and its steps."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from raylaunch.context import get_context, step_loop
from raylaunch.elastic.rank_info import RankInfo
from raylaunch.elastic.run_events import Events
from raylaunch.protocol.request_client import RequestClient
from raylaunch.rank.step_loop import StepLoop


@dataclass(frozen=True)
class LauncherState:
    """A launcher, and the events and steps of the launch that this process belongs to."""

    launcher: RankInfo
    loop: StepLoop
    events: Events

    @classmethod
    def of(cls, launcher: RankInfo, loop: StepLoop) -> LauncherState:
        """Return the state for the steps of this process."""
        return cls(launcher, loop, Events(loop.client))


_current: LauncherState | None = None


def current() -> LauncherState | None:
    """Return the current launcher of this process; None outside a launch."""
    return _current


def state_of(launcher: RankInfo, client: RequestClient, *, launching: bool) -> LauncherState:
    """Return the state that a launcher's properties use.

    All launchers in a rank share the rank's state, except a launcher that starts its own launch there.
    """
    if _current is not None and not (launching and client is not _current.loop.client):
        return _current
    path = get_context().rank_file  # of a rank that `raylaunch.run` has started
    return LauncherState.of(launcher, StepLoop(client) if launching or path is None else step_loop(path))


@contextmanager
def entered(launcher: RankInfo, loop: StepLoop) -> Iterator[None]:
    """Make `launcher` this process's current launcher during the block."""
    global _current  # noqa: PLW0603 - the process is the rank
    before, _current = _current, LauncherState.of(launcher, loop)
    try:
        yield
    finally:
        _current = before
