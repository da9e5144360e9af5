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
from types import TracebackType


def is_unwinding() -> bool:
    """Return whether an exception is leaving the loop that closes the calling generator. This scans all objects."""
    frame = sys._getframe(1)  # noqa: SLF001 - `inspect.stack` would read source files
    while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:  # Skip wrappers such as tqdm.
        frame = frame.f_back
    if dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("RERAISE", "RAISE_VARARGS"):
        return True
    return any(type(entry) is TracebackType and entry.tb_lasti == frame.f_lasti for entry in gc.get_referrers(frame))
