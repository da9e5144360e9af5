"""The handle of a run, whose future passes the result from the driver loop to the user's thread.

If a Ray task waits for the future, `ray.cancel` must be able to interrupt the wait. Ray 2.60 cancels a task with
`_thread.interrupt_main`, which sends no real signal, so a thread that is blocked on a lock doesn't wake up to receive
its `KeyboardInterrupt`. For an actor task, Ray merely sets a flag. The functions in this module therefore wait in short
intervals, and check for cancellation in between.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Collection, Sequence
from concurrent import futures
from concurrent.futures import Future, InvalidStateError
from dataclasses import dataclass, field
from typing import Any, TypeVar

import ray
import ray.cloudpickle
import ray.exceptions

from raylaunch.core.protocol.commands import Finish, Outcome
from raylaunch.core.protocol.config import RunConfig
from raylaunch.errors import (
    NoProgressError,
    PlacementTimeout,
    RunFailedError,
    RunPausedError,
    RunStoppedError,
    combine_with_cause,
)
from raylaunch.options import RunSpec
from raylaunch.result import RunResult

#: How long a wait may last before the thread checks whether it was cancelled, in seconds.
POLL_INTERVAL = 0.2

T = TypeVar("T")


class InterruptibleFuture(futures.Future[T]):
    """A future whose blocking methods can be interrupted by `ray.cancel`."""

    def result(self, timeout: float | None = None) -> T:
        """Wait for the result and return it, as `concurrent.futures.Future.result` does."""
        wait([self], timeout)
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait for the exception and return it, as `concurrent.futures.Future.exception` does."""
        wait([self], timeout)
        return super().exception(0)


def wait(pending: Collection[futures.Future[Any]], seconds: float | None = None) -> None:
    """Wait until all futures are done, or until `seconds` have passed. `ray.cancel` interrupts the wait."""
    deadline = math.inf if seconds is None else time.monotonic() + seconds
    while not all(future.done() for future in pending):
        remaining_seconds = deadline - time.monotonic()
        if remaining_seconds <= 0:
            return
        futures.wait(pending, min(remaining_seconds, POLL_INTERVAL))
        raise_if_cancelled()


def raise_if_cancelled() -> None:
    """Raise `TaskCancelledError` if this code runs in an actor task that has been cancelled.

    Ordinary tasks need no such check, because Ray raises `KeyboardInterrupt` in them.
    """
    cancelled = False
    if ray.is_initialized():  # Ray 2.60 would reinitialize itself after a shutdown.
        context = ray.get_runtime_context()
        with contextlib.suppress(RuntimeError):  # `is_canceled` isn't supported in a driver or in an async actor.
            cancelled = context.is_canceled() and context.get_actor_id() is not None
    if cancelled:
        raise ray.exceptions.TaskCancelledError


@dataclass(frozen=True, eq=False)
class RunHandle:
    """The settings of a requested run, and the future that receives its result."""

    spec: RunSpec
    config: RunConfig
    #: The journal's path.
    journal: str
    future: Future[RunResult] = field(default_factory=InterruptibleFuture)

    def __post_init__(self) -> None:
        config = self.config

        def release_function(_: object) -> None:
            """Let Ray free the pickled function and its arguments, even if the user keeps the future."""
            config.function = None

        self.future.add_done_callback(release_function)

    def finish(self, finish: Finish, values: Sequence[Any], exception: bytes | None, shortage: str | None) -> None:
        """Complete the future with a `RunResult` or a `RunFailedError`.

        Args:
            finish: The coordinator's command, which contains the outcome.
            values: The return values, in rank order.
            exception: The pickled exception that was the root cause of the failure, if it is available.
            shortage: A description of the missing resources, if the run couldn't be placed.
        """
        with contextlib.suppress(InvalidStateError):  # `fail` may have completed the future in the meantime.
            if finish.outcome is Outcome.SUCCEEDED:
                self.future.set_result(self._build_result(finish, values))
            else:
                self.future.set_exception(self._build_error(finish, exception, shortage))

    def fail(self, error: BaseException) -> None:
        """Complete the future with an error, unless the future is already done."""
        with contextlib.suppress(InvalidStateError):
            self.future.set_exception(error)

    def _build_result(self, finish: Finish, values: Sequence[Any]) -> RunResult:
        return RunResult(
            values=tuple(values),
            run_id=self.spec.run_id,
            world_size=finish.world_size,
            generation=finish.generation,
            restarts=finish.restarts,
            journal=self.journal,
            recoveries=finish.recoveries,
            costs=finish.costs,
        )

    def _build_error(self, finish: Finish, exception: bytes | None, shortage: str | None) -> RunFailedError:
        failures = {failure.rank: failure for failure in finish.failures if failure.rank is not None}
        message = f"{finish.reason}\n{shortage}" if shortage else finish.reason
        error_classes = {
            Outcome.NO_ROOM: PlacementTimeout,
            Outcome.NO_PROGRESS: NoProgressError,
            Outcome.STOPPED: RunPausedError if finish.is_paused else RunStoppedError,
        }
        error_class = error_classes.get(finish.outcome, RunFailedError)
        error = error_class(message, finish.root_cause, failures, self.spec.run_id, self.journal)
        return combine_with_cause(error, _load_exception(exception))


def _load_exception(pickled: bytes | None) -> BaseException | None:
    """Unpickle a rank's exception. Return None if there is no exception or if unpickling fails."""
    if pickled is None:
        return None
    try:
        exception = ray.cloudpickle.loads(pickled)
    except (Exception, SystemExit):  # The driver may be unable to import the exception's class.
        return None
    return exception if isinstance(exception, BaseException) else None
