"""Waits of the caller's thread that `ray.cancel` can end.

Ray 2.60 cancels a task by `_thread.interrupt_main`, which sends no signal: a thread that waits for a lock doesn't wake
up, and gets its KeyboardInterrupt only when the wait ends. For an actor's task, Ray only sets a flag.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Collection
from concurrent import futures
from typing import Any, TypeVar

import ray
import ray.exceptions

#: How long a wait may last before the thread checks whether it was cancelled, in seconds.
POLL_INTERVAL = 0.2

T = TypeVar("T")


class InterruptibleFuture(futures.Future[T]):
    """A future whose waiting ends if the waiting task is cancelled."""

    def result(self, timeout: float | None = None) -> T:
        """See `concurrent.futures.Future`."""
        wait([self], timeout)
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """See `concurrent.futures.Future`."""
        wait([self], timeout)
        return super().exception(0)


def wait(pending: Collection[futures.Future[Any]], seconds: float | None = None) -> None:
    """Wait until all futures are done or cancelled, or for `seconds`. Raises if the waiting task is cancelled."""
    until = math.inf if seconds is None else time.monotonic() + seconds
    while not all(future.done() for future in pending) and (left := until - time.monotonic()) > 0:
        futures.wait(pending, min(left, POLL_INTERVAL))
        raise_if_cancelled()


def raise_if_cancelled() -> None:
    """Raise `TaskCancelledError` in an actor's task that has been cancelled. Other tasks get a KeyboardInterrupt."""
    cancelled = False
    if ray.is_initialized():  # otherwise Ray 2.60 would start a new session
        context = ray.get_runtime_context()
        with contextlib.suppress(RuntimeError):  # in a driver, or in an async actor
            cancelled = context.is_canceled() and context.get_actor_id() is not None
    if cancelled:
        raise ray.exceptions.TaskCancelledError
