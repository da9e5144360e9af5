"""The signals and the waits of a launcher.

A launcher's signal handlers only record the signal, so no exception can interrupt the launcher's cleanup. The launcher
polls, and reacts to the recorded signals between two polls.
"""

from __future__ import annotations

import contextlib
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from raylaunch._internal.core.driver.signals import debounce, replace_handlers
from raylaunch._internal.job_cluster.ray_node import START_TIMEOUT, RayNode

POLL_INTERVAL = 0.1
#: A long wait is reported after this many seconds, and then at this interval.
FIRST_MESSAGE_SECONDS = 10.0
MESSAGE_INTERVAL = 60.0


class StoppedBeforeStart(Exception):  # noqa: N818 - a stop isn't an error
    """A stop signal has arrived before the job's program has started."""

    def __init__(self, signal_number: int) -> None:
        super().__init__(
            f"{signal.Signals(signal_number).name} before the job had started. If you didn't send the signal, look"
            " for an error in the output of the other launchers"
        )
        self.exit_code = 128 + signal_number


@contextlib.contextmanager
def record_signals(stop_signals: Sequence[signal.Signals]) -> Iterator[deque[int]]:
    """Yield a queue that receives the stop signals. SIGUSR1 is ignored, unless it is a stop signal."""
    received: deque[int] = deque()
    record = debounce(lambda number, _frame: received.append(number))
    with replace_handlers({signal.SIGUSR1: signal.SIG_IGN, **dict.fromkeys(stop_signals, record)}):
        yield received


class Wait:
    """One wait before the job's start, which a stop signal ends, and which tells the user its reason."""

    def __init__(self, signals: deque[int], log: Callable[[str], None]) -> None:
        self._signals = signals
        self._log = log
        self._started_at = time.monotonic()
        self._next_message = FIRST_MESSAGE_SECONDS

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._started_at

    def pause(self, reason: str) -> None:
        """Sleep until the next poll. `reason` completes the message "waiting for ...".

        Raises:
            StoppedBeforeStart: A stop signal has arrived.
        """
        time.sleep(POLL_INTERVAL)
        if self._signals:
            raise StoppedBeforeStart(self._signals[0])
        if self.seconds >= self._next_message:
            self._next_message += MESSAGE_INTERVAL
            self._log(f"waiting for {reason} ({self.seconds:.0f} s so far)")

    def pause_for_start(self, node: RayNode) -> None:
        """Sleep until the next poll while a node is starting. Raises `ConnectionError` if the start has failed."""
        if not node.is_alive():
            raise node.failure("has failed to start")
        if self.seconds > START_TIMEOUT:
            raise node.failure(f"has not started within {START_TIMEOUT:.0f} s")
        self.pause(f"Ray to start in {node.directory}")
