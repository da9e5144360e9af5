"""Signal handling in the driver, used by `runner.py` and by the `raylaunch run` command line.

The first SIGINT or SIGTERM stops a run gracefully, and a second signal kills the ranks. However, some tools deliver one
request as two signals. For example, `timeout` signals both its child and the child's process group. The handlers are
therefore debounced: signals that arrive within a second count as one request.

SIGUSR1 announces a preemption, so that the ranks can save a checkpoint.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType

#: After a signal has been handled, further signals are ignored for this many seconds.
DEBOUNCE_SECONDS = 1.0

Handler = Callable[[int, FrameType | None], object]


def debounce(handler: Handler) -> Handler:
    """Wrap a signal handler so that it is called at most once in `DEBOUNCE_SECONDS`."""
    last_handled_at = -DEBOUNCE_SECONDS

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal last_handled_at
        if time.monotonic() - last_handled_at >= DEBOUNCE_SECONDS:
            last_handled_at = time.monotonic()
            handler(number, frame)

    return handle


def with_forwarded_signal(interrupt: BaseException, number: int) -> BaseException:
    """Attach a signal number to the exception that a signal handler is about to raise, and return the exception.

    If the exception stops a run, the ranks receive this signal instead of SIGTERM.
    """
    vars(interrupt)["forwarded_signal"] = number
    return interrupt


def is_from_signal(interrupt: BaseException) -> bool:
    """Return whether an exception is of a kind that the handlers of SIGINT and SIGTERM raise."""
    return isinstance(interrupt, (KeyboardInterrupt, SystemExit)) or "forwarded_signal" in vars(interrupt)


def signal_for_ranks(interrupt: BaseException) -> int:
    """Return the signal number that is attached to an exception, or SIGTERM if there is none."""
    return int(vars(interrupt).get("forwarded_signal", signal.SIGTERM))


@contextlib.contextmanager
def debounce_stop_signals() -> Iterator[None]:
    """Debounce the existing handlers of SIGINT and SIGTERM for the duration of the block.

    This has no effect outside the main thread, because Python only lets the main thread change signal handlers.
    """
    handlers: dict[signal.Signals, Handler] = {}
    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGINT, signal.SIGTERM):
            current_handler = signal.getsignal(number)
            if callable(current_handler):
                handlers[number] = current_handler

    for number, handler in handlers.items():
        signal.signal(number, debounce(handler))

    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def interrupt_deferred() -> Iterator[None]:
    """Postpone the SIGINT handler until the block exits. This also postpones `ray.cancel`, which uses that handler."""
    handler = signal.getsignal(signal.SIGINT)
    frames: list[FrameType | None] = []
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
def handle_preemption_signal(announce: Callable[[], None]) -> Iterator[None]:
    """Call `announce` on SIGUSR1 for the duration of the block, unless the program handles that signal itself.

    Batch systems can send SIGUSR1 shortly before they terminate a job, for example with `sbatch --signal=USR1@120`.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    # The program of a job's cluster starts with the signal ignored, so that an early signal doesn't kill the program.
    previous_handler = signal.getsignal(signal.SIGUSR1)
    can_install_handler = is_main_thread and previous_handler in (signal.SIG_DFL, signal.SIG_IGN)
    if can_install_handler:
        signal.signal(signal.SIGUSR1, debounce(lambda *_: announce()))
    try:
        yield
    finally:
        if can_install_handler:
            signal.signal(signal.SIGUSR1, previous_handler)
