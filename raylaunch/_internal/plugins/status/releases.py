"""Reads a status that any release has written, because users upgrade while their runs are training.

`driver.py` and `driver_files.py` pass every stored status through `parse_status`. An older release's fields are renamed
here. A later release may have added or changed fields, so a field that can't be decoded is left blank.
"""

from __future__ import annotations

import contextlib
import json
import shlex
import typing
from dataclasses import replace
from typing import Any

from raylaunch._internal.core.coordinator.journal import decode
from raylaunch._internal.plugins.status.coordinator import NO_STEP, Activity, RunStatus
from raylaunch._result import Costs
from raylaunch._version import __version__

#: The fields that have been renamed since commit 7336ade5, at any depth of a status.
_NEW_NAMES = {
    "restarts": "restart_count",
    "recoveries": "recovery_count",
    "node": "node_id",
    "host": "address",
    "driver_node": "driver_node_id",
    "driver_host": "driver_address",
}

_BLANK = RunStatus(
    run="",
    state=Activity.UNKNOWN,
    ranks=0,
    min_ranks=0,
    max_ranks=0,
    generation=0,
    formed=0.0,
    cause="",
    failed=None,
    restart_count=0,
    restarts_used=0,
    max_restarts=0,
    step=NO_STEP,
    step_time=0.0,
    total_steps=0,
    steps_per_second=0.0,
    costs=Costs(),
    idle=(),
    messages=(),
    nodes=(),
    started=0.0,
)


def parse_status(data: bytes | str) -> RunStatus:
    """Return the status in a JSON text. Raise `ValueError` if the text isn't a status."""
    fields = json.loads(data)
    if not isinstance(fields, dict) or not isinstance(fields.get("run"), str) or "state" not in fields:
        raise ValueError("the text isn't the status of a run")
    if "driver_host" in fields:
        # The names of metrics belong to the user.
        fields = {**_renamed(fields), "metrics": fields.get("metrics")}
    with contextlib.suppress(ValueError):
        return decode(RunStatus, fields)

    known_fields = {}
    for name, annotation in typing.get_type_hints(RunStatus).items():
        with contextlib.suppress(KeyError, ValueError):
            known_fields[name] = decode(annotation, fields[name])
    return replace(_BLANK, **known_fields)


def _renamed(value: Any) -> Any:
    if isinstance(value, dict):
        return {_NEW_NAMES.get(name, name): _renamed(item) for name, item in value.items()}
    return [_renamed(item) for item in value] if isinstance(value, list) else value


def other_release(status: RunStatus) -> str:
    """Name the release that has started a run, or return an empty string if it is this release."""
    if status.version == __version__:
        return ""
    # All builds that recorded no version were numbered 0.1.0.
    return f"raylaunch {status.version}" if status.version else "an earlier build of raylaunch 0.1.0"


def advice_for_other_release(status: RunStatus) -> str:
    """Return what to append to the error if the coordinator of another release can't be called."""
    release = other_release(status)
    if not release:
        return ""
    command = f"`kill -TERM {status.driver_pid}` on {status.driver_address}"
    if status.ray_job:
        command = f"`ray job stop {shlex.quote(status.ray_job)}`"
    return f". The run was started by {release}, so use that release's command. You can also stop it with {command}"
