"""Compares a program's hyperparameters with the saved training's, when an integration uses its fallback.

A fallback resumes from the framework's own checkpoint, which overrides the optimizer's values. A second experiment in
the same directory would therefore silently continue the first experiment. So the fallbacks add the initial *settings*
of the training to each checkpoint, as text. State's own comparison can't be used, because it calls an optimizer's
`state_dict`, which some sharded optimizers don't allow.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from raylaunch.errors import StateError
from raylaunch.integrations.common import warn_once
from raylaunch.state.entries.restore import is_comparable
from raylaunch.state.messages import summarize
from raylaunch.state.run_link import is_restart

#: The key of the settings in the framework's checkpoints.
SETTINGS_KEY = "raylaunch settings"
#: No checkpoint undoes a change of a setting with such a suffix. `OneCycleLR` would raise after its old `total_steps`.
_UNRESTORABLE = ("class", "optim", "optim_args", "scheduler_type", "scheduler_kwargs", "warmup_steps", "total_steps")
#: The items of optimizers and schedulers that aren't hyperparameters.
_IGNORED_NAMES = ("params", "param_names", "foreach", "fused", "capturable", "_last_lr")
#: The dicts that are compared as a whole, because an added key is a change too.
_WHOLE_DICTS = ("milestones", "lr_scheduler_kwargs")


def describe_settings(entries: Any, prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the key and the text of each hyperparameter in a dict of optimizers, schedulers and plain values."""
    items = entries.items() if isinstance(entries, dict) else enumerate(entries)
    for name, value in items:
        key = f"{prefix}{name}"
        is_scheduled = name == "lr" and "initial_lr" in entries
        if is_scheduled or name in _IGNORED_NAMES:
            continue
        if is_comparable(value) or name in _WHOLE_DICTS:
            yield key, str(getattr(value, "value", value))  # Trainer turns some arguments into enums.
        elif isinstance(value, (dict, list)):
            yield from describe_settings(value, prefix=f"{key}.")
        elif not prefix and hasattr(value, "state_dict"):  # Nested objects could lead to the model, or form a cycle.
            is_optimizer = hasattr(value, "param_groups")
            contents = {"groups": value.param_groups} if is_optimizer else value.state_dict()
            yield from describe_settings({"class": type(value).__name__, **contents}, prefix=f"{key}.")


def check_settings(saved: Mapping[str, str], new: Mapping[str, str], *, choice: str | None, requested: Any) -> None:
    """Raise `StateError` if a fallback would resume another experiment, although no checkpoint was `requested`."""
    changed_keys = [key for key in new if key in saved and new[key] != saved[key]]
    is_unchanged = set(changed_keys) <= {"world_size"}
    is_restorable = not any(key.endswith(_UNRESTORABLE) for key in changed_keys)
    if is_unchanged or (choice == "saved" and is_restorable):
        return

    changes = [f"{key} is {new[key]:.80} in the program, but was {saved[key]:.80}" for key in changed_keys]
    problem = f"the hyperparameters have changed since the training was saved: {summarize(changes)}"
    is_resized = "world_size" in changed_keys  # Many programs scale their rate with the world size.
    if requested or is_restart() or is_resized:
        warn_once(f"{problem}. The framework's checkpoint overrides the values that it contains", topic=problem)
        return
    if choice == "program":
        problem += '. The fallback can\'t apply hyperparameters="program"'
    remedy = 'undo the change, or pass hyperparameters="saved"' if is_restorable else "undo the change"
    raise StateError(f"{problem}. For a new training, choose another directory. To continue the old one, {remedy}")
