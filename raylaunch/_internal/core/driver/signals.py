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
from collections.abc import Callable, Iterator, Mapping
from types import FrameType

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.system.user_forks import restore_in_forks

#: After a signal has been handled, further signals are ignored for this many seconds.
DEBOUNCE_SECONDS = 1.0

Handler = Callable[[int, FrameType | None], object]


def debounce(handler: Handler) -> Handler:
    """Wrap a signal handler so that it is called at most once in `DEBOUNCE_SECONDS`."""
    ignore_until = Deadline(0)

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal ignore_until
        if ignore_until.has_passed:
            ignore_until = Deadline(DEBOUNCE_SECONDS)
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
def replace_handlers(handlers: Mapping[signal.Signals, Handler | signal.Handlers]) -> Iterator[None]:
    """Install signal handlers for the duration of the block. If SIGHUP is ignored, as under `nohup`, it stays ignored.

    This has no effect outside the main thread, because Python only lets the main thread change signal handlers.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    with contextlib.ExitStack() as undo:
        for number, handler in handlers.items():
            previous_handler = signal.getsignal(number)  # The result is None for a handler that C code has installed.
            is_under_nohup = number == signal.SIGHUP and previous_handler is signal.SIG_IGN
            if is_main_thread and not is_under_nohup:
                undo.callback(signal.signal, number, signal.SIG_DFL if previous_handler is None else previous_handler)
                signal.signal(number, handler)
                if callable(handler):  # A signal that is ignored is meant to stay ignored in children.
                    undo.callback(restore_in_forks(number, previous_handler))
        yield


def debounce_stop_signals() -> contextlib.AbstractContextManager[None]:
    """Debounce the existing handlers of SIGINT and SIGTERM for the duration of the block."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    return replace_handlers({number: debounce(handler) for number, handler in handlers.items() if callable(handler)})


@contextlib.contextmanager
def interrupt_deferred() -> Iterator[None]:
    """Postpone the SIGINT handler until the block exits. This also postpones `ray.cancel`, which uses that handler."""
    handler = signal.getsignal(signal.SIGINT)
    frames: list[FrameType | None] = []
    if not callable(handler):
        yield
        return

    try:
        with replace_handlers({signal.SIGINT: lambda _, frame: frames.append(frame)}):
            yield
    finally:
        if frames:
            handler(signal.SIGINT, frames[0])


def handle_preemption_signal(announce: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
    """Call `announce` on SIGUSR1 for the duration of the block, unless the program handles that signal itself.

    Batch systems can send SIGUSR1 shortly before they terminate a job, for example with `sbatch --signal=USR1@120`.
    """
    # The program of a job's cluster starts with the signal ignored, so that an early signal doesn't kill the program.
    has_own_handler = signal.getsignal(signal.SIGUSR1) not in (signal.SIG_DFL, signal.SIG_IGN)
    if has_own_handler:
        return contextlib.nullcontext()
    return replace_handlers({signal.SIGUSR1: debounce(lambda *_: announce())})
