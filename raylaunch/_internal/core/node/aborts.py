"""Explains why torch has aborted a rank with SIGABRT. The agent calls `explain_abort` after the rank has died.

Neither torch's NCCL watchdog nor the thread that receives gloo's messages can raise a Python exception. Both threads
print their reason to stderr, and then abort the process.
"""

from __future__ import annotations

import re
import traceback
from dataclasses import replace

from raylaunch._internal.core.protocol.exit_record import crash_stack
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.classification import watchdog_ending
from raylaunch._internal.failures.endings import Ending
from raylaunch._internal.failures.signals import SIGABRT
from raylaunch._internal.own_code import is_own_code

#: The size of the tail of stderr that is searched. It is large because stack dumps follow the reason.
_SEARCH_BYTES = 200_000
#: The C++ runtime prints this line if gloo has received more data than the rank's collective expects (torch 2.13).
#: In an actor, Ray 2.60 continues the line with the path of a C++ frame.
_GLOO_MISMATCH = re.compile(r"what\(\): .*(op\.preamble\.length <= op\.nbytes[^/\n]*)")
#: A frame in the format of faulthandler.
_FRAME = re.compile(r'File "(.*)", line (\d+) in (.*)')
#: The files that call the user's function or script. All frames further out belong to raylaunch or Ray.
_CALLERS = ("/workers/function_rank.py", "/workers/forks/rank_fork.py")


def explain_abort(ending: Ending, stderr_path: str, crash_dump: str) -> Ending | None:
    """Return a copy of `ending` that says why torch has aborted the process, or None if torch hasn't done so.

    `crash_dump` is the text that faulthandler has written to the exit record.
    """
    if ending.signal != SIGABRT:
        return None

    stderr = shared_folders.read_tail(stderr_path, max_bytes=_SEARCH_BYTES)
    mismatch = _GLOO_MISMATCH.search(stderr)
    if mismatch is None:
        return watchdog_ending(ending, stderr)

    # A program may have directed faulthandler to stderr, as torch's `@record` does.
    frames = _program_frames(crash_stack(crash_dump or stderr))
    own_frames = [frame for frame in frames if is_own_code(frame.filename)]
    location = f", and this rank was at {own_frames[-1].filename}:{own_frames[-1].lineno}" if own_frames else ""
    message = (
        f"the ranks have probably called different collectives{location}. All ranks must call the same collectives in"
        f' the same order, with matching sizes. gloo says: "{mismatch[1].strip()}"'
    )
    stack = "".join(["Traceback (most recent call last):\n", *traceback.format_list(frames)]) if frames else ""
    return replace(ending, message=message, traceback=stack, _cause=Cause.MISMATCH)


def _program_frames(stack: str) -> list[traceback.FrameSummary]:
    """Return the program's part of a stack that faulthandler has written, beginning with the outermost frame."""
    frames = []
    for path, line, function in _FRAME.findall(stack):
        if path.endswith(_CALLERS):
            break
        frames.append(traceback.FrameSummary(path, int(line), function))
    return frames[::-1]
