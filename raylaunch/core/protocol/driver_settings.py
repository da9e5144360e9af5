"""The process-wide settings that ranks inherit from the driver when they call a function.

A child process of `multiprocessing` inherits settings such as `sys.argv` and the working directory, but a Ray actor
doesn't. The driver therefore captures these settings when a run is requested, and each rank applies them.
"""

from __future__ import annotations

import logging
import os
import sys
from dataclasses import dataclass


@dataclass(frozen=True)
class LogOutput:
    """How the driver shows a logger's records. The defaults describe Python's behavior without any handler."""

    level: int = logging.WARNING
    #: A pickled `logging.Formatter`, or None to show only the message.
    formatter: bytes | None = None
    uses_stdout: bool = False


@dataclass(frozen=True)
class LogSettings:
    """The logging configuration of the driver. The name of the root logger is ""."""

    #: The levels that have been set, by the name of the logger.
    levels: dict[str, int]
    #: The loggers that use a subclass of `logging.Logger`. A rank must not create these loggers in advance, because
    #: libraries such as astropy fail if their logger already exists.
    custom_loggers: frozenset[str]
    #: The argument of `logging.disable`.
    disabled_level: int
    #: The output of each logger that has handlers or doesn't propagate. Other loggers inherit an ancestor's output.
    outputs: dict[str, LogOutput]
    #: The driver's values of variables such as TORCH_LOGS, by package. See `rank/log_settings.py`.
    variables: dict[str, str | None]


@dataclass(frozen=True)
class DriverSettings:
    """The driver's arguments, working directory and logging configuration at the time when it requested a run."""

    argv: tuple[str, ...]
    #: If this is "", the ranks run in the directory of Ray's workers, which is runtime_env's `working_dir`.
    cwd: str
    logs: LogSettings


def program_arguments() -> tuple[str, ...]:
    """Return the `sys.argv` for the ranks.

    Inside a Ray task or a Tune trial, `sys.argv` contains the options of Ray's worker process. Only the path of the
    interpreter is returned in that case.
    """
    argv = tuple(map(str, sys.argv))
    is_ray_worker = any(argument.startswith("--raylet-name=") for argument in argv)
    return (sys.executable,) if is_ray_worker else argv


def working_directory() -> str:
    """Return the working directory of this process, or "" if the directory has been deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def can_enter(directory: str) -> bool:
    """Return whether a directory exists and this process has permission to change into it."""
    return os.path.isdir(directory) and os.access(directory, os.X_OK)
