"""Signals that end a launcher: each one raises an exception, which stops the run before the process ends."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from types import FrameType

from raylaunch.core.driver.signals import forwarded, one_request
from raylaunch.errors import signal_name


class Stopped(SystemExit):
    """Raised when a signal ends the launcher. The exit code is 128 + the signal's number."""

    def __init__(self, number: int) -> None:
        super().__init__(128 + number)
        self.name = signal_name(number)


def interrupt(number: int) -> BaseException:
    """Return the command's exception for a signal: KeyboardInterrupt for Ctrl-C, `Stopped` for any other."""
    return KeyboardInterrupt() if number == signal.SIGINT else Stopped(number)


@contextlib.contextmanager
def raise_on_signals(
    numbers: Sequence[signal.Signals], exception_for: Callable[[int], BaseException] = interrupt
) -> Iterator[Callable[[], None]]:
    """Within the block, make these signals raise what `exception_for` returns. Only works on the main thread.

    The ranks of a run that this stops get the same signal, as under torchrun.
    A SIGHUP that is ignored, as under `nohup`, stays ignored, so that the run survives the end of its terminal.

    Yields a function that installs the handlers again. It is needed after ray.init (2.60), which installs its own
    SIGTERM handler; that one aborts the process three seconds after the signal.
    """
    if threading.current_thread() is not threading.main_thread():
        yield lambda: None
        return

    @one_request
    def handle(number: int, _frame: FrameType | None) -> None:
        raise forwarded(exception_for(number), number)

    def install() -> None:
        for number in before:
            signal.signal(number, handle)

    before = {number: signal.getsignal(number) for number in numbers}
    if before.get(signal.SIGHUP) is signal.SIG_IGN:
        del before[signal.SIGHUP]
    install()
    try:
        yield install
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
