"""Protects the processes that a user's program forks, such as the workers of a `multiprocessing.Pool` or a loader.

A fork of a rank or of the driver inherits two things that it wouldn't have under `mp.spawn`:

- **Signal handlers** that raylaunch has installed, or that Ray has installed for raylaunch. A pool ends its workers
  with SIGTERM. Python runs a handler only between two bytecodes, so a worker that is just about to wait for a lock
  misses the signal, and the pool never closes. A fork therefore gets the program's own handlers back.
- **Ray's objects in the garbage.** If the fork finalizes an actor's handle, it writes into its parent's connection to
  Ray, and the parent's next call hangs (Ray 2.60). Releasing a run's objects at its end wouldn't suffice, because a
  program may fork during a run, and Ray Data has such objects too. A fork therefore never collects the objects that it
  has inherited, as the documentation of `gc.freeze` recommends.

Importing this module registers the hooks for `os.fork`.
"""

from __future__ import annotations

import functools
import gc
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

#: Each signal whose handler was replaced, with the new and the previous handler. The latest replacement comes last.
_replacements: list[tuple[int, Any, Any]] = []
_forking_thread = threading.local()


def restore_in_forks(number: int, previous_handler: Any) -> Callable[[], None]:
    """Give forks `previous_handler` instead of the signal's current handler. The result is a function to undo this.

    If the program installs a handler of its own later, forks inherit that handler as usual.
    """
    replacement = (number, signal.getsignal(number), previous_handler)
    _replacements.append(replacement)
    return functools.partial(_replacements.remove, replacement)


def _block_sigterm() -> None:
    """Keep an early SIGTERM pending. Python discards the signals that a new fork catches before its hooks have run."""
    _forking_thread.must_unblock = signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [])
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock_sigterm() -> None:
    if getattr(_forking_thread, "must_unblock", False):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _prepare_fork() -> None:
    if "ray" in sys.modules:
        gc.freeze()
    for number, handler, previous_handler in reversed(_replacements):
        # `signal.getsignal` returns None for any handler that C code has installed.
        if handler is not None and signal.getsignal(number) is handler:
            signal.signal(number, previous_handler or signal.SIG_DFL)
    _unblock_sigterm()


if sys.platform == "linux":  # Other systems import this module before raylaunch refuses them.
    os.register_at_fork(before=_block_sigterm, after_in_parent=_unblock_sigterm, after_in_child=_prepare_fork)
