"""Threads that the user's program doesn't notice."""

from __future__ import annotations

import _thread
import signal
from collections.abc import Callable


def start_hidden_thread(function: Callable[..., object], *arguments: object) -> None:
    """Call a function in a new daemon thread that is absent from `threading.enumerate()`, and receives no signals.

    A program may join all threads that it can see, or wait for a signal with `sigwait`. The function must not call
    `threading.current_thread`, as logging does, because that would register the thread.
    """
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # The new thread inherits it.
    try:
        _thread.start_new_thread(_run, (function, arguments))
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _run(function: Callable[..., object], arguments: tuple[object, ...]) -> None:
    """Give each hidden thread an outermost frame in this module, by which a dump of the stacks can omit it."""
    function(*arguments)
