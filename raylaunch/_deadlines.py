"""`Deadline` limits a wait that consists of several calls or polls. Every layer may import this module."""

from __future__ import annotations

import time
from collections.abc import Iterator


class Deadline:
    """The moment that lies `seconds` after the creation of this object, on the monotonic clock.

    A deadline of 0 seconds has already passed, and one of `math.inf` never passes. `min` selects the earliest deadline.
    """

    def __init__(self, seconds: float) -> None:
        self._at = time.monotonic() + seconds

    def __lt__(self, other: Deadline) -> bool:
        return self._at < other._at

    @property
    def has_passed(self) -> bool:
        return time.monotonic() >= self._at

    @property
    def remaining(self) -> float:
        """The seconds until the deadline, or 0 if it has passed."""
        return max(0.0, self._at - time.monotonic())

    @property
    def overdue(self) -> float:
        """The seconds since the deadline, or 0 if it hasn't passed."""
        return max(0.0, time.monotonic() - self._at)

    def polls(self, interval: float) -> Iterator[None]:
        """Yield at once, and then after each sleep of `interval` seconds, until the deadline has passed.

        Every sleep is followed by a poll, so a process that was suspended in its sleep looks again before it gives up.
        """
        yield
        while not self.has_passed:
            time.sleep(interval)
            yield
