"""Reports a failed run in the ways that users of torchrun expect.

The launcher uses this module to turn a `RunFailedError` into an exit code, a table of failures for the console, and the
JSON error files that torch's `@record` decorator would write.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import json
import logging
import os
import signal
import time
from typing import Any

from raylaunch._internal.core.driver.console_logging import recent_output
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.background import call_within
from raylaunch._internal.core.system.run_folders import rank_folder
from raylaunch._internal.failures.endings import EndKind, Failure
from raylaunch._internal.failures.errors import (
    ConfigError,
    PlacementTimeoutError,
    RunFailedError,
    RunPausedError,
    RunStoppedError,
    _format_run_error,
)
from raylaunch._internal.failures.signals import signal_name
from raylaunch._internal.text import printable
from raylaunch._user_paths import local_path

#: The exit code for a `RunPausedError`. It is EX_TEMPFAIL of sysexits.h, which asks the caller to try again later.
PAUSED_EXIT_CODE = 75
#: The maximum number of lines that the table shows from a traceback or from a rank's stderr.
MAX_TRACEBACK_LINES = 40
#: The maximum number of failures that the table lists besides the root cause. A large run can have thousands.
MAX_OTHER_FAILURES = 16
#: How long the launcher waits for the error file of a rank, in seconds. The log directory may hang.
LOG_TIMEOUT = 2.0

logger = logging.getLogger("raylaunch")

#: A parent launcher sets this environment variable to the path of a file. If the run fails, this process writes the
#: root cause to that file.
ERROR_FILE_VARIABLE = "TORCHELASTIC_ERROR_FILE"
#: The name of the error file in a rank's log directory.
ERROR_FILE_NAME = "error.json"


class FollowerExit(SystemExit):
    """Raised in a follower when the run has ended, with the driver's exit code. See `attach.py`."""


def exit_code(error: BaseException) -> int:
    """Return the code with which `raylaunch run` exits after an error.

    - 2 if the error is a `ConfigError`.
    - 130 after Ctrl-C or `raylaunch stop`.
    - 75 after `State.pause`.
    - N if the process that caused the failure exited with code N.
    - 128 + N if signal N terminated that process or stopped the launcher.
    - 1 for any other failure.

    Example:
        Give a Python driver the same exit codes::

            try:
                raylaunch.run(train)
            except raylaunch.RaylaunchError as error:
                sys.exit(exit_code(error))
    """
    if isinstance(error, ConfigError):
        return 2
    if isinstance(error, RunPausedError):
        return PAUSED_EXIT_CODE
    if isinstance(error, (KeyboardInterrupt, RunStoppedError)):
        return 128 + signal.SIGINT
    if isinstance(error, SystemExit):
        if error.code is None:
            return 0
        return error.code if isinstance(error.code, int) else 1
    if not isinstance(error, RunFailedError) or error.root_cause is None:
        return 1
    code = process_exit_code(error.root_cause)
    if code < 0:
        signal_number = -code
        return 128 + signal_number
    return code


def process_exit_code(failure: Failure) -> int:
    """Return the exit code of a failed process. As in `multiprocessing` and torch, -N means signal N."""
    ending = failure.ending
    if ending.signal:
        return -ending.signal
    if ending.kind is EndKind.NODE_OUT_OF_MEMORY:  # Ray's memory monitor sends SIGKILL.
        return -signal.SIGKILL

    # An exit status has only 8 bits, and a failure must never be reported as 0.
    status = (ending.exit_code or 0) & 0xFF
    return status or 1


def rank_log_path(error: RunFailedError, failure: Failure, name: str) -> str | None:
    """Return the path of a file, such as `stderr.log`, in the log directory of a failed rank.

    The path is valid on the rank's node. The result is None if the worker had no rank or the run has no journal.
    """
    if not error.journal or failure.rank is None:
        return None
    return os.path.join(rank_folder(os.path.dirname(error.journal), failure.generation, failure.rank), name)


def to_epoch_seconds(monotonic_time: float) -> float:
    """Convert a time on this process's monotonic clock to seconds since the epoch."""
    return time.time() - (time.monotonic() - monotonic_time)


def failure_report(program: str, error: RunFailedError) -> str:
    """Return what the launcher prints after a failed run. The text is empty if the driver has logged everything."""
    parts = [failure_table(program, error)] if _needs_table(error) else []
    if _is_ranks_exception(error):
        parts.append(_format_run_error(error, with_traceback=False))
    return "\n".join(parts)


def _needs_table(error: RunFailedError) -> bool:
    """Return whether the table of failures would tell the user more than the console has already shown."""
    if error.root_cause is None:
        return True
    ending = error.root_cause.ending
    if _is_ranks_exception(error):
        return not ending.traceback or not recent_output.has_lines(ending.traceback)

    # For a problem such as a missing script, the logged message is all that is known.
    has_only_message = ending.kind is EndKind.CANNOT_WORK and not ending.traceback
    return not has_only_message or not logger.isEnabledFor(logging.WARNING)


def _is_ranks_exception(error: RunFailedError) -> bool:
    """Return whether a script's exception has ended the run. The driver then logs only the exception's type."""
    has_raised = error.root_cause is not None and error.root_cause.ending.kind is EndKind.RAISED
    return has_raised and not isinstance(error, PlacementTimeoutError)


def failure_table(program: str, error: RunFailedError) -> str:
    """Return the table that the launcher prints for a failed run. The root cause precedes the other failures."""
    title = f"{program} FAILED"
    border = "=" * max(60, len(title))
    separator = "-" * 60

    lines = [border, title] if _is_ranks_exception(error) else [border, title, error.message]
    root_cause = error.root_cause
    if root_cause is not None:
        lines += [separator, "Root cause:", *_root_cause_lines(error, root_cause)]
        other_failures = [failure for failure in error.failures.values() if failure.rank != root_cause.rank]
        if other_failures:
            lines += [separator, "Other failures:", *_other_failure_lines(other_failures, root_cause)]
    if error.journal and not _is_ranks_exception(error):
        lines += [separator, f"journal: {error.journal}"]
    lines.append(border)
    return printable("\n".join(lines))


def _other_failure_lines(failures: list[Failure], root_cause: Failure) -> list[str]:
    lines = []
    for failure in failures[:MAX_OTHER_FAILURES]:
        timestamp = f"{_format_time(failure._monotonic_time)} " if failure._monotonic_time else ""
        remark = "  <- caused by the root cause" if failure.ending._cause.is_collateral else ""
        is_same_error = failure.ending.traceback and failure.ending.traceback == root_cause.ending.traceback
        description = f"rank {failure.rank} failed in the same way" if is_same_error else failure.describe()
        lines.append(f"  {timestamp}{description}, exit code {process_exit_code(failure)}{remark}")

    omitted_count = len(failures) - MAX_OTHER_FAILURES
    if omitted_count > 0:
        lines.append(f"  ... and {omitted_count} more, in the journal")
    return lines


def _root_cause_lines(error: RunFailedError, failure: Failure) -> list[str]:
    ending = failure.ending
    code = process_exit_code(failure)
    rank = "none (a worker without a rank)" if failure.rank is None else str(failure.rank)
    local_rank_suffix = "" if failure.local_rank is None else f" (local_rank: {failure.local_rank})"
    signal_suffix = f" ({signal_name(-code)})" if code < 0 else ""
    rows = {
        "rank": rank + local_rank_suffix,
        "time": _format_time(failure._monotonic_time) if failure._monotonic_time else "",
        "host": failure.address,
        "node": failure.node_id,
        "pid": str(failure.pid or ""),
        "exitcode": f"{code}{signal_suffix}" if failure.pid else "",
        "stderr": rank_log_path(error, failure, "stderr.log"),
    }
    lines = [f"  {name:10}: {value}" for name, value in rows.items() if value]

    text = ending.traceback.rstrip()
    if not text:
        return lines
    if ending.kind is EndKind.HUNG:
        # Keep the beginning of the text, which shows the innermost frames of the hung rank.
        title = "stacks"
        excerpt = text.splitlines()[:MAX_TRACEBACK_LINES]
    else:
        title = "traceback" if "Traceback (most recent call last)" in text else "last lines of stderr"
        excerpt = text.splitlines()[-MAX_TRACEBACK_LINES:]
    lines.append(f"  {title}:")
    lines.extend(f"    {line}" for line in excerpt)
    return lines


def _format_time(monotonic_time: float) -> str:
    local_time = dt.datetime.fromtimestamp(to_epoch_seconds(monotonic_time)).astimezone()
    return local_time.replace(tzinfo=None).isoformat(sep=" ", timespec="milliseconds")


# -- torch's error files, as `@record` writes them for a rank (torch 2.13) ---------------------------------------------


def error_data(error: RunFailedError, failure: Failure) -> dict[str, Any]:
    """Return the parsed error file of a failed rank. If the file can't be read, build the same data from `failure`."""
    path = rank_log_path(error, failure, ERROR_FILE_NAME)
    if path is not None:
        with contextlib.suppress(OSError, ValueError):
            data = json.loads(call_within(LOG_TIMEOUT, shared_folders.read_bytes, path))
            if isinstance(data, dict) and "message" in data:
                return data

    ending = failure.ending
    message = f"{ending.error_type}: {ending.message}" if ending.error_type else failure.describe()
    timestamp = int(to_epoch_seconds(failure._monotonic_time))
    extra_info = {"py_callstack": ending.traceback or message, "timestamp": str(timestamp)}
    return {"message": {"message": message, "extraInfo": extra_info}}


def write_error_file(error: RunFailedError, failure: Failure) -> str | None:
    """Ensure that the error file of a failure exists on this host. Return its path, or None if it can't be written."""
    path = rank_log_path(error, failure, ERROR_FILE_NAME)
    if path and not os.path.isfile(path):
        try:
            shared_folders.make_log_folder(os.path.dirname(error.journal))
            shared_folders.make_folder(os.path.dirname(path), mode=0o777)
            shared_folders.write_text(path, json.dumps(error_data(error, failure)))
        except OSError:
            return None
    return path


def propagate_error_file(error: RunFailedError) -> None:
    """Write the root cause to the file named by TORCHELASTIC_ERROR_FILE if that variable is set, as torchrun does."""
    path = os.environ.get(ERROR_FILE_VARIABLE)
    root_cause = error.root_cause
    if not path or root_cause is None:
        return
    data = error_data(error, root_cause)
    if isinstance(data["message"], dict):
        data["message"]["errorCode"] = process_exit_code(root_cause)
    try:
        shared_folders.write_text(local_path(path), json.dumps(data), named_by_user=True)
    except OSError as refusal:
        logger.warning(
            "the error file wasn't written: %s. Set %s to a file in your own directory", refusal, ERROR_FILE_VARIABLE
        )
