"""`BackgroundRun`, which `LocalCluster.start_run` returns.

`raylaunch.run` blocks until the run is over. Calling it in a thread leaves the test free to cause failures meanwhile.
"""

from __future__ import annotations

import os
import threading
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from raylaunch._api import run
from raylaunch._deadlines import Deadline
from raylaunch._internal.core.system.run_folders import default_log_dir
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._public import set_public_module
from raylaunch._result import RunResult, Value_co
from raylaunch._user_paths import local_path

if TYPE_CHECKING:
    from raylaunch._internal.core.coordinator.actor import Status

T = TypeVar("T")

#: The default timeout of all waits, in seconds.
DEFAULT_TIMEOUT = 180.0
#: The poll interval of `wait_until`, in seconds. A status request costs about 5 ms of CPU time across three processes.
POLL_INTERVAL = 0.1


@dataclass(frozen=True, kw_only=True)
class RunSummary:
    """The status of a run at one moment, as `LocalCluster.status` and `BackgroundRun.running` return it.

    Attributes:
        is_running: Whether the ranks are running. This is False while they start, restart or stop.
        generation: The number of the current generation. The first generation is 1, and each restart adds 1.
        world_size: The number of ranks that the generation has at the moment.
        ready_spares: The number of spare workers that are ready to replace a rank.
    """

    is_running: bool
    generation: int
    world_size: int
    ready_spares: int
    #: The coordinator's own record, which also says where each rank runs.
    _details: Status = field(repr=False, compare=False)


class ClusterInterface(Protocol):
    """The part of `LocalCluster` that a background run uses."""

    @property
    def log_dir(self) -> str:
        """Ray's log directory."""

    def status(self, run: BackgroundRun) -> RunSummary:
        """Return the status of a run."""


class BackgroundRun(Generic[Value_co]):
    """A call of `raylaunch.run` in a background thread. Create it with `LocalCluster.start_run`.

    If the call raises an exception, even for an invalid argument, the exception surfaces only when the test waits for
    the run, for example in `running` or `result`.

    Attributes:
        id: The run's ID, which is random unless `run_id` was given.
        journal: The journal of the latest submission with this ID. If several runs in `log_dir` have the ID, use
            `result().journal`.

    Example:
        ::

            run = cluster.start_run(train, num_workers=2)
            run.running()  # Wait for the ranks to start.
            cluster.kill_worker(run, rank=1)
            run.running(generation=2)  # Wait for the restart.
            assert run.result().restart_count == 1
    """

    def __init__(self, cluster: ClusterInterface, train_fn: Callable[..., Value_co], arguments: dict[str, Any]) -> None:
        arguments = {"run_id": f"test-{uuid.uuid4().hex[:8]}", **arguments}
        if arguments.get("log_dir") is None:
            arguments["log_dir"] = default_log_dir() or os.path.join(cluster.log_dir, "raylaunch")

        self.id: str = arguments["run_id"]
        self.journal = Path(local_path(str(arguments["log_dir"])), str(self.id), "latest", "journal.jsonl")
        self._cluster = cluster
        self._result: RunResult[Value_co] | None = None
        self._error: BaseException | None = None

        def run_and_store_outcome() -> None:
            try:
                self._result = self._run(train_fn, arguments)
            except BaseException as error:  # `result` re-raises the error in the test, even a SystemExit.
                self._error = error

        self._thread = threading.Thread(
            target=run_and_store_outcome, name=f"raylaunch-background-{self.id}", daemon=True
        )
        self._thread.start()

    def _run(self, train_fn: Callable[..., Value_co], arguments: dict[str, Any]) -> RunResult[Value_co]:
        return run(train_fn, **arguments)

    def running(self, generation: int = 1, *, spares: int = 0, timeout: float = DEFAULT_TIMEOUT) -> RunSummary:
        """Wait until the ranks are running, and return the run's status at that moment.

        Args:
            generation: The earliest generation to accept. The first generation is 1, and each restart adds 1.
            spares: The number of spare workers that must also be ready.
            timeout: How long to wait, in seconds.

        Raises:
            AssertionError: The run finished first. If the run failed, its exception is this error's `__cause__`.
            TimeoutError: The timeout expired.
        """

        def status_if_running() -> RunSummary | None:
            try:
                status = self._cluster.status(self)
            except (ConfigError, TimeoutError):  # The coordinator hasn't started yet, or is restarting.
                return None
            if status.is_running and status.generation >= generation and status.ready_spares >= spares:
                return status
            return None

        description = f"generation {generation} running"
        if spares:
            description += f" with {spares} ready spares"
        return self.wait_until(status_if_running, description, timeout=timeout)

    def wait_until(self, condition: Callable[[], T | None], what: str, *, timeout: float = DEFAULT_TIMEOUT) -> T:
        """Wait until `condition` returns a true value, and return that value.

        Args:
            condition: A function without arguments, which is called every 0.1 seconds.
            what: A description of the awaited event for error messages, such as "a checkpoint".
            timeout: How long to wait, in seconds.

        Raises:
            AssertionError: The run finished first. If the run failed, its exception is this error's `__cause__`.
            TimeoutError: The timeout expired.
        """
        for _ in Deadline(timeout).polls(POLL_INTERVAL):
            # Check this first, so that the condition is evaluated once more after the run has finished.
            was_done = self.done()
            value = condition()
            if value:
                return value
            if was_done:
                raise AssertionError(
                    f"run {self.id} ended before there was {what}: {self._describe()}"
                ) from self._error
        raise TimeoutError(f"run {self.id}: no {what} within {timeout:g} s; {self._describe()}")

    def done(self) -> bool:
        """Return whether the run has finished, successfully or not."""
        return not self._thread.is_alive()

    def result(self, timeout: float = DEFAULT_TIMEOUT) -> RunResult[Value_co]:
        """Wait for the run to finish, and return its result or raise its exception.

        Raises:
            TimeoutError: The run didn't finish within `timeout` seconds.
        """
        self._wait(timeout)
        if self._error is not None:
            raise self._error
        assert self._result is not None, "a run that is over has a result or an error"
        return self._result

    def error(self, timeout: float = DEFAULT_TIMEOUT) -> Any:
        """Wait for the run to fail, and return the exception that it raised.

        Raises:
            AssertionError: The run succeeded.
            TimeoutError: The run didn't finish within `timeout` seconds.
        """
        self._wait(timeout)
        assert self._error is not None, f"run {self.id} did not fail: {self._describe()}"
        return self._error

    def _wait(self, timeout: float) -> None:
        self._thread.join(timeout)
        if not self.done():
            raise TimeoutError(f"run {self.id} is not over after {timeout:g} s; {self._describe()}")

    def _describe(self) -> str:
        if self._error is not None:
            return f"it raised {self._error!r}"
        if self._result is not None:
            return f"it returned {self._result!r}"

        try:
            status = self._cluster.status(self)._details  # noqa: SLF001 - RunSummary belongs to this module
        except Exception as error:  # This error must not hide the error that the caller is reporting.
            return f"its status is unknown ({error}); journal {self.journal}"
        return (
            f"it is in phase {status.phase!r} of generation {status.generation}, with ranks {sorted(status.members)}"
            f" and {status.ready_spares} ready spares; journal {self.journal}"
        )


set_public_module("raylaunch.testing", BackgroundRun, RunSummary)
