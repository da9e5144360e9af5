"""Decides how many steps lie between two snapshots. Times are in seconds."""

from __future__ import annotations

import math
import statistics
from collections import deque
from typing import NamedTuple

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


def interval(times: Times, overhead: float) -> int:
    """Return the fewest steps between snapshots for which these cost at most `overhead` of the steps' time.

    A snapshot costs its copy, and the wait for the background work of the snapshot before it.
    """
    if not times.step:
        return 1
    if not overhead:
        return max(1, int(POLL_INTERVAL / times.step))
    seconds = max(times.copy / overhead, (times.copy + times.background) / (1 + overhead))
    return max(1, math.ceil(seconds / times.step))
