"""Keeps a training's *counts*, such as `max_steps`, when the world size changes.

Many programs compute a count from the world size, and expect the global batch to change. But the integrations keep the
global batch, so the first count remains right. A count is taken as edited only if the world size can't explain its
change, or if a new run passes `hyperparameter_policy="program"`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raylaunch.integrations._common import warn_once
from raylaunch.state._framework import is_restart

#: Has the counts that apply under "values", and the program's counts at each world size under "by_size". It is saved
#: in the frameworks' checkpoints, so it has only the types of JSON.
Counts = dict[str, Any]


def keep_counts(program: Mapping[str, Any], *, saved: Counts | None, world_size: int, policy: str) -> Counts:
    """Return the counts with which training continues. `saved` is None if there are no earlier counts."""
    program = {name: value for name, value in program.items() if type(value) in (int, float)}
    saved = saved or {"values": {}, "by_size": {}}
    values = dict(program)
    by_size = saved["by_size"]
    for name, value in program.items():
        kept = saved["values"].get(name, value)
        is_edited = _is_edited(name, value, by_size=saved["by_size"], world_size=world_size)
        if kept == value and not is_edited:
            continue
        # A fraction, or the -1 that stands for no limit, doesn't come from the same formula as a number of steps.
        if is_edited or type(kept) is not type(value) or min(kept, value) < 0:
            by_size = {}  # These are the values of another program.
        elif policy == "program" and not is_restart():
            by_size = {}
            warn_once(f"{name} was {kept}, and the program's value {value} applies from now on", topic=name)
        else:
            values[name] = kept
            warn_once(
                f"{name} is {value} in the program at a world size of {world_size}, but the training keeps the {kept}"
                ' of its earlier size, like its global batch. For the new value, pass hyperparameter_policy="program"'
                " in a new run",
                topic=f"{name} {value}",
            )
    return {"values": values, "by_size": by_size | {str(world_size): program}}


def _is_edited(name: str, value: float, *, by_size: Mapping[str, Any], world_size: int) -> bool:
    if str(world_size) in by_size:
        return bool(by_size[str(world_size)].get(name) != value)
    if name != "max_steps" or is_restart():
        return False
    # A total that is computed from the global batch never rises with the world size.
    return any((world_size - int(size)) * (value - counts.get(name, value)) > 0 for size, counts in by_size.items())
