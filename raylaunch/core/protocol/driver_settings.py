"""The settings of the driver's process that a function's ranks inherit, as children of `multiprocessing` do."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass

from raylaunch.core.protocol.log_settings import LogSettings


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
