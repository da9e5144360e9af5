"""Lets several launchers with the same run id share one run.

Job scripts written for torchrun start the same command line on every node, but raylaunch needs only one launcher. The
first launcher to claim the run id becomes the driver. The other launchers become *followers*, which start no workers
and only wait for the run to finish (see `launch_or_follow` in `execution.py`).

When the run has finished, the driver stores its exit code and the run's outcome in Ray's key-value store, which has no
public API in Ray 2.60. A follower waits until the coordinator (the Ray actor that manages the run) has exited. It then
reads these values, so that all launchers exit with the same code.

Only a launcher with a matching command may follow (see `identity.py`). The driver passes its identity to the
coordinator's constructor, so the identity is available as soon as the run id is claimed.
"""

from __future__ import annotations

import contextlib
import copy
import json
import logging
import math
import time
from concurrent import futures
from dataclasses import asdict, dataclass, replace
from typing import Any

import ray
import ray.cloudpickle
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch import ray_private
from raylaunch.core.coordinator.actor import NAMESPACE, actor_name
from raylaunch.errors import RunFailedError
from raylaunch.plugins.status.driver import end_key, outcome_key
from raylaunch.result import RunResult

logger = logging.getLogger("raylaunch")

#: How long a follower waits for the driver's exit code after the coordinator has exited, in seconds.
COMPLETION_TIMEOUT = 15.0
#: The maximum size of the pickled outcome that is stored for followers. Ray's GCS keeps the outcome in memory.
MAX_OUTCOME_BYTES = 10_000_000
#: A follower considers the run finished if the coordinator doesn't respond for this many seconds. Ray 2.60 restarts a
#: crashed coordinator in 1.7 s.
COORDINATOR_RESTART_TIMEOUT = 5.0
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

    def involved_this_process(self) -> bool:
        """Return whether this process launched or followed the run."""
        return self in _completions_of_this_process

    def age(self) -> float:
        """Return the number of seconds since the run finished, or infinity if the driver's node is unavailable.

        The clocks of different hosts aren't comparable, so a Ray task reads the current time on the driver's node.
        """
        on_driver_node = NodeAffinitySchedulingStrategy(self.node, soft=False)
        clock_task: Any = ray.remote(_read_clock)
        try:
            time_ref = clock_task.options(num_cpus=0, scheduling_strategy=on_driver_node).remote()
            now: float = ray.get(time_ref, timeout=CLOCK_TIMEOUT)
        except ray.exceptions.RayError:
            return math.inf
        return now - self.at


#: The completion records of the runs that this process has launched or followed.
_completions_of_this_process: set[RunCompletion] = set()


def record_completion(run_id: str, code: int, outcome: RunResult | BaseException, identity: bytes) -> None:
    """Store the driver's exit code and the run's result or exception, so that followers can read them."""
    with contextlib.suppress(Exception):  # If the cluster is gone, there are no followers to inform.
        node = ray.get_runtime_context().get_node_id()
        completion = RunCompletion(code=code, at=time.monotonic(), node=node, identity=identity.decode())
        completion_json = json.dumps(asdict(completion)).encode()
        ray_private.put(outcome_key(run_id), _pickle_outcome(outcome), NAMESPACE)
        ray_private.put(end_key(run_id), completion_json, NAMESPACE)
        _completions_of_this_process.add(completion)


def _pickle_outcome(outcome: RunResult | BaseException) -> bytes:
    """Pickle the result or exception of a run, omitting its largest part if it exceeds `MAX_OUTCOME_BYTES`."""
    # An arbitrary exception may not be picklable, so only its repr is stored.
    is_picklable = isinstance(outcome, (RunResult, RunFailedError))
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


def load_outcome(run_id: str) -> Any:
    """Return the outcome of the latest run with this id, or None if no outcome is stored.

    The outcome is a `RunResult`, a `RunFailedError`, or the repr of any other exception.
    """
    data = ray_private.get(outcome_key(run_id), NAMESPACE)
    return ray.cloudpickle.loads(data) if data else None


def last_completion(run_id: str) -> RunCompletion | None:
    """Return the completion record of the latest finished run with this id, or None if no such run has finished."""
    data = ray_private.get(end_key(run_id), NAMESPACE)
    return RunCompletion(**json.loads(data)) if data else None


def active_identity(run_id: str) -> bytes | None:
    """Return the `RankCommand.launch_identity` of the active run, or None if its coordinator doesn't answer."""
    try:
        coordinator = ray.get_actor(actor_name(run_id), namespace=NAMESPACE)
        identity: bytes = coordinator.launch_identity.remote().future().result(IDENTITY_TIMEOUT)
    except (ValueError, ray.exceptions.RayActorError, futures.TimeoutError):
        return None
    return identity


def follow(run_id: str, previous_completion: RunCompletion | None) -> RunCompletion | None:
    """Wait for a run that another launcher has started, and return the run's completion record.

    Args:
        run_id: The id of the run.
        previous_completion: The record of an earlier run with the same id, if there was such a run. That record remains
            in the store until the current run replaces it.

    Returns:
        The record, or None if the other launcher didn't store its exit code, probably because it was killed.
    """
    _wait_for_coordinator_exit(run_id)

    # Ray can't notify a client when a key changes, so poll the store.
    deadline = time.monotonic() + COMPLETION_TIMEOUT
    completion = last_completion(run_id)
    while completion == previous_completion and time.monotonic() < deadline:
        time.sleep(0.1)
        completion = last_completion(run_id)

    if completion is None or completion == previous_completion:
        return None
    _completions_of_this_process.add(completion)
    return completion


def _wait_for_coordinator_exit(run_id: str) -> None:
    """Block until the coordinator of a run has exited and isn't being restarted."""
    while True:
        try:
            coordinator = ray.get_actor(actor_name(run_id), namespace=NAMESPACE)
            # If a signal interrupted `ray.get`, Ray 2.60 would change this process's exit code to 1. Waiting on a
            # future avoids that.
            coordinator.wait_forever.remote().future().result()
        except ValueError:  # No actor has this name anymore.
            return
        except ray.exceptions.RayActorError:
            if not _coordinator_recovers(run_id):
                return


def _read_clock() -> float:
    return time.monotonic()


def _coordinator_recovers(run_id: str) -> bool:
    """Wait up to `COORDINATOR_RESTART_TIMEOUT` for the coordinator to respond again, and return whether it did."""
    deadline = time.monotonic() + COORDINATOR_RESTART_TIMEOUT
    while time.monotonic() < deadline:
        try:
            coordinator = ray.get_actor(actor_name(run_id), namespace=NAMESPACE)
            ray.get(coordinator.status.remote(), timeout=1.0)
        except ValueError:
            return False
        except (ray.exceptions.RayActorError, ray.exceptions.GetTimeoutError):
            time.sleep(0.2)
        else:
            return True
    return False
