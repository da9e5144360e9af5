"""A run in a thread of the test's process. Created by `LocalCluster.start_run`."""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from raylaunch.api import run
from raylaunch.errors import ConfigError
from raylaunch.result import RunResult

if TYPE_CHECKING:
    from raylaunch.core.coordinator.actor import Status

T = TypeVar("T")

#: Default timeout of all waits, in seconds.
DEFAULT_TIMEOUT = 180.0
#: The poll interval of `wait_until`, in seconds. Each poll of a status costs about 5 ms of CPU time in three processes.
POLL_INTERVAL = 0.1


class Cluster(Protocol):
    """The part of `LocalCluster` that a background run uses."""

    @property
    def log_dir(self) -> str:
        """The folder of Ray's logs."""

    def status(self, run: BackgroundRun) -> Status:
        """Return the status of a run."""


class BackgroundRun:
    """One call of `raylaunch.run`, in a thread of the test's process.

    `running`, `wait_until` and `result` raise or report what the call raised, also for invalid arguments.

    Attributes:
        id: the run's id; random if `run_id` was not given.
        journal: path of the run's journal. If `log_dir` has a run of this id already, use `result().journal` instead.
    """

    def __init__(self, cluster: Cluster, train_fn: Callable[..., Any], arguments: dict[str, Any]) -> None:
        arguments = {"run_id": f"test-{uuid.uuid4().hex[:8]}", **arguments}
        if "log_dir" not in arguments:
            arguments["log_dir"] = os.path.join(cluster.log_dir, "raylaunch")
        self.id: str = arguments["run_id"]
        self.journal = Path(str(arguments["log_dir"]), str(self.id), "journal.jsonl")
        self._cluster = cluster
        self._result: RunResult | None = None
        self._error: BaseException | None = None

        def work() -> None:
            try:
                self._result = self._run(train_fn, arguments)
            except BaseException as error:  # also SystemExit: the test gets it from `result`
                self._error = error

        self._thread = threading.Thread(target=work, name=f"raylaunch-background-{self.id}", daemon=True)
        self._thread.start()

    def _run(self, train_fn: Callable[..., Any], arguments: dict[str, Any]) -> RunResult:
        return run(train_fn, **arguments)

    def running(self, generation: int = 1, *, spares: int = 0, seconds: float = DEFAULT_TIMEOUT) -> Status:
        """Wait until `generation` or a later one runs with at least `spares` ready spares; return the run's status.

        The status has `members` by rank, each with `node`, `host` and `process.pid`.

        Raises:
            AssertionError: the run ended before that. Its cause is the exception of the run.
            TimeoutError: it took longer than `seconds`.
        """

        def status_if_running() -> Status | None:
            try:
                now = self._cluster.status(self)
            except (ConfigError, TimeoutError):  # its coordinator has not started yet, or is restarting
                return None
            ready = now.phase == "running" and now.generation >= generation and now.ready_spares >= spares
            return now if ready else None

        what = f"generation {generation} running" + (f" with {spares} ready spares" if spares else "")
        return self.wait_until(status_if_running, what, seconds=seconds)

    def wait_until(self, condition: Callable[[], T | None], what: str, *, seconds: float = DEFAULT_TIMEOUT) -> T:
        """Wait until `condition()` is true, and return its value. Raises the same errors as `running`.

        Args:
            condition: called every 0.1 s.
            what: what the test waits for, for error messages: "a checkpoint".
            seconds: the timeout.
        """
        deadline = time.monotonic() + seconds
        while True:
            ended = self.done()
            if found := condition():
                return found
            if ended:
                raise AssertionError(f"run {self.id} ended before there was {what}: {self._outcome()}") from self._error
            if time.monotonic() > deadline:
                raise TimeoutError(f"run {self.id}: no {what} within {seconds:g} s; {self._outcome()}")
            time.sleep(POLL_INTERVAL)

    def done(self) -> bool:
        """Return whether the run has ended."""
        return not self._thread.is_alive()

    def result(self, seconds: float = DEFAULT_TIMEOUT) -> RunResult:
        """Wait for the run's end, and return its result or raise its exception.

        Raises:
            TimeoutError: it took longer than `seconds`.
        """
        self._wait(seconds)
        if self._error is not None:
            raise self._error
        assert self._result is not None, "a run that is over has a result or an error"
        return self._result

    def error(self, seconds: float = DEFAULT_TIMEOUT) -> Any:
        """Wait for the run's end, and return the exception that it raised.

        Raises:
            AssertionError: the run succeeded.
            TimeoutError: it took longer than `seconds`.
        """
        self._wait(seconds)
        assert self._error is not None, f"run {self.id} did not fail: {self._outcome()}"
        return self._error

    def _wait(self, seconds: float) -> None:
        self._thread.join(seconds)
        if not self.done():
            raise TimeoutError(f"run {self.id} is not over after {seconds:g} s; {self._outcome()}")

    def _outcome(self) -> str:
        """Return the run's current state, for error messages."""
        if self._error is not None:
            return f"it raised {self._error!r}"
        if self._result is not None:
            return f"it returned {self._result!r}"
        try:
            now = self._cluster.status(self)
        except Exception as error:  # must not mask the error that is being reported
            return f"its status is unknown ({error}); journal {self.journal}"
        return (
            f"it is in phase {now.phase!r} of generation {now.generation}, with ranks {sorted(now.members)} and"
            f" {now.ready_spares} ready spares; journal {self.journal}"
        )
