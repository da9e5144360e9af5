"""Builds the specs, statuses and events that tests pass to the coordinator and the driver."""

from __future__ import annotations

import dataclasses
import functools
from dataclasses import replace
from typing import Any

from raylaunch._internal.core.coordinator.journal import user_name
from raylaunch._internal.core.protocol.events import Event
from raylaunch._internal.options.run_ids import random_id
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.plugins import PLUGINS
from raylaunch._internal.plugins.status.coordinator import Activity, RunStatus
from raylaunch._result import Costs


def make_spec(*, run_id: str | None = None, max_restarts: int | str = 3, **options: Any) -> RunSpec:
    """Return the spec of a run with these options. By default, a test may repeat one exception in each generation."""
    spec = Options(max_restarts=max_restarts, **options).spec(run_id or random_id())
    return replace(spec, plugins=PLUGINS)


def make_status(run: str, state: Activity = Activity.TRAINING, **fields: Any) -> RunStatus:
    """Return the status of this user's run with two ranks, in its first generation."""
    status = RunStatus(run, state, 2, 2, 2, 1, 0.0, "", None, 0, 0, 3, -1, 0.0, 0, 0.0, Costs(), (), (), (), 0.0)
    return replace(status, driver_user=user_name(), **fields)


@functools.cache
def _field_names(event_type: type[Event]) -> list[str]:
    return [field.name for field in dataclasses.fields(event_type)]


def make_event(event_type: type[Event], *values: Any, **fields: Any) -> Event:
    """Return an event whose first fields, beginning with its time, have these values."""
    names = _field_names(event_type)[: len(values)]
    return event_type(**dict(zip(names, values, strict=True)), **fields)
