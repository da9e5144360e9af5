"""One requested run, and the future of its result.

`ray.cancel` must be able to end a wait for that future. Ray 2.60 cancels a task by `_thread.interrupt_main`, which
sends no signal: a thread that waits for a lock doesn't wake up, and gets its KeyboardInterrupt only when the wait ends.
For an actor's task, Ray only sets a flag. Therefore the waits in this module poll.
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
from raylaunch.errors import NoProgressError, PlacementTimeout, RunFailedError, RunStoppedError, run_failed
from raylaunch.options import RunSpec
from raylaunch.result import RunResult

#: How long a wait may last before the thread checks whether it was cancelled, in seconds.
POLL_INTERVAL = 0.2

T = TypeVar("T")


class InterruptibleFuture(futures.Future[T]):
    """A future whose waiting ends if the waiting task is cancelled."""

    def result(self, timeout: float | None = None) -> T:
        """See `concurrent.futures.Future`."""
        wait([self], timeout)
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """See `concurrent.futures.Future`."""
        wait([self], timeout)
        return super().exception(0)


def wait(pending: Collection[futures.Future[Any]], seconds: float | None = None) -> None:
    """Wait until all futures are done or cancelled, or for `seconds`. Raises if the waiting task is cancelled."""
    until = math.inf if seconds is None else time.monotonic() + seconds
    while not all(future.done() for future in pending) and (left := until - time.monotonic()) > 0:
        futures.wait(pending, min(left, POLL_INTERVAL))
        raise_if_cancelled()


def raise_if_cancelled() -> None:
    """Raise `TaskCancelledError` in an actor's task that has been cancelled. Other tasks get a KeyboardInterrupt."""
    cancelled = False
    if ray.is_initialized():  # otherwise Ray 2.60 would start a new session
        context = ray.get_runtime_context()
        with contextlib.suppress(RuntimeError):  # in a driver, or in an async actor
            cancelled = context.is_canceled() and context.get_actor_id() is not None
    if cancelled:
        raise ray.exceptions.TaskCancelledError


@dataclass(frozen=True, eq=False)
class RunHandle:
    """One run, from its request until its future has a result or an error."""

    spec: RunSpec
    config: RunConfig
    #: The journal's path.
    journal: str
    future: Future[RunResult] = field(default_factory=InterruptibleFuture)

    def __post_init__(self) -> None:
        config = self.config

        def release(_: object) -> None:
            """Let Ray free the arguments: the user may keep the future."""
            config.function = None

        self.future.add_done_callback(release)

    def finish(self, finish: Finish, values: Sequence[Any], exception: bytes | None, shortage: str) -> None:
        """Set the future's result from the values by rank, or its error from the root cause's pickled exception."""
        with contextlib.suppress(InvalidStateError):  # the launcher failed in the meantime
            if finish.outcome is Outcome.SUCCEEDED:
                self.future.set_result(self._result(finish, values))
            else:
                self.future.set_exception(self._error(finish, exception, shortage))

    def fail(self, error: BaseException) -> None:
        """Set the future's error: the run can't begin or continue."""
        with contextlib.suppress(InvalidStateError):
            self.future.set_exception(error)

    def _result(self, finish: Finish, values: Sequence[Any]) -> RunResult:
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

    def _error(self, finish: Finish, exception: bytes | None, shortage: str) -> RunFailedError:
        failures = {failure.rank: failure for failure in finish.failures if failure.rank is not None}
        message = f"{finish.reason}\n{shortage}" if shortage else finish.reason
        kinds = {
            Outcome.NO_ROOM: PlacementTimeout,
            Outcome.NO_PROGRESS: NoProgressError,
            Outcome.STOPPED: RunStoppedError,
        }
        kind = kinds.get(finish.outcome, RunFailedError)
        error = kind(message, finish.root_cause, failures, self.spec.run_id, self.journal)
        return run_failed(error, _load_exception(exception))


def _load_exception(pickled: bytes | None) -> BaseException | None:
    if pickled is None:
        return None
    try:
        loaded = ray.cloudpickle.loads(pickled)
    except (Exception, SystemExit):  # its class isn't importable in the driver
        return None
    return loaded if isinstance(loaded, BaseException) else None
