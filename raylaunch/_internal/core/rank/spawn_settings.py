"""Carries the settings that a child of `multiprocessing` inherits from the driver to the ranks of a function.

The import path, the arguments, the working directory and the log levels travel separately.
"""

from __future__ import annotations

import multiprocessing
import multiprocessing.forkserver
import multiprocessing.util
import sys
from typing import Any


def interpreter_variables() -> dict[str, str]:
    """Return the environment variables that have the effect of this interpreter's options -O and -W."""
    values = {"PYTHONOPTIMIZE": sys.flags.optimize, "PYTHONWARNINGS": ",".join(sys.warnoptions)}
    return {name: str(value) for name, value in values.items() if value}


def current_settings() -> dict[str, Any]:
    """Return the settings of this process. Unlike `get_preparation_data`, this doesn't fix the start method."""
    forkserver = getattr(multiprocessing.forkserver, "_forkserver", None)
    return {
        "authkey": bytes(multiprocessing.current_process().authkey),
        "start_method": multiprocessing.get_start_method(allow_none=True),
        # Python 3.14 has no public way to read these two settings.
        "log_to_stderr": getattr(multiprocessing.util, "_log_to_stderr", False),
        "forkserver_preload": list(getattr(forkserver, "_preload_modules", ["__main__"])),
    }


def apply(settings: dict[str, Any]) -> None:
    """Apply the result of `current_settings`. Call this before the user's modules can create locks or queues."""
    multiprocessing.current_process().authkey = settings["authkey"]
    if settings["log_to_stderr"]:
        multiprocessing.log_to_stderr()

    # The forkserver normally imports torch by importing the main script, but a rank has no such script. Without the
    # preload, every DataLoader worker would import torch again in every epoch.
    modules = settings["forkserver_preload"]
    multiprocessing.set_forkserver_preload([*modules, "torch"] if "__main__" in modules else modules)

    # Any use of `multiprocessing` fixes the driver's start method at the default, which is the first method. That is no
    # choice of the program, so train_fn remains free to call `set_start_method`.
    if settings["start_method"] in multiprocessing.get_all_start_methods()[1:]:
        multiprocessing.set_start_method(settings["start_method"], force=True)
