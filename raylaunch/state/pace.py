"""Measures what `State` costs, and decides how many steps lie between two snapshots. Times are in seconds."""

from __future__ import annotations

import contextlib
import math
import statistics
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from raylaunch.context import step_loop
from raylaunch.core.protocol.control_page import ControlPage

#: How many measurements a median is taken of.
WINDOW = 5
#: Without snapshots, the ranks agree this often on whether a checkpoint is due.
POLL_INTERVAL = 1.0


class Times(NamedTuple):
    """The durations of a step, of the copy that blocks training, and of the work in the background. 0: unknown."""

    step: float = 0.0
    copy: float = 0.0
    background: float = 0.0


class Pace:
    """One rank's recent measurements."""

    def __init__(self) -> None:
        self.steps: deque[float] = deque(maxlen=WINDOW)
        self.copies: deque[float] = deque(maxlen=WINDOW)
        self.backgrounds: deque[float] = deque(maxlen=WINDOW)

    def medians(self) -> Times:
        """Return the typical durations."""
        return Times(*(statistics.median_low(some or [0.0]) for some in (self.steps, self.copies, self.backgrounds)))


class Meter:
    """Writes what is saved, and what that has cost, to a rank's control page. Its agent reports that with the steps."""

    def __init__(self, control_page: Path | None) -> None:
        self._loop = None if control_page is None else step_loop(control_page)
        self._page = ControlPage() if self._loop is None else self._loop.page
        self._snapshot = self._checkpoint = -1
        #: When the last step ended, and for how long training has been blocked since.
        self._stepped_at, self._blocked = 0.0, 0.0

    def begin(self, step: int, total: int | None) -> None:
        """Record that a loop begins at this step. The page may have the figures of another State."""
        self._page.snapshot, self._page.checkpoint, self._page.saves = self._snapshot, self._checkpoint, 1
        self._stepped_at, self._blocked = time.monotonic(), 0.0
        if self._loop is not None and self._loop.is_rank_process:
            self._loop.loaded(step, total)

    def record_snapshot(self, step: int) -> None:
        """Record the step of the last committed snapshot; -1: there is none."""
        self._snapshot = self._page.snapshot = step

    def record_checkpoint(self, step: int) -> None:
        """Record the step of the last committed checkpoint; -1: there is none."""
        self._checkpoint = self._page.checkpoint = step

    @contextlib.contextmanager
    def blocking(self) -> Iterator[None]:
        """Measure a time for which training is blocked. It counts only if a step follows."""
        began = time.monotonic()
        yield
        self._blocked += time.monotonic() - began

    def stepped(self) -> None:
        """Record that a step has finished."""
        now = time.monotonic()
        self._page.loop_seconds += now - self._stepped_at
        self._page.blocked += self._blocked
        self._stepped_at, self._blocked = now, 0.0


def interval(times: Times, overhead: float) -> int:
    """Return the fewest steps between snapshots for which these cost at most `overhead` of the steps' time.

    A snapshot costs its copy, and the wait for the background work of the snapshot before it. An overhead of
    1 is no limit, so that a failure's cost doesn't depend on the machine's speed.
    """
    if not times.step or overhead == 1:
        return 1
    if not overhead:
        return max(1, int(POLL_INTERVAL / times.step))
    seconds = max(times.copy / overhead, (times.copy + times.background) / (1 + overhead))
    return max(1, math.ceil(seconds / times.step))
