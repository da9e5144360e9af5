"""Turns the coordinator's `Finish` command into the result or the exception that the user receives."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Sequence
from types import TracebackType
from typing import Any

import ray.cloudpickle

from raylaunch._internal.core.driver.console_logging import recent_output
from raylaunch._internal.core.pickling import changed_objects
from raylaunch._internal.core.protocol.commands import Finish, Outcome
from raylaunch._internal.failures.endings import EndKind
from raylaunch._internal.failures.errors import (
    PlacementTimeoutError,
    RunFailedError,
    RunPausedError,
    RunStoppedError,
    _combine_with_cause,
)
from raylaunch._result import RunResult


def build_result(finish: Finish, values: Sequence[Any], *, run_id: str, journal: str) -> RunResult:
    """Return the result of a successful run. `values` contains the return values in rank order."""
    changed_objects.has_driver_trained = True
    return RunResult(
        values=tuple(values),
        run_id=run_id,
        world_size=finish.world_size,
        generation=finish.generation,
        restart_count=finish.restart_count,
        journal=journal,
        recoveries=finish.recoveries,
        costs=finish.costs,
    )


def build_error(
    finish: Finish, exception: bytes | None, details: str | None, *, run_id: str, journal: str
) -> RunFailedError | RunStoppedError:
    """Return the error of a run that has failed or was stopped.

    `exception` is the pickled root cause, if it is available. `details` follows the reason of a failure, and describes
    the missing resources, for example.
    """
    # A driver may catch the error, and go on with its sweep. A refused call must be refused again, however.
    is_refused = finish.root_cause is not None and finish.root_cause.ending.kind is EndKind.CANNOT_WORK
    changed_objects.has_driver_trained |= finish.generation > 0 and not is_refused
    if finish.outcome is Outcome.STOPPED:
        stop_class = RunPausedError if finish.is_paused else RunStoppedError
        return stop_class(finish.reason, run_id=run_id, journal=journal)

    failures = {failure.rank: failure for failure in finish.failures if failure.rank is not None}
    message = f"{finish.reason}\n{details}" if details else finish.reason
    error_class = PlacementTimeoutError if finish.outcome is Outcome.NO_ROOM else RunFailedError
    error = error_class(message, finish.root_cause, failures, run_id, journal, restart_count=finish.restart_count)
    _wrap_excepthook()
    return _combine_with_cause(error, _load_exception(exception))


@functools.cache
def _wrap_excepthook() -> None:
    """Shorten Python's report of an uncaught `RunFailedError`.

    The report omits raylaunch's own frames, and the `__cause__`, which repeats the rank's message.
    """
    previous_hook = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        with contextlib.ExitStack() as undo:
            if isinstance(error, RunFailedError):
                undo.callback(setattr, error, "__cause__", error.__cause__)  # An interactive session continues.
                error.__cause__ = None
                _cut_own_frames(trace)
            previous_hook(kind, error, trace)

    sys.excepthook = hook


def _cut_own_frames(trace: TracebackType | None) -> None:
    """End a traceback with the program's call of raylaunch."""
    last_of_program = None
    while trace is not None:
        package = str(trace.tb_frame.f_globals.get("__name__")).partition(".")[0]
        if package not in ("raylaunch", "concurrent"):  # The error has passed through a future.
            last_of_program = trace
        trace = trace.tb_next
    if last_of_program is not None:
        last_of_program.tb_next = None


def record_shown_traceback(error: BaseException | None) -> None:
    """Tell a run's error whether the console has shown the rank's traceback. The console must be closed already."""
    if isinstance(error, RunFailedError) and error.root_cause is not None:
        error._is_traceback_shown = recent_output.has_lines(error.root_cause.ending.traceback)  # noqa: SLF001


def _load_exception(pickled: bytes | None) -> BaseException | None:
    """Unpickle a rank's exception. Return None if there is no exception or if unpickling fails."""
    if pickled is None:
        return None
    try:
        exception = ray.cloudpickle.loads(pickled)
    except (Exception, SystemExit):  # The driver may be unable to import the exception's class.
        return None
    return exception if isinstance(exception, BaseException) else None
