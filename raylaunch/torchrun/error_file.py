"""torch's error files: reads the file that `@record` writes for a rank (torch 2.13), and propagates the root cause.

If TORCHELASTIC_ERROR_FILE is set, this launcher was started by another one, which expects the root cause in that file.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
from typing import Any

from raylaunch.core.system import shared_folders
from raylaunch.errors import UNHEALTHY, Failure, RunFailedError
from raylaunch.torchrun.failure import process_exit_code, rank_file, wall_clock

logger = logging.getLogger("raylaunch")

VARIABLE = "TORCHELASTIC_ERROR_FILE"
#: The name of the error file in a rank's folder.
NAME = "error.json"


def error_data(error: RunFailedError, failure: Failure) -> dict[str, Any]:
    """Return the content of a failed rank's error file; if it can't be read, the same structure made from `failure`."""
    with contextlib.suppress(OSError, ValueError):
        found = json.loads(shared_folders.read_bytes(rank_file(error, failure, NAME)))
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
    path = rank_file(error, failure, NAME)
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
    path, cause = os.environ.get(VARIABLE), error.root_cause
    if not path or cause is None:
        return
    data = error_data(error, cause)
    if isinstance(data["message"], dict):
        data["message"]["errorCode"] = process_exit_code(cause)
    try:
        shared_folders.write_text(path, json.dumps(data), named_by_user=True)
    except shared_folders.UntrustedPathError as refusal:
        logger.warning("the error file wasn't written: %s. Set %s to a file in your own folder", refusal, VARIABLE)
    except OSError:  # the console has the error too
        pass
