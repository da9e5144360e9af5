"""Determines why the user's script or executable failed, so that the user sees more than an exit code.

The best source is the rank's error file (TORCHELASTIC_ERROR_FILE). When a forked script raises an exception, the rank
calls `write_error_file`, which writes the same format as torch's `@record` decorator. After the rank has exited, the
node agent calls `explain_ending`, which reads the file. Other programs may write no error file, so `explain_ending`
falls back to the last traceback in the rank's stderr.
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

#: The number of lines to show from the end of stderr if it contains no traceback.
_TAIL_LINES = 20
_TRACEBACK = "Traceback (most recent call last):"
#: torch (2.13) adds this to each line of a traceback once there is a process group.
_RANK_PREFIX = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
#: The first line of an exception group's traceback, and the margin of its lines (Python 3.11).
_GROUP_HEADER = re.compile(r"^ *\+ Exception Group Traceback \(most recent call last\):$", re.MULTILINE)
_GROUP_MARGIN = re.compile(r"^ *[|+] ", re.MULTILINE)
#: Matches tracebacks that are not fatal to the process: those from `__del__`, exit handlers, threads, and child
#: processes of multiprocessing.
_NON_FATAL_TRACEBACK = re.compile(
    r"^(Exception ignored |Exception in thread |Process \S+:$).*\nTraceback \(most recent call last\):\n( .*\n)*.*\n?",
    re.MULTILINE,
)


def write_error_file(error: BaseException, path: str, *, skip_frames: int) -> None:
    """Write an uncaught exception to the rank's error file, unless torch's `@record` has done so.

    Args:
        error: the exception.
        path: the error file.
        skip_frames: how many frames at the beginning of the traceback belong to raylaunch.
    """
    ending = ending_of(error, skip_frames=skip_frames)
    extra = {
        "py_callstack": ending.traceback,
        "timestamp": str(int(time.time())),
        "collateral": is_collateral(error),
    }
    entry = {"message": f"{ending.error_type}: {ending.message}", "extraInfo": extra}
    try:
        with open(path, "x", encoding="utf-8", opener=shared_folders.opener) as file:
            json.dump({"message": entry}, file)
    except OSError:  # the file exists, or the disk is full; the exception is also printed to stderr
        return


def explain_ending(ending: Ending, error_file: str, stderr: str) -> Ending:
    """Return `ending` with the error message and traceback from the rank's error file or stderr file.

    If the rank succeeded or was killed from outside, `ending` is returned unchanged. This function never raises.
    """
    crashed = ending.kind is EndKind.SIGNALED and ending.signal not in (signal.SIGKILL, signal.SIGTERM)
    if ending.kind is not EndKind.EXITED and not crashed:
        return ending
    return (
        watchdog_ending(ending, stderr)
        or _explain_from_error_file(ending, error_file)
        or _explain_from_stderr(ending, stderr)
    )


def _explain_from_error_file(ending: Ending, error_file: str) -> Ending | None:
    """Return `ending` with the details from the error file, or None if the file is missing or malformed.

    In torch 2.13, the format is `{"message": {"message": "Type: text", "extraInfo": {...}}}`.
    """
    try:
        entry = json.loads(shared_folders.read_bytes(error_file))["message"]
    except (OSError, ValueError, KeyError, TypeError):
        return None
    if isinstance(entry, str):  # a simpler format, which other tools write
        return replace(ending, message=entry)
    if not isinstance(entry, dict) or not isinstance(entry.get("message"), str):
        return None

    text = entry["message"]
    extra = entry.get("extraInfo")
    if not isinstance(extra, dict):
        extra = {}
    type_match = re.match(r"([\w.]+): ", text)
    return replace(
        ending,
        error_type=type_match[1] if type_match else "",
        message=text,
        traceback=str(extra.get("py_callstack", "")),
        collateral=bool(extra.get("collateral", is_collateral_text(text))),
    )


def _add_traceback(ending: Ending, traceback: str, *, is_group: bool) -> Ending:
    """Return `ending` with a printed traceback, and with the exception's type and message parsed from it."""
    lines = [line for line in traceback.splitlines() if line.strip()]
    if is_group:
        lines = [_GROUP_MARGIN.sub("", line, count=1) for line in lines]

    # After the header, the first line without indentation names the exception and begins its message.
    unindented_indices = (index for index in range(1, len(lines)) if not lines[index].startswith(" "))
    message_start = next(unindented_indices, len(lines) - 1)
    message = "\n".join(lines[message_start:])
    type_match = re.match(r"[\w.]+", lines[message_start])
    return replace(
        ending,
        error_type=type_match[0] if type_match else "",
        message=message,
        traceback=traceback,
        collateral=ending.kind is EndKind.EXITED and is_collateral_text(message),
    )


def _add_last_lines(ending: Ending, text: str, *, log_directory: str) -> Ending:
    """Return `ending` with the last lines of a stderr output that contains no traceback."""
    tail = "\n".join(text.splitlines()[-_TAIL_LINES:])
    lines = [line for line in tail.splitlines() if line.strip()]

    # A full disk would explain why there is no traceback. Some file systems report zero for all sizes.
    disk = shutil.disk_usage(log_directory)
    if disk.total and not disk.free:
        lines.append(f"no space is left in the rank's log directory, {log_directory}")

    if not lines:
        return ending
    return replace(ending, message=lines[-1].strip(), traceback=tail)


def _explain_from_stderr(ending: Ending, stderr: str) -> Ending:
    """Return `ending` with the last traceback in the rank's stderr file, or else with the file's last lines."""
    try:
        with open(stderr, "rb", opener=shared_folders.opener) as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - TRACEBACK_LIMIT))
            text = _RANK_PREFIX.sub("", file.read().decode(errors="replace"))
    except OSError:
        return ending

    fatal_text = _NON_FATAL_TRACEBACK.sub("", text)
    if _TRACEBACK in fatal_text:
        text = fatal_text

    # The tracebacks inside an exception group are indented, so `rfind` sees only those outside of groups.
    groups = list(_GROUP_HEADER.finditer(text))
    if groups and groups[-1].start() > text.rfind(f"\n{_TRACEBACK}"):
        return _add_traceback(ending, text[groups[-1].start() :], is_group=True)
    if _TRACEBACK in text:
        return _add_traceback(ending, text[text.rfind(_TRACEBACK) :], is_group=False)
    return _add_last_lines(ending, text, log_directory=os.path.dirname(stderr))
