"""One requested run, and the future of its result."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Sequence
from concurrent.futures import Future, InvalidStateError
from dataclasses import dataclass, field
from typing import Any

import ray.cloudpickle

from raylaunch.core.driver.waiting import InterruptibleFuture
from raylaunch.core.protocol.commands import Finish, Outcome
from raylaunch.core.protocol.config import RunConfig
from raylaunch.errors import NoProgressError, PlacementTimeout, RunFailedError, RunStoppedError, run_failed
from raylaunch.options import RunSpec
from raylaunch.plugins.reports.driver import ReportQueue
from raylaunch.result import RunResult


@dataclass(frozen=True, eq=False)
class RunHandle:
    """One run, from its request until its future has a result or an error."""

    spec: RunSpec
    config: RunConfig
    #: The journal's path.
    journal: str
    reports: ReportQueue
    #: A reference to `datasets`, or None.
    datasets: Any = None
    future: Future[RunResult] = field(default_factory=InterruptibleFuture)

    def __post_init__(self) -> None:
        config, handle = self.config, weakref.ref(self)

        def release(_: object) -> None:
            """Let Ray free the arguments and the datasets: the user may keep the future."""
            config.function = None
            if (run := handle()) is not None:
                object.__setattr__(run, "datasets", None)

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
