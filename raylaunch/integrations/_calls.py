"""Gives each call of `train` or `fit` its own directory, for programs that train several times with one path.

A restarted program repeats all of its calls, so a call is identified by its number. A program may also catch an error,
and then either retry the training or go on to the next one. If the error doesn't recur after a restart, the same number
may identify another training run. A call's name therefore also records the earlier calls that have raised an error.
"""

from __future__ import annotations

import collections
import os
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from raylaunch._client import StateAction
from raylaunch._internal.failures.errors import CheckpointError, NotFiniteError, StateError
from raylaunch.state._framework import RunLink

#: The directories that `transformers/` creates in `output_dir`, with the suffix of `call_suffix`.
COPY_NAME_PATTERN = r"_raylaunch(-fallback)?(-\d+(-[0-9a-f]{8})?)?"
#: For each path, whether each earlier call of this process has returned normally.
outcomes_by_path: dict[str, list[bool]] = collections.defaultdict(list)
#: The arguments of `request_cleanup`. Each copy lists them, because a later run may skip the finished calls.
cleanup_directories: set[str] = set()
#: `raylaunch.testing.check_resume` sets this directory in its ranks. In any other process, the value is None.
scratch_directory: str | None = None


def absolute_url(path: Any) -> str:
    return str(path) if "://" in str(path) else os.path.realpath(os.path.expanduser(path))


def redirect_during_check(path: Any) -> Any:
    """Return `path`, or a temporary directory under `check_resume`, which must not touch the user's checkpoints."""
    if scratch_directory is None or str(path).startswith(scratch_directory):
        return path
    directory = os.path.join(scratch_directory, f"{zlib.crc32(os.fsencode(absolute_url(path))):08x}")
    os.makedirs(directory, exist_ok=True)
    return directory


def call_suffix(path: Any) -> str:
    """Return the suffix for the directory of the next call: "" for the first call, "-2" for the second, and so on."""
    outcomes = outcomes_by_path[absolute_url(path)]
    if not outcomes:
        return ""
    errors = "" if all(outcomes) else f"-{zlib.crc32(bytes(outcomes)):08x}"
    return f"-{len(outcomes) + 1}{errors}"


def follows_other_call(path: Any) -> bool:
    """Return whether `path` is the directory of a second or later call."""
    used_paths = [used_path for used_path, outcomes in outcomes_by_path.items() if outcomes]
    return absolute_url(path).startswith(tuple(used_path + separator for used_path in used_paths for separator in "/-"))


def request_cleanup(output_dir: Any) -> None:
    """Ask the run to delete our copies in a directory once the whole run has succeeded."""
    directory = Path(os.path.abspath(redirect_during_check(output_dir)))
    cleanup_directories.add(str(directory))
    missing_levels = sum(not os.path.lexists(level) for level in [directory, *directory.parents])
    RunLink(directory).announce(
        StateAction.REQUESTED_CLEANUP, missing_levels=missing_levels, name_pattern=COPY_NAME_PATTERN
    )


def inherit_directories(directories: Iterable[str]) -> None:
    """Under `--resume-trainer`, take over the `cleanup_directories` of the run that has saved a copy."""
    if cleanup_directories:
        for directory in sorted(set(directories) - cleanup_directories):
            request_cleanup(directory)


def begin_fallback(path: str, *, has_resumed: bool) -> None:
    """Tell the run where a fallback saves. Raise `StateError` if a restart has changed that path."""
    run_link = RunLink(path)
    run_link.open()
    run_link.begin_loop(has_resumed=has_resumed, action=StateAction.FELL_BACK)


def record_call(path: Any, *, error: BaseException | None, has_trained: bool) -> None:
    """Record the end of a call. A refused call doesn't count, so that a corrected call finds the same directory."""
    is_refused = isinstance(error, (StateError, CheckpointError, NotFiniteError)) and not has_trained
    if not is_refused:
        outcomes_by_path[absolute_url(path)].append(error is None)
        RunLink(path).allow_other_calls()  # This call may have ended differently before a restart.
        RunLink(path).announce(StateAction.COMPLETED if error is None else StateAction.RAISED)
