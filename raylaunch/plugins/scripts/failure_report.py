"""Finds out why a command failed: from its error file, or else from the end of its stderr.

`record` writes the exception of a forked rank into the error file, as torch's `@record` does. Other programs have only
stderr.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import time
from dataclasses import replace

from raylaunch.core.rank.collateral import is_collateral, is_collateral_text, watchdog_ending
from raylaunch.core.system import shared_folders
from raylaunch.errors import TRACEBACK_LIMIT, Ending, EndKind, ending_of

#: How many lines to show of a stderr without a traceback.
_LINES = 20
_TRACEBACK = "Traceback (most recent call last):"
#: torch (2.13) adds this to each line of a traceback once there is a process group.
_PREFIX = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
#: The first line of an exception group's traceback, and the margin of its lines (Python 3.11).
_GROUP = re.compile(r"^ *\+ Exception Group Traceback \(most recent call last\):$", re.MULTILINE)
_GROUP_MARGIN = re.compile(r"^ *[|+] ", re.MULTILINE)
#: Tracebacks that don't end the process: in `__del__`, exit handlers, threads, and child processes of multiprocessing.
_ASIDE = re.compile(
    r"^(Exception ignored |Exception in thread |Process \S+:$).*\nTraceback \(most recent call last\):\n( .*\n)*.*\n?",
    re.MULTILINE,
)


def record(error: BaseException, path: str, *, skip_frames: int) -> None:
    """Write the exception that ends this process into its error file, unless torch's `@record` has done so.

    Args:
        error: the exception.
        path: the error file.
        skip_frames: how many frames at the beginning of the traceback belong to raylaunch.
    """
    ending = ending_of(error, skip_frames=skip_frames)
    extra = {"py_callstack": ending.traceback, "timestamp": str(int(time.time())), "collateral": is_collateral(error)}
    entry = {"message": f"{ending.error_type}: {ending.message}", "extraInfo": extra}
    try:
        with open(path, "x", encoding="utf-8", opener=shared_folders.opener) as file:
            json.dump({"message": entry}, file)
    except OSError:  # the file exists, or the disk is full: stderr has the exception too
        return


def explain_ending(ending: Ending, error_file: str, stderr: str) -> Ending:
    """Add the command's own error report to `ending`, if the command failed by itself. Never raises."""
    by_itself = ending.kind is EndKind.SIGNALED and ending.signal not in (signal.SIGKILL, signal.SIGTERM)
    if ending.kind is not EndKind.EXITED and not by_itself:
        return ending
    return watchdog_ending(ending, stderr) or _recorded(ending, error_file) or _printed(ending, stderr)


def _recorded(ending: Ending, error_file: str) -> Ending | None:
    """Read the error file of torch 2.13 or `record`: {"message": {"message": "Type: text", "extraInfo": {...}}}."""
    try:
        entry = json.loads(shared_folders.read_bytes(error_file))["message"]
    except (OSError, ValueError, KeyError, TypeError):
        return None
    if isinstance(entry, str):  # written by other code
        return replace(ending, message=entry)
    if not isinstance(entry, dict) or not isinstance(entry.get("message"), str):
        return None
    text, extra = entry["message"], entry.get("extraInfo")
    extra = extra if isinstance(extra, dict) else {}
    kind = re.match(r"([\w.]+): ", text)
    return replace(
        ending,
        error_type=kind[1] if kind else "",
        message=text,
        traceback=str(extra.get("py_callstack", "")),
        collateral=bool(extra.get("collateral", is_collateral_text(text))),
    )


def _printed(ending: Ending, stderr: str) -> Ending:
    try:
        with open(stderr, "rb", opener=shared_folders.opener) as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - TRACEBACK_LIMIT))
            text = _PREFIX.sub("", file.read().decode(errors="replace"))
    except OSError:
        return ending
    own = _ASIDE.sub("", text)
    text = own if _TRACEBACK in own else text
    group = max((found.start() for found in _GROUP.finditer(text)), default=-1)
    grouped = group > text.rfind(f"\n{_TRACEBACK}")  # the tracebacks inside a group have a margin
    start = group if grouped else text.rfind(_TRACEBACK)
    shown = text[start:] if start >= 0 else "\n".join(text.splitlines()[-_LINES:])
    lines = [line for line in shown.splitlines() if line.strip()]
    disk = shutil.disk_usage(os.path.dirname(stderr))
    if start < 0 and disk.total and not disk.free:  # the traceback couldn't be written; some file systems report zeros
        lines.append(f"no space is left in the folder of its output, {os.path.dirname(stderr)}")
    if not lines:
        return ending
    if start < 0:
        return replace(ending, message=lines[-1].strip(), traceback=shown)
    if grouped:
        lines = [_GROUP_MARGIN.sub("", line, count=1) for line in lines]
    # The first line without indentation names the exception. Its message follows.
    after = next((number for number, line in enumerate(lines[1:], 1) if not line.startswith(" ")), len(lines) - 1)
    text = "\n".join(lines[after:])
    kind = re.match(r"[\w.]+", lines[after])
    collateral = ending.kind is EndKind.EXITED and is_collateral_text(text)
    return replace(ending, error_type=kind[0] if kind else "", message=text, traceback=shown, collateral=collateral)
