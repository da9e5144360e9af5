"""The launcher of this process's rank."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raylaunch.elastic.rank_info import RankInfo

_current: RankInfo | None = None


def current() -> RankInfo | None:
    """Return the current launcher of this process; None outside a launch."""
    return _current


@contextmanager
def entered(launcher: RankInfo) -> Iterator[None]:
    """Make `launcher` this process's current launcher during the block."""
    global _current  # noqa: PLW0603 - the process is the rank
    previous = _current
    _current = launcher
    try:
        yield
    finally:
        _current = previous
