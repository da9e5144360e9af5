"""Deliberate waiting in a rank, which hang detection doesn't count as idleness."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

#: Poll interval of `wait_until`, in seconds.
POLL_INTERVAL = 0.02


def wait_until(condition: Callable[[], bool], timeout: float = math.inf) -> bool:
    """Poll `condition` for at most `timeout` seconds, and return its last value.

    A rank that waits here does so on purpose, so it doesn't count as idle (`plugins/hangs/rank.py`).
    """
    deadline = time.monotonic() + timeout
    while not (holds := condition()) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
    return holds
