"""Exports a run's status as Prometheus gauges. The driver updates the gauges whenever it publishes the status.

Ray adds the prefix `ray_` to their names, and serves them on the driver's node while the driver lives. There are no
gauges for single ranks, because a large run would overload a Prometheus server.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator
from typing import NamedTuple

from ray.util.metrics import Gauge

from raylaunch._internal.plugins.status.coordinator import ENDED, Activity, RunStatus


class GaugeSpec(NamedTuple):
    """The definition of a gauge. Every gauge has the label `run_id`, and some gauges have one extra label."""

    description: str
    extra_label: str | None = None


class GaugeSample(NamedTuple):
    """A value for the gauge with this name. `label_value` is the value of the gauge's extra label, if it has one."""

    name: str
    value: float
    label_value: str = ""


GAUGES = {
    "raylaunch_phase": GaugeSpec("1 for the run's current phase, 0 for all other phases", extra_label="phase"),
    "raylaunch_world_size": GaugeSpec("Number of ranks in the current generation"),
    "raylaunch_max_workers": GaugeSpec("Maximum number of ranks"),
    "raylaunch_idle_ranks": GaugeSpec("Number of ranks that have been idle for at least the hang timeout"),
    "raylaunch_hung": GaugeSpec("1 while a hang is suspected because all ranks are idle, otherwise 0"),
    "raylaunch_generation": GaugeSpec("Number of the latest generation"),
    "raylaunch_recoveries": GaugeSpec("Number of failures after which the run continued"),
    "raylaunch_restarts_left": GaugeSpec("Number of restarts that are still allowed without progress"),
    "raylaunch_step": GaugeSpec("Latest step that was reported or counted"),
    "raylaunch_last_step_timestamp_seconds": GaugeSpec("Time of the latest step, in seconds since the epoch"),
    "raylaunch_steps_per_second": GaugeSpec("Average speed of the latest generation, or 0 while it isn't training"),
    "raylaunch_repeated_steps": GaugeSpec("Number of steps that were repeated after restarts, or NaN if unknown"),
    "raylaunch_steps_at_risk": GaugeSpec("Number of steps since State's latest snapshot or checkpoint"),
    "raylaunch_steps_since_checkpoint": GaugeSpec("Number of steps since State's latest checkpoint"),
    "raylaunch_state_overhead": GaugeSpec("Fraction of the time for which State has blocked training, from 0 to 1"),
    "raylaunch_spent_seconds": GaugeSpec(
        "Time spent on each of: new steps, repeated steps, re-forming, set-up, other", extra_label="on"
    ),
}


def set_gauges(status: RunStatus) -> None:
    for sample in _samples(status):
        labels = {"run_id": status.run}
        extra_label = GAUGES[sample.name].extra_label
        if extra_label is not None:
            labels[extra_label] = sample.label_value
        _gauge(sample.name).set(sample.value, labels)


@functools.cache
def _gauge(name: str) -> Gauge:
    description, extra_label = GAUGES[name]
    labels = ("run_id",) if extra_label is None else ("run_id", extra_label)
    return Gauge(name, description, labels)


def _samples(status: RunStatus) -> Iterator[GaugeSample]:
    """Yield the current values of the gauges. Gauges whose values aren't known yet are left out."""
    costs = status.costs
    for phase in Activity:
        if phase is not Activity.UNKNOWN:
            yield GaugeSample("raylaunch_phase", status.state is phase, label_value=phase.value)
    yield GaugeSample("raylaunch_world_size", 0 if status.state in ENDED else status.ranks)
    yield GaugeSample("raylaunch_max_workers", status.max_ranks)
    yield GaugeSample("raylaunch_idle_ranks", sum(len(group.ranks) for group in status.idle))
    yield GaugeSample("raylaunch_hung", bool(status.hang))
    yield GaugeSample("raylaunch_generation", status.generation)
    yield GaugeSample("raylaunch_recoveries", costs.recovery_count)
    if status.max_restarts >= 0:
        yield GaugeSample("raylaunch_restarts_left", status.max_restarts - status.restarts_used)

    if status.step >= 0:
        yield GaugeSample("raylaunch_step", status.step)
        yield GaugeSample("raylaunch_last_step_timestamp_seconds", status.step_time)
        speed = status.steps_per_second if status.state is Activity.TRAINING else 0
        yield GaugeSample("raylaunch_steps_per_second", speed)
        # A gauge keeps its last value, so a count that has become unknown must be overwritten with NaN.
        repeated_steps = math.nan if costs.repeated_steps is None else costs.repeated_steps
        yield GaugeSample("raylaunch_repeated_steps", repeated_steps)

    if status.saved is not None:
        yield GaugeSample("raylaunch_steps_at_risk", status.saved.steps_at_risk)
        yield GaugeSample("raylaunch_steps_since_checkpoint", status.saved.steps_since_checkpoint)
        if status.saved.overhead is not None:
            yield GaugeSample("raylaunch_state_overhead", status.saved.overhead)

    seconds_by_category = {
        "new steps": costs.elapsed_seconds * (costs.goodput or 0.0),
        "repeated steps": costs.repeated_seconds or 0.0,
        "outages": costs.outage_seconds,
        "re-forming": costs.reforming_seconds,
        "set-up": costs.recovery_seconds - costs.reforming_seconds,
    }
    seconds_by_category["other"] = max(0.0, costs.elapsed_seconds - sum(seconds_by_category.values()))
    for category, seconds in seconds_by_category.items():
        yield GaugeSample("raylaunch_spent_seconds", seconds, label_value=category)
