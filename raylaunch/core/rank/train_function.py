"""Calls train_fn in a rank, and turns its end into an `Ending`."""

from __future__ import annotations

import signal
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn

from raylaunch.core.pickling.pickled_call import Dumps, NoRetry, PayloadError
from raylaunch.core.rank.collateral import is_collateral
from raylaunch.core.rank.process_group import CannotJoinError, DeviceError
from raylaunch.errors import UNHEALTHY, Ending, EndKind, ending_of
from raylaunch.exception_pickling import pickle_exception


class Terminated(SystemExit):
    """Raised in train_fn by SIGTERM. Like sys.exit, it ends the function."""


def run_function(call: Callable[[], Any], *, no_retry: NoRetry = (), dumps: Dumps) -> tuple[Ending, Any, bytes | None]:
    """Make the call. Returns how it ended, its value, and its pickled exception if that can be sent. Never raises.

    SIGTERM raises `Terminated` in it, so that it can clean up.
    """
    terminated = False

    def terminate(number: int, _: FrameType | None) -> NoReturn:
        nonlocal terminated
        terminated = True
        raise Terminated(128 + number)

    before = signal.signal(signal.SIGTERM, terminate)
    try:
        return Ending(EndKind.RETURNED), call(), None
    except BaseException as raised:  # also SystemExit and KeyboardInterrupt
        error, own_frames = raised, 1
        if isinstance(raised, Terminated) and raised.__context__ is not None:
            # SIGTERM came while another exception propagated: report that one. It was raised below this frame.
            error, own_frames = raised.__context__, 0
        collateral = is_collateral(error)
        # gloo's errors about a lost peer are RuntimeErrors, but not those that the user means by `no_retry`.
        fatal = isinstance(error, no_retry) and not collateral
        ending = ending_of(error, collateral=collateral, fatal=fatal, skip_frames=own_frames)
        if terminated and ending.kind is EndKind.EXITED:
            ending = Ending(EndKind.SIGNALED, signal=signal.SIGTERM)
        return ending, None, None if ending.kind is EndKind.RETURNED else pickle_exception(error, dumps)
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL if before is None else before)


def ending_before_call(error: BaseException) -> Ending:
    """Return the `Ending` of a rank that could not load its function or join the process group."""
    ending = ending_of(error, collateral=is_collateral(error))
    if not isinstance(error, (PayloadError, CannotJoinError, DeviceError)):
        return ending
    fatal = not isinstance(error, DeviceError)
    return Ending(EndKind.CANNOT_WORK, None, None, UNHEALTHY, ending.message, ending.traceback, fatal=fatal)
