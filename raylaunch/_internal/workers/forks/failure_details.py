"""Determines why the user's script or executable failed, so that the user sees more than an exit code.

The best source is the exit record, in which a forked script records its uncaught exception. Another program may have
written torch's error file (TORCHELASTIC_ERROR_FILE), as the decorator `@record` does. Otherwise `explain_ending` quotes
the end of the rank's stderr. That text is only shown, and never interpreted: a traceback in stderr may come from an
exception that the program has handled.

Hydra prints a program's exception, adds a footer, and calls `sys.exit(1)` in its `except` clause. The rank records such
an exception as handled. That exception explains the exit only if the program has printed it, because libraries such as
click also use exceptions for their control flow.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import time
from dataclasses import replace

from raylaunch._internal.core.node.aborts import explain_abort
from raylaunch._internal.core.protocol.exit_record import Recorded
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.classification import cause_of_text
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.failures.tracebacks import TRACEBACK_LIMIT

#: The number of lines to show from the end of stderr.
_TAIL_LINES = 40


def write_error_file(ending: Ending, path: str) -> None:
    """Write the exception that has ended a script in the format of torch's `@record`, for other tools."""
    extra = {"py_callstack": ending.traceback, "timestamp": str(int(time.time()))}
    entry = {"message": f"{ending.error_type}: {ending.message}", "extraInfo": extra}
    shared_folders.write_if_possible(path, json.dumps({"message": entry}))  # The exception is also printed to stderr.


def explain_ending(ending: Ending, error_file: str, stderr: str, *, recorded: Recorded, is_script: bool) -> Ending:
    """Return `ending` with the error message and traceback from the rank's exit record, error file or stderr file.

    If the rank succeeded or was killed from outside, `ending` is returned unchanged. This function never raises.
    `is_script` says that the rank records an uncaught exception, so that the error file describes a handled one.
    """
    crashed = ending.kind is EndKind.SIGNALED and ending.signal not in (signal.SIGKILL, signal.SIGTERM)
    if ending.kind is not EndKind.EXITED and not crashed:
        return ending
    return (
        explain_abort(ending, stderr, recorded.crash_dump)
        or _with_exception(ending, recorded.exception())
        or _explain_from_error_file(ending, error_file, is_script=is_script)
        or _quote_stderr(ending, stderr, handled=_with_exception(ending, recorded.exception("handled")))
    )


def _with_exception(ending: Ending, exception: Ending | None) -> Ending | None:
    """Return a recorded exception with the exit status and the pid of `ending`."""
    if exception is None:
        return None
    return replace(exception, kind=EndKind.RAISED, exit_code=ending.exit_code, signal=ending.signal, pid=ending.pid)


def _explain_from_error_file(ending: Ending, error_file: str, *, is_script: bool) -> Ending | None:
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
    traceback = str(extra.get("py_callstack", ""))
    type_name, separator, message = text.partition(": ")
    if ending.kind is EndKind.SIGNALED:  # The program may have handled the recorded exception, and crashed later.
        return None
    if not separator or not re.fullmatch(r"[\w.]+", type_name):
        return replace(ending, message=text, traceback=traceback)

    # `@record` omits the module of the class from the message, but its traceback ends with the full name (torch 2.13).
    before_message = traceback.rpartition(text)[0]
    module_prefix = before_message.rpartition("\n")[2].rpartition(" ")[2]
    error_type = module_prefix + type_name
    cause = cause_of_text(error_type, message, default=Cause.EXCEPTION)
    recorded = replace(
        ending, kind=EndKind.RAISED, error_type=error_type, message=message, traceback=traceback, _cause=cause
    )
    return _as_handled(recorded) if is_script else recorded


def _as_handled(ending: Ending) -> Ending:
    """Allow a restart after an exception that the program has handled, because the exit may have another reason."""
    return replace(ending, _cause=Cause.EXCEPTION) if ending._cause is Cause.WRONG_STATE else ending


def _quote_stderr(ending: Ending, stderr: str, *, handled: Ending | None) -> Ending:
    """Return `ending` with the last lines of the rank's stderr file, and with a `handled` exception that it shows."""
    if not os.path.isfile(stderr):
        return ending
    text = shared_folders.read_tail(stderr, max_bytes=TRACEBACK_LIMIT)
    tail = "\n".join(text.splitlines()[-_TAIL_LINES:])
    if handled is not None and _is_printed(handled, text):
        return replace(_as_handled(handled), traceback=tail)

    # A full disk would explain why there is no error file. Some file systems report zero for all sizes.
    log_directory = os.path.dirname(stderr)
    disk = shutil.disk_usage(log_directory)
    if disk.total and not disk.free:
        return replace(ending, message=f"no space is left in the rank's log directory, {log_directory}", traceback=tail)

    last_line = tail.rstrip().rpartition("\n")[2].strip()
    if last_line and ending.kind is EndKind.SIGNALED:  # The line may have nothing to do with the crash.
        last_line = f"last line of stderr: {last_line}"
    return replace(ending, message=last_line, traceback=tail)


def _is_printed(exception: Ending, stderr_text: str) -> bool:
    """Return whether stderr has a line with an exception. Hydra omits the type of an error in the configuration."""
    first_line = exception.message.partition("\n")[0]
    forms = {f"{exception.error_type}: {first_line}".removesuffix(": "), first_line}
    return any(line in forms for line in stderr_text.splitlines() if line)
