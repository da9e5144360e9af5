"""Reports a failed run: the launcher's exit code, the table of failures, and torch's error files."""

from __future__ import annotations

import contextlib
import datetime as dt
import json
import logging
import os
import signal
import time
from typing import Any

from raylaunch.core.system import shared_folders
from raylaunch.errors import (
    UNHEALTHY,
    ConfigError,
    EndKind,
    Failure,
    NoProgressError,
    RunFailedError,
    RunStoppedError,
    printable,
    signal_name,
)

#: The exit code after `no_progress` generations without progress: another start would fail in the same way.
NO_PROGRESS = 94
#: How many of the last lines of a traceback, or of a rank's stderr, the table shows.
TEXT_LINES = 40
#: How many failures the table shows besides the root cause, which may have caused thousands of others.
MAX_OTHER_FAILURES = 16

logger = logging.getLogger("raylaunch")

#: If it is set, this launcher was started by another launcher, which expects the root cause in that file.
ERROR_FILE_VARIABLE = "TORCHELASTIC_ERROR_FILE"
#: The name of the error file in a rank's folder.
ERROR_FILE_NAME = "error.json"


def exit_code(error: BaseException) -> int:
    """Return the exit code of a launcher that ended with this error.

    94 if the run made no progress; if the root cause has an exit code, that one; 128 + N for signal N; 2 for a
    `ConfigError`; 130 for Ctrl-C and `raylaunch stop`; otherwise 1.
    """
    if isinstance(error, ConfigError):
        return 2
    if isinstance(error, (KeyboardInterrupt, RunStoppedError)):
        return 128 + signal.SIGINT
    if isinstance(error, SystemExit):
        return error.code if isinstance(error.code, int) else int(error.code is not None)
    if isinstance(error, NoProgressError):
        return NO_PROGRESS
    if not isinstance(error, RunFailedError) or error.root_cause is None:
        return 1
    code = process_exit_code(error.root_cause)
    return 128 - code if code < 0 else code


def process_exit_code(failure: Failure) -> int:
    """Return a failed process's exit code in the form of multiprocessing and torch: -N for signal N."""
    ending = failure.ending
    if ending.kind is EndKind.SIGNALED and ending.signal:
        return -ending.signal
    if ending.kind is EndKind.OUT_OF_MEMORY:  # Ray's memory monitor sends SIGKILL
        return -signal.SIGKILL
    return (ending.exit_code or 1) & 0xFF or 1


def rank_file(error: RunFailedError, failure: Failure, name: str) -> str:
    """Return the path of a failed rank's `stderr.log` or `error.json` on its node; "" for a worker without a rank."""
    if not error.journal or failure.rank is None:
        return ""
    folder = os.path.join(os.path.dirname(error.journal), f"generation_{failure.generation}", str(failure.rank))
    return os.path.join(folder, name)


def wall_clock(at: float) -> float:
    """Convert a time on this process's monotonic clock to seconds since the epoch."""
    return time.time() - (time.monotonic() - at)


def needs_table(error: RunFailedError) -> bool:
    """Return whether the table of failures would add to the messages that were already logged.

    It adds nothing if a script is missing, or if the run was stopped.
    """
    ending = None if error.root_cause is None else error.root_cause.ending
    logged = logging.getLogger("raylaunch").isEnabledFor(logging.WARNING)
    if isinstance(error, RunStoppedError):
        return not logged
    return ending is None or ending.kind is not EndKind.CANNOT_WORK or bool(ending.traceback) or not logged


def failure_table(program: str, error: RunFailedError) -> str:
    """Return the table of failures that the launcher prints: the root cause first, then the others."""
    title = f"{program} FAILED"
    lines = ["=" * max(60, len(title)), title, error.message]
    cause = error.root_cause
    if cause is not None:
        lines += ["-" * 60, "Root cause:", *_block(error, cause)]
        others = [failure for failure in error.failures.values() if failure.rank != cause.rank]
        if others:
            lines += ["-" * 60, "Other failures:"]
            for failure in others[:MAX_OTHER_FAILURES]:
                mark = "  <- caused by the root cause" if failure.ending.collateral else ""
                lines.append(f"  {_when(failure)}{failure.describe()}, exit code {process_exit_code(failure)}{mark}")
            if len(others) > MAX_OTHER_FAILURES:
                lines.append(f"  ... and {len(others) - MAX_OTHER_FAILURES} more, in the journal")
    if error.journal:
        lines += ["-" * 60, f"journal: {error.journal}"]
    lines.append("=" * max(60, len(title)))
    return printable("\n".join(lines))


def _block(error: RunFailedError, failure: Failure) -> list[str]:
    """Return the table's lines for the root cause."""
    ending, code = failure.ending, process_exit_code(failure)
    rank = "none (a worker without a rank)" if failure.rank is None else str(failure.rank)
    local = "" if failure.local_rank is None else f" (local_rank: {failure.local_rank})"
    named = f" ({signal_name(-code)})" if code < 0 else ""
    rows = {
        "what": ending.describe(),
        "rank": rank + local,
        "time": _when(failure).strip(),
        "host": failure.host,
        "node": failure.node,
        "pid": str(failure.pid or ""),
        "exitcode": f"{code}{named}" if failure.pid else "",
        "stderr": rank_file(error, failure, "stderr.log"),
    }
    lines = [f"  {name:10}: {value}" for name, value in rows.items() if value]
    text = ending.traceback.rstrip()
    if text:
        title = "traceback" if "Traceback (most recent call last)" in text else "last lines of stderr"
        shown = text.splitlines()[-TEXT_LINES:]
        if ending.kind is EndKind.HUNG:  # its own stack is first, with the innermost frame at the top
            title, shown = "stacks", text.splitlines()[:TEXT_LINES]
        lines += [f"  {title}:", *(f"    {line}" for line in shown)]
    return lines


def _when(failure: Failure) -> str:
    if not failure.at:
        return ""
    moment = dt.datetime.fromtimestamp(wall_clock(failure.at)).astimezone().replace(tzinfo=None)
    return moment.isoformat(sep=" ", timespec="milliseconds") + " "


# -- torch's error files, as `@record` writes them for a rank (torch 2.13) ---------------------------------------------


def error_data(error: RunFailedError, failure: Failure) -> dict[str, Any]:
    """Return the content of a failed rank's error file; if it can't be read, the same structure made from `failure`."""
    with contextlib.suppress(OSError, ValueError):
        found = json.loads(shared_folders.read_bytes(rank_file(error, failure, ERROR_FILE_NAME)))
        if isinstance(found, dict) and "message" in found:
            return found
    ending = failure.ending
    kind = f"{ending.error_type}: "
    message = (
        kind + ending.message.removeprefix(kind) if ending.error_type not in ("", UNHEALTHY) else failure.describe()
    )
    extra = {"py_callstack": ending.traceback or message, "timestamp": str(int(wall_clock(failure.at)))}
    return {"message": {"message": message, "extraInfo": extra}}


def write_error_file(error: RunFailedError, failure: Failure) -> str:
    """Write the failure's error file if this machine has none. Returns its path, or "" if that is impossible."""
    path = rank_file(error, failure, ERROR_FILE_NAME)
    if path and not os.path.isfile(path):
        try:
            shared_folders.make_log_folder(os.path.dirname(error.journal))
            shared_folders.make_folder(os.path.dirname(path), mode=0o777)
            shared_folders.write_text(path, json.dumps(error_data(error, failure)))
        except OSError:
            return ""
    return path


def propagate_error_file(error: RunFailedError) -> None:
    """Write the root cause to this process's own error file, if it has one, as torchrun does."""
    path = os.environ.get(ERROR_FILE_VARIABLE)
    cause = error.root_cause
    if not path or cause is None:
        return
    data = error_data(error, cause)
    if isinstance(data["message"], dict):
        data["message"]["errorCode"] = process_exit_code(cause)
    try:
        shared_folders.write_text(path, json.dumps(data), named_by_user=True)
    except shared_folders.UntrustedPathError as refusal:
        logger.warning(
            "the error file wasn't written: %s. Set %s to a file in your own folder", refusal, ERROR_FILE_VARIABLE
        )
    except OSError:  # the console has the error too
        pass
