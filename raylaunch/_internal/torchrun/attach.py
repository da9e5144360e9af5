"""Lets several launchers with the same run id share one run on an existing cluster.

Job scripts written for torchrun start the same command line on every node, but raylaunch needs only one launcher. The
first launcher to claim the run id becomes the driver. The other launchers become *followers*, which start no workers
and only wait for the run to finish. Launchers that form their own cluster follow the whole job instead (ADR 41).

When the run has finished, the driver stores its exit code and the run's outcome in Ray's key-value store, which has no
public API in Ray 2.60. A follower waits until the coordinator (the Ray actor that manages the run) has exited. It then
reads these values, so that all launchers exit with the same code.

Only a launcher with a matching command may follow (see `job_cluster/identity.py`). The driver passes its identity to
the coordinator's constructor, so the identity is available as soon as the run id is claimed.
"""

from __future__ import annotations

import contextlib
import copy
import json
import logging
import math
import time
from collections.abc import Callable
from concurrent import futures
from dataclasses import asdict, dataclass, replace
from typing import Any

import ray
import ray.cloudpickle
import ray.exceptions

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.coordinator.actor import NAMESPACE, actor_name
from raylaunch._internal.core.system.background import log_errors
from raylaunch._internal.core.system.pinned_calls import on_node
from raylaunch._internal.failures.errors import ConfigError, RunFailedError, RunInUseError, RunStoppedError
from raylaunch._internal.job_cluster.identity import LaunchIdentity
from raylaunch._internal.plugins.status.driver import end_key, outcome_key
from raylaunch._internal.private_apis import ray_private
from raylaunch._internal.torchrun.failure import FollowerExit, exit_code
from raylaunch._result import RunResult

logger = logging.getLogger("raylaunch")

#: How long a follower waits for the driver's exit code after the coordinator has exited, in seconds.
COMPLETION_TIMEOUT = 15.0
#: The maximum size of the pickled outcome that is stored for followers. Ray's GCS keeps the outcome in memory.
MAX_OUTCOME_BYTES = 10_000_000
#: The timeout for reading the clock of another node, in seconds. Ray may first have to start a process on that node.
CLOCK_TIMEOUT = 60.0
#: How long a follower waits for the driver's identity, in seconds. The coordinator's process may still be starting.
IDENTITY_TIMEOUT = 60.0


@dataclass(frozen=True)
class RunCompletion:
    """The record that a driver stores for its followers when a run has finished."""

    #: The exit code of the driver.
    code: int
    #: The time at which the run finished, in seconds on the monotonic clock of the driver's node.
    at: float
    #: The id of the driver's node.
    node: str
    #: The driver's `LaunchIdentity`, as JSON.
    identity: str

    def age(self) -> float:
        """Return the number of seconds since the run finished, or infinity if the driver's node is unavailable.

        The clocks of different hosts aren't comparable, so a Ray task reads the current time on the driver's node.
        """
        try:
            time_ref = on_node(self.node, _read_clock).remote()
            now: float = ray.get(time_ref, timeout=CLOCK_TIMEOUT)
        except ray.exceptions.RayError:
            return math.inf
        return now - self.at


#: The completion records of the runs that this process has launched or followed.
_completions_of_this_process: set[RunCompletion] = set()


def run_or_follow(
    run: Callable[[], RunResult], run_id: str, *, identity: bytes, started_at: float, log: Callable[[str], None]
) -> RunResult:
    """Execute the run, or wait for the run if another launcher has already started a run with this id.

    Args:
        run: A function that executes the run, and raises `RunInUseError` if the id is taken.
        run_id: The id that the launchers share.
        identity: This launcher's `LaunchIdentity`, as JSON.
        started_at: The time at which this launcher started, in seconds on the monotonic clock.
        log: A function that shows a message to the user.

    Raises:
        ConfigError: The active run with this id has another command.
        FollowerExit: Another launcher executed the run, and the run has finished.
        ConnectionError: The other launcher terminated without storing its exit code.
    """

    def check_may_follow(driver_identity: bytes) -> None:
        warning = LaunchIdentity.from_json(identity).check_may_follow(LaunchIdentity.from_json(driver_identity))
        if warning:
            log(warning)

    previous = _last_completion(run_id)
    if previous is not None and _finished_during_startup(previous, started_at):
        with contextlib.suppress(ConfigError):  # Another command is a new job, and the id is free again.
            check_may_follow(previous.identity.encode())
            log(f"run {run_id} has already been run by another launcher, which ended with exit code {previous.code}")
            raise FollowerExit(previous.code)

    try:
        result = run()
    except RunInUseError:
        driver_identity = _call_coordinator(run_id, "launch_identity", timeout=IDENTITY_TIMEOUT)
        if driver_identity == b"":  # The id belongs to `raylaunch.run`, which stores no exit code.
            raise
    except BaseException as error:
        # torch's `SignalException` has the attribute `sigval`. Importing that class would import torch.
        is_signal = isinstance(error, (KeyboardInterrupt, SystemExit)) or hasattr(error, "sigval")
        outcome = error
        if is_signal and not isinstance(error, RunFailedError):
            outcome = RunStoppedError(f"run {run_id} was stopped by a signal to its launcher", run_id=run_id)
        _record_completion(run_id, exit_code(error), outcome, identity)
        raise
    else:
        _record_completion(run_id, 0, result, identity)
        return result

    if driver_identity is not None:
        check_may_follow(driver_identity)
    log(f"run {run_id} was started by another launcher; following it")
    completion = _wait_for_completion(run_id, previous)
    # The coordinator may have exited without an answer, or another run may have taken over the id.
    if completion.identity.encode() != driver_identity:
        check_may_follow(completion.identity.encode())
    log(f"run {run_id} has ended; its launcher's exit code is {completion.code}")
    raise FollowerExit(completion.code)


def _finished_during_startup(completion: RunCompletion, started_at: float) -> bool:
    """Return whether another launcher finished the run while this launcher was still starting.

    A short run can finish before the slowest launcher has connected, and that launcher must not repeat the run. If this
    process took part in the finished run, however, the program is deliberately reusing the id for a new run.
    """
    if completion in _completions_of_this_process:
        return False
    seconds_since_completion = completion.age()
    seconds_since_start = time.monotonic() - started_at
    return seconds_since_completion < seconds_since_start


def _record_completion(run_id: str, code: int, outcome: RunResult | BaseException, identity: bytes) -> None:
    """Store the driver's exit code and the run's result or exception, so that followers can read them."""
    # If the cluster is gone, there are no followers to inform.
    with log_errors("tell the other launchers how the run has ended", expected=(ray.exceptions.RayError,)):
        node = ray.get_runtime_context().get_node_id()
        completion = RunCompletion(code=code, at=time.monotonic(), node=node, identity=identity.decode())
        completion_json = json.dumps(asdict(completion)).encode()
        ray_private.put(outcome_key(run_id), _pickle_outcome(outcome), NAMESPACE)
        ray_private.put(end_key(run_id), completion_json, NAMESPACE)
        _completions_of_this_process.add(completion)


def _pickle_outcome(outcome: RunResult | BaseException) -> bytes:
    """Pickle the result or exception of a run, omitting its largest part if it exceeds `MAX_OUTCOME_BYTES`."""
    # An arbitrary exception may not be picklable, so only its repr is stored.
    is_picklable = isinstance(outcome, (RunResult, RunFailedError, RunStoppedError))
    data: bytes = ray.cloudpickle.dumps(outcome if is_picklable else repr(outcome))

    if len(data) > MAX_OUTCOME_BYTES and isinstance(outcome, RunResult):
        logger.warning("the ranks' values take %d bytes: launchers on other nodes get None instead", len(data))
        data = ray.cloudpickle.dumps(replace(outcome, values=(None,) * len(outcome)))
    # The failures of a large run can contain thousands of tracebacks.
    if len(data) > MAX_OUTCOME_BYTES and isinstance(outcome, RunFailedError):
        trimmed_error = copy.copy(outcome)
        trimmed_error.failures = {}
        data = ray.cloudpickle.dumps(trimmed_error)
    return data


def load_result(run_id: str) -> RunResult:
    """Return the result of the latest finished run with this id, or raise that run's error."""
    data = ray_private.get(outcome_key(run_id), NAMESPACE)
    outcome = ray.cloudpickle.loads(data) if data else None
    if isinstance(outcome, RunResult):
        return outcome
    if isinstance(outcome, (RunFailedError, RunStoppedError)):
        raise outcome
    raise RunFailedError(f"run {run_id} has ended without a result; its launcher raised {outcome}", run_id=run_id)


def _last_completion(run_id: str) -> RunCompletion | None:
    data = ray_private.get(end_key(run_id), NAMESPACE)
    return RunCompletion(**json.loads(data)) if data else None


def _wait_for_completion(run_id: str, previous: RunCompletion | None) -> RunCompletion:
    """Wait until the active run has ended, and its record has replaced the record of the `previous` run."""
    _call_coordinator(run_id, "wait_forever", timeout=None)

    # Ray can't notify a client when a key changes, so poll the store.
    for _ in Deadline(COMPLETION_TIMEOUT).polls(0.1):
        completion = _last_completion(run_id)
        if completion is not None and completion != previous:
            _completions_of_this_process.add(completion)
            return completion
    raise ConnectionError(f"the launcher of run {run_id} has ended without an exit code; it was probably killed")


def _call_coordinator(run_id: str, method: str, *, timeout: float | None) -> Any:
    """Return the coordinator's reply, or None if the coordinator has exited for good or the timeout has expired."""
    try:
        coordinator = ray.get_actor(actor_name(run_id), namespace=NAMESPACE)
    except ValueError:  # No actor has this name anymore.
        return None

    # Ray repeats the call whenever it restarts a crashed coordinator.
    reply = getattr(coordinator, method).options(max_task_retries=-1).remote()
    try:
        # If a signal interrupted `ray.get`, Ray 2.60 would change this process's exit code to 1. A future avoids that.
        return reply.future().result(timeout)
    except (ray.exceptions.RayError, futures.TimeoutError):
        return None


def _read_clock() -> float:
    return time.monotonic()
