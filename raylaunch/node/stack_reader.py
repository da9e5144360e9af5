"""Reads the Python stacks of a rank's process, which also works while it waits in C code or holds the GIL.

The rank writes them to a file when it gets a signal (`rank/progress.py`).
"""

from __future__ import annotations

import os
import re
import time
from pathlib import Path

from raylaunch.protocol.control_page import PROBE_SIGNAL, STACKS_SIGNAL
from raylaunch.protocol.linux import STATE, stat_fields

#: How long a rank may take to write its stacks, in seconds.
STACKS_SECONDS = 0.5
#: Files that aren't the user's own.
_PACKAGE = re.escape(str(Path(__file__).parents[1]))
_LIBRARY = re.compile(rf"/(site|dist)-packages/|/lib/python3|^{_PACKAGE}/|^<")
_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)


def read_stacks(pid: int, path: Path) -> str:
    """Return the stacks of a process, or the reason why there are none. "": it has ended, or is in a debugger.

    `path`: the file to which it writes them.
    """
    try:
        fields = stat_fields(pid)
        if fields and fields[STATE] == b"T":
            return "a stopped process (SIGSTOP)"
        if not fields or not _handles(pid, STACKS_SIGNAL):
            return ""
        if fields[STATE] == b"D":
            return "a system call that doesn't return, as when a file system doesn't answer"
        path.write_bytes(b"")
        os.kill(pid, STACKS_SIGNAL)
        text, until = "", time.monotonic() + STACKS_SECONDS
        while time.monotonic() < until and (not text or text != path.read_text(errors="replace")):
            text = path.read_text(errors="replace")
            time.sleep(0.02)
    except (OSError, ValueError):  # it has ended
        return ""
    return text or "an unknown place: it could not write its stacks"


def probe_main_thread(pid: int) -> bool:
    """Signal the main thread to set `ControlPage.awake` when it next runs Python code. Return whether that was done.

    Call this after `read_stacks`: if two signals are pending, Linux delivers one to another thread.
    """
    try:
        if handles := _handles(pid, PROBE_SIGNAL):
            os.kill(pid, PROBE_SIGNAL)
    except OSError:  # it has ended
        return False
    return handles


def _handles(pid: int, signal: int) -> bool:
    """Return whether it is safe to send a signal: the process has a handler for it, and isn't being traced."""
    status = Path(f"/proc/{pid}/status").read_text()
    caught = re.search(r"SigCgt:\s+(\w+)", status)
    traced = re.search(r"TracerPid:\s+[1-9]", status)
    return caught is not None and not traced and bool(int(caught[1], 16) & 1 << (signal - 1))


def main_thread(stacks: str) -> str:
    """Return the stack of the main thread, which faulthandler (Python 3.10 to 3.13) writes last."""
    return stacks.rstrip().rpartition("\n\n")[2]


def place_of(stacks: str) -> tuple[str, bool]:
    """Return where the main thread is, and whether it waits there for other ranks."""
    frames = _FRAME.findall(main_thread(stacks))
    if not frames:
        return stacks.strip().partition("\n")[0], False
    own = [frame for frame in frames if not _LIBRARY.search(frame[0])]
    file, line, function = (own or frames)[0]
    frames = frames[: frames.index(own[0])] if own else frames  # what the user's code has called
    called = [name for path, _, name in frames if "/torch/distributed/" in path and name != "wrapper"]
    if any(name == "_engine_run_backward" for *_, name in frames):
        called = ["backward"]
    if any(path.endswith("/raylaunch/rank/step_loop.py") for path, *_ in frames):
        called = ["between_steps"]
    where = f"{os.path.basename(file)}:{line}"
    return (f"{called[-1]} ({where})", True) if called else (f"{function} ({where})", False)
