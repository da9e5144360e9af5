"""Signal handlers of the driver: SIGUSR1 announces a preemption, and two stop signals within a second count as one.

`timeout` sends a signal to its child and another one to the child's process group. Without this module the second
signal would be a second request, which ends the ranks without time to clean up.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType

#: A signal that follows another one within this many seconds is the same request.
ONE_REQUEST_SECONDS = 1.0

Handler = Callable[[int, FrameType | None], object]


def one_request(handler: Handler) -> Handler:
    """Return a handler that calls `handler` once for each request."""
    last = -ONE_REQUEST_SECONDS

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal last
        if time.monotonic() - last >= ONE_REQUEST_SECONDS:
            last = time.monotonic()
            handler(number, frame)

    return handle


def forwarded(interrupt: BaseException, number: int) -> BaseException:
    """Return a signal handler's exception, marked so that the ranks of the run that it stops get the same signal."""
    vars(interrupt)["forwarded_signal"] = number
    return interrupt


def signal_for_ranks(interrupt: BaseException) -> int:
    """Return the signal that stops the ranks after this exception in the driver."""
    return int(vars(interrupt).get("forwarded_signal", signal.SIGTERM))


@contextlib.contextmanager
def requests_counted() -> Iterator[None]:
    """In the block, call the existing handlers of SIGINT and SIGTERM once for each request.

    It only has an effect on the main thread: Python calls signal handlers there, and only there can they be changed.
    """
    handlers: dict[signal.Signals, Handler] = {}
    if threading.current_thread() is threading.main_thread():
        found = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
        handlers = {number: handler for number, handler in found.items() if callable(handler)}
    for number, handler in handlers.items():
        signal.signal(number, one_request(handler))
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def interrupt_deferred() -> Iterator[None]:
    """Call the handler of SIGINT, which `ray.cancel` calls too, only after the block."""
    handler, frames = signal.getsignal(signal.SIGINT), []
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield
        return
    signal.signal(signal.SIGINT, lambda _, frame: frames.append(frame))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        if frames:
            handler(signal.SIGINT, frames[0])


@contextlib.contextmanager
def preemption_noticed(announce: Callable[[], None]) -> Iterator[None]:
    """In the block, SIGUSR1 calls `announce`, unless the program handles that signal itself.

    Batch systems send it before the end of a job, for example with `sbatch --signal=USR1@120`.
    """
    free = threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL
    if free:
        signal.signal(signal.SIGUSR1, lambda *_: announce())
    try:
        yield
    finally:
        if free:
            signal.signal(signal.SIGUSR1, signal.SIG_DFL)
