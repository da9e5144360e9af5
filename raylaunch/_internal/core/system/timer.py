"""A timer for blocks of code that may take unexpectedly long."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator


@contextlib.contextmanager
def calling_if_slow(callback: Callable[[], object], *, seconds: float) -> Iterator[None]:
    """Call `callback` once, in another thread, if the block hasn't ended after `seconds`."""
    timer = threading.Timer(seconds, callback)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()  # Neither the thread nor a late message may outlive the block.
