"""Tells whether a `break` or an exception is closing a loop's iterator.

The iterator receives `GeneratorExit` in both cases, and `sys.exc_info` doesn't show an exception before its handler
begins. But Python adds a frame to the traceback before it drops that frame's iterators. So an exception is under way
if a traceback points at the frame's current instruction, or if that instruction raises an earlier exception again.
"""

from __future__ import annotations

import dis
import gc
import inspect
import sys
from types import FrameType, TracebackType

_RAISING = ("RERAISE", "RAISE_VARARGS")
#: The instructions at which `GeneratorExit` passes through a generator that is being closed.
_CLOSING = ("YIELD_VALUE", "YIELD_FROM", "RESUME", "RERAISE", "CLEANUP_THROW")
_COMPREHENSIONS = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")


def is_in_comprehension() -> bool:
    """Return whether the frame of a comprehension is running the calling generator, directly or through wrappers.

    Such a frame has the iterator in a variable, which a traceback keeps alive until the exception has been handled.
    """
    frame = sys._getframe(1)  # noqa: SLF001
    while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:
        frame = frame.f_back
        if frame.f_code.co_name in _COMPREHENSIONS:
            return True
    return False


def is_unwinding() -> bool:
    """Return whether an exception is leaving the loop that closes the calling generator. This scans all objects."""
    frame = sys._getframe(1)  # noqa: SLF001 - `inspect.stack` would read source files
    frame = frame.f_back or frame
    while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:  # A wrapper, such as tqdm.
        if _instruction(frame) not in _CLOSING and _has_traceback(frame):
            return True
        frame = frame.f_back
    return _instruction(frame) in _RAISING or _has_traceback(frame)


def _instruction(frame: FrameType) -> str:
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]


def _has_traceback(frame: FrameType) -> bool:
    return any(type(entry) is TracebackType and entry.tb_lasti == frame.f_lasti for entry in gc.get_referrers(frame))
