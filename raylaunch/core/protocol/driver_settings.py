"""The settings of the driver's process that a function's ranks inherit, as children of `multiprocessing` do."""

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
    #: The loggers whose class isn't `logging.Logger`. Libraries such as astropy fail if their logger exists already.
    custom_loggers: frozenset[str]
    #: The argument of `logging.disable`.
    disabled_level: int
    #: The outputs of the loggers that have handlers or don't propagate. Other loggers use their nearest ancestor's.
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
    """Return `sys.argv`, unless it has the options of Ray's worker process, as in a task or a trial of Tune."""
    argv = tuple(map(str, sys.argv))
    is_of_ray_worker = any(word.startswith("--raylet-name=") for word in argv)
    return (sys.executable,) if is_of_ray_worker else argv


def working_directory() -> str:
    """Return the working directory of this process, or "" if the directory has been deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def can_enter(directory: str) -> bool:
    """Return whether a directory exists, and this process may make it the working directory."""
    return os.path.isdir(directory) and os.access(directory, os.X_OK)
