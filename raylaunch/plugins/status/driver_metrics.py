"""The gauges of a run, for Prometheus. They are updated whenever the driver publishes the run's status.

Ray adds the prefix `ray_` to their names, and serves them on the driver's node while the driver lives. There are no
gauges for single ranks, because a large run would overload a Prometheus server.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator

from ray.util.metrics import Gauge

from raylaunch.plugins.status.coordinator import ENDED, Activity, RunStatus

#: The description of each gauge, and its label in addition to `run_id`; "": none.
GAUGES = {
    "raylaunch_phase": ("1 for the phase that the run is in, 0 for the others", "phase"),
    "raylaunch_world_size": ("Ranks that train or form a group", ""),
    "raylaunch_max_workers": ("The largest number of ranks that the run may have", ""),
    "raylaunch_idle_ranks": ("Ranks in which nothing has moved for a minute or more", ""),
    "raylaunch_hung": ("1 while all ranks are idle, so that the run may hang; otherwise 0", ""),
    "raylaunch_generation": ("Number of the newest group", ""),
    "raylaunch_recoveries": ("Failures after which the run has gone on", ""),
    "raylaunch_restarts_left": ("Restarts that are still allowed without progress", ""),
    "raylaunch_step": ("The last step that was reported or counted", ""),
    "raylaunch_last_step_timestamp_seconds": ("When it was reported, in seconds since the epoch", ""),
    "raylaunch_steps_per_second": ("Average speed of the newest group; 0 if the run doesn't train", ""),
    "raylaunch_repeated_steps": ("Steps that were made again after restarts; NaN: unknown", ""),
    "raylaunch_steps_at_risk": ("Steps that State has in no snapshot and no checkpoint", ""),
    "raylaunch_steps_since_checkpoint": ("Steps that State has in no checkpoint", ""),
    "raylaunch_state_overhead": ("Share of the time for which State has blocked training, from 0 to 1", ""),
    "raylaunch_spent_seconds": ("Time spent on: new steps, repeated steps, re-forming, set-up after it, other", "on"),
}


def set_gauges(status: RunStatus) -> None:
    """Set the gauges of a run to its status."""
    for name, about, value in _values(status):
        label = GAUGES[name][1]
        _gauge(name).set(value, {"run_id": status.run, **({label: about} if label else {})})


@functools.cache
def _gauge(name: str) -> Gauge:
    description, label = GAUGES[name]
    return Gauge(name, description, ("run_id", label) if label else ("run_id",))


def _values(status: RunStatus) -> Iterator[tuple[str, str, float]]:
    """Yield the name of each gauge, the value of its additional label, and its value. Unknown values are left out."""
    for phase in Activity:
        yield "raylaunch_phase", phase.value, status.state is phase
    yield "raylaunch_world_size", "", 0 if status.state in ENDED else status.ranks
    yield "raylaunch_max_workers", "", status.max_ranks
    yield "raylaunch_idle_ranks", "", sum(len(one.ranks) for one in status.idle)
    yield "raylaunch_hung", "", bool(status.hang)
    yield "raylaunch_generation", "", status.generation
    yield "raylaunch_recoveries", "", status.costs.recoveries
    if status.max_restarts >= 0:
        yield "raylaunch_restarts_left", "", status.max_restarts - status.restarts_used
    if status.step >= 0:
        yield "raylaunch_step", "", status.step
        yield "raylaunch_last_step_timestamp_seconds", "", status.step_time
        yield "raylaunch_steps_per_second", "", status.steps_per_second if status.state is Activity.TRAINING else 0
    if (saved := status.saved) is not None:
        yield "raylaunch_steps_at_risk", "", saved.steps_at_risk
        yield "raylaunch_steps_since_checkpoint", "", saved.steps_since_checkpoint
        if saved.overhead is not None:
            yield "raylaunch_state_overhead", "", saved.overhead
    costs = status.costs
    # A gauge keeps its last value, so one that has become unknown must be set.
    if status.step >= 0:
        yield "raylaunch_repeated_steps", "", math.nan if costs.repeated_steps is None else costs.repeated_steps
    spent = {
        "new steps": costs.seconds * (costs.goodput or 0.0),
        "repeated steps": costs.repeated_seconds or 0.0,
        "re-forming": costs.reforming_seconds,
        "set-up": costs.recovery_seconds - costs.reforming_seconds,
    }
    for what, seconds in {**spent, "other": max(0.0, costs.seconds - sum(spent.values()))}.items():
        yield "raylaunch_spent_seconds", what, seconds
