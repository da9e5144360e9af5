"""Computes the time between saves that block training: State's snapshots, and the fallbacks' checkpoints (ADR 32).

Frequent saves waste time on saving, and rare saves waste time on the steps that a failure repeats. Young's formula
(1974) gives the interval with the smallest sum, but it needs the time between failures. That time is estimated from the
generation's age, because a run that fails often has only young generations.

A mirror doesn't block training, but it shares the network with the program's collectives. A pause therefore follows
each mirror.

Each rank has its own clock and measurements, so the callers must make the ranks agree. All durations are in seconds.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import time
from collections.abc import Iterator
from typing import Literal

#: The default interval of State's checkpoints, which don't block training and therefore aren't paced.
SAVE_INTERVAL_SECONDS = 600
#: The argument `save_interval_seconds` of the integrations.
SaveInterval = float | Literal["auto"] | None
#: The time between failures that a fallback assumes in a new generation.
FALLBACK_TIME_BETWEEN_FAILURES = 3600
#: The largest fraction of the time during which regular snapshots are being sent to other nodes.
MIRROR_SHARE = 0.2
#: How long a regular checkpoint may be postponed because the previous snapshot is still being mirrored.
CHECKPOINT_DELAY_SECONDS = 120


def paced_interval(duration: float, *, age: float, initial_time_between_failures: float = 0) -> float:
    """Return the training time until the next save, if a save blocks training for `duration`."""
    time_between_failures = initial_time_between_failures + 2 * age
    return math.sqrt(2 * duration * time_between_failures)


def snapshot_interval(duration: float, *, age: float, overhead: float | str) -> float:
    """Return the training time until the next snapshot.

    `overhead` is the maximum ratio of blocked time to training time. With "every_step", the number of lost steps
    doesn't depend on the machine's speed.
    """
    if overhead == "every_step":
        return 0.0
    return max(duration / float(overhead), paced_interval(duration, age=age))


def pause_after_mirror(duration: float) -> float:
    """Return the time from the end of a mirror to the next mirrored snapshot, if the transfer takes `duration`."""
    return duration / MIRROR_SHARE - duration


def fallback_interval(duration: float | None, *, age: float) -> float:
    """Return the training time until a fallback's next checkpoint. `duration` is None until a checkpoint is timed."""
    if duration is None:
        return SAVE_INTERVAL_SECONDS
    return paced_interval(duration, age=age, initial_time_between_failures=FALLBACK_TIME_BETWEEN_FAILURES)


class FallbackTimer:
    """Tells a fallback when a checkpoint is due on this rank's clock. Only the interval "auto" is paced."""

    def __init__(self, save_interval_seconds: SaveInterval) -> None:
        self._save_interval_seconds = math.inf if save_interval_seconds is None else save_interval_seconds
        self._duration: float | None = None
        self._interval_began_at = generation_age()

    def due_at(self) -> float:
        """Return the time of the next checkpoint on the monotonic clock."""
        interval = self._save_interval_seconds
        if interval == "auto":
            interval = fallback_interval(self._duration, age=self._interval_began_at)
        seconds_left = self._interval_began_at + interval - generation_age()
        return time.monotonic() + seconds_left

    def begin_interval(self) -> None:
        self._interval_began_at = generation_age()

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """Time the checkpoint that the `with` block writes."""
        started_at = generation_age()
        yield
        self._duration = generation_age() - started_at


def generation_age() -> float:
    """Return the time since this process first called this function, which happens when its first training run begins.

    Each generation has new processes. The age of the process would be wrong, because a spare may have waited for days.
    """
    began_at = _time_of_first_call(os.getpid())
    return time.monotonic() - began_at


@functools.cache
def _time_of_first_call(_pid: int) -> float:
    """The argument keeps a forked process from using its parent's cached result."""
    return time.monotonic()
