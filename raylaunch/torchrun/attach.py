"""Several launchers with one run id, as torchrun starts one on every node: one launches the run, the others follow it.

A launcher that follows a run waits until the run's coordinator is gone. Then it reads the exit code that the first
launcher has written to Ray's key-value store, which has no public API in 2.60.
"""

from __future__ import annotations

import contextlib
import copy
import json
import logging
import math
import time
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

#: How long to wait for the launcher's exit code after the end of its run, in seconds.
END_RECORD_TIMEOUT = 15.0
#: Maximum size of the result that is stored for other launchers, in bytes. Ray's GCS keeps it in memory.
OUTCOME_BYTES = 10_000_000
#: After calls to the coordinator have failed for this many seconds, the run is over. Ray 2.60 restarts it in 1.7 s.
RESTART_SECONDS = 5.0
#: How long a node may take to return its clock's time, in seconds. It may have to start a process first.
CLOCK_SECONDS = 60.0


@dataclass(frozen=True)
class End:
    """The end of a run, as its launcher has stored it."""

    #: The launcher's exit code.
    code: int
    #: The time of the end, by the monotonic clock of the launcher's node.
    at: float
    node: str

    def is_foreign(self) -> bool:
        """Return whether this process took no part in the run. If it did, its next launch with this id is a new run."""
        return self not in _TAKEN_PART

    def age(self) -> float:
        """Return how many seconds ago the run ended; infinity if the node is gone."""
        there = NodeAffinitySchedulingStrategy(self.node, soft=False)
        clock: Any = ray.remote(_clock)
        try:
            now: float = ray.get(clock.options(num_cpus=0, scheduling_strategy=there).remote(), timeout=CLOCK_SECONDS)
        except ray.exceptions.RayError:
            return math.inf
        return now - self.at


#: The ends of runs that this process has launched or followed.
_TAKEN_PART: set[End] = set()


def record_end(run_id: str, code: int, outcome: RunResult | BaseException) -> None:
    """Store the launcher's exit code and the run's result or exception for the launchers that follow it."""
    with contextlib.suppress(Exception):  # without Ray, no launcher follows the run
        end = End(code, time.monotonic(), ray.get_runtime_context().get_node_id())
        note = json.dumps(asdict(end)).encode()
        ray_private.put(outcome_key(run_id), _packed(outcome), NAMESPACE)
        ray_private.put(end_key(run_id), note, NAMESPACE)
        _TAKEN_PART.add(end)


def _packed(outcome: RunResult | BaseException) -> bytes:
    known = isinstance(outcome, (RunResult, RunFailedError))
    data: bytes = ray.cloudpickle.dumps(outcome if known else repr(outcome))  # other exceptions may not be picklable
    if len(data) > OUTCOME_BYTES and isinstance(outcome, RunResult):
        logger.warning("the ranks' values take %d bytes: launchers on other nodes get None instead", len(data))
        data = ray.cloudpickle.dumps(replace(outcome, values=(None,) * len(outcome)))
    if len(data) > OUTCOME_BYTES and isinstance(outcome, RunFailedError):  # thousands of tracebacks
        shorter = copy.copy(outcome)
        shorter.failures = {}
        data = ray.cloudpickle.dumps(shorter)
    return data


def outcome_of(run_id: str) -> Any:
    """Return the outcome of the last run with this id: a RunResult, a RunFailedError, or another exception's repr."""
    found = ray_private.get(outcome_key(run_id), NAMESPACE)
    return ray.cloudpickle.loads(found) if found else None


def last_end(run_id: str) -> End | None:
    """Return the end of the last run with this id, or None."""
    found = ray_private.get(end_key(run_id), NAMESPACE)
    return End(**json.loads(found)) if found else None


def follow(run_id: str, before: End | None) -> int | None:
    """Wait until the run is over. Return its launcher's exit code, or None if the launcher was killed.

    `before`: the value of `last_end` while the run was in progress.
    """
    while True:
        try:
            coordinator = ray.get_actor(actor_name(run_id), namespace=NAMESPACE)
            coordinator.over.remote().future().result()  # ray.get (2.60) would turn a signal's exit code into 1
        except ValueError:  # the coordinator is gone
            break
        except ray.exceptions.RayActorError:
            if not _comes_back(run_id):
                break
    until = time.monotonic() + END_RECORD_TIMEOUT
    while (end := last_end(run_id)) == before and time.monotonic() < until:
        time.sleep(0.1)  # Ray has no notification for changes of a key
    if end is None or end == before:
        return None
    _TAKEN_PART.add(end)
    return end.code


def _clock() -> float:
    return time.monotonic()


def _comes_back(run_id: str) -> bool:
    """Return whether a coordinator that doesn't answer is restarted within `RESTART_SECONDS`."""
    until = time.monotonic() + RESTART_SECONDS
    while time.monotonic() < until:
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
