"""A run's spec from keywords, for tests of the parts that get one."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raylaunch.core.coordinator.journal import user_name
from raylaunch.core.protocol.costs import Costs
from raylaunch.options import Options, RunSpec, random_id
from raylaunch.plugins import PLUGINS
from raylaunch.plugins.status.coordinator import Activity, RunStatus


def make_spec(*, run_id: str | None = None, max_restarts: int = 3, **options: Any) -> RunSpec:
    """Return the spec of `raylaunch.run` with these arguments."""
    return replace(Options(**options).spec(run_id or random_id(), max_restarts), plugins=PLUGINS)


def make_status(run: str, state: Activity = Activity.TRAINING, **fields: Any) -> RunStatus:
    """Return the status of this user's run with two ranks, in its first generation."""
    status = RunStatus(run, state, 2, 2, 2, 1, 0.0, "", None, 0, 0, 3, -1, 0.0, 0, 0.0, Costs(), (), (), (), 0.0)
    return replace(status, launcher=run, driver_user=user_name(), **fields)
