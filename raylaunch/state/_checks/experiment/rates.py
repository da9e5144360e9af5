"""Reads and compares *settings*, the values with which a program has constructed its optimizers and schedulers.

Loading overwrites these values, so a second experiment in the same directory would silently continue the first
experiment. State (see `hyperparameters.py`) and the integrations' fallbacks therefore save the initial settings with
each checkpoint. Settings have only the types of JSON, because `Trainer` writes them to a JSON file.

A setting for which a library has a default comes with a second item, which says whether it has that default. If it does
in both programs, only an upgrade can have changed it.
"""

from __future__ import annotations

import collections
import enum
import numbers
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._checks.experiment.libraries import read_defaults
from raylaunch.state._checks.experiment.table import describe_difference
from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.restore import is_comparable, is_same
from raylaunch.state._run.messages import FRESH_START_ADVICE, summarize

#: The end of the key of a setting that selects code, such as a class. Loading can't undo a change of such a setting.
CODE_SUFFIX = " (code)"
#: The end of the key of the item that says whether a setting has its library's default.
DEFAULT_SUFFIX = " (is default)"
#: Programs often choose the learning rate that happens to be the default, so a change of it always counts as an edit.
_LEARNING_RATES = ("lr", "learning_rate")
#: The items in which torch 2.13 keeps a group's parameters, its choice of a kernel, and a scheduler's progress.
_OTHER_ITEMS = ("params", "param_names", "foreach", "fused", "capturable", "last_epoch", "_last_lr", "_step_count")


def read_settings(owners: Mapping[str, Any], *, defaults: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the settings of optimizers, schedulers and plain arguments, by dotted key.

    `defaults` has a trainer's defaults by the settings' names. They take the place of the constructors' defaults.
    """
    settings: dict[str, Any] = {}
    for owner_key, owner in owners.items():
        owner_defaults = {**read_defaults(type(objects.without_accelerate(owner))), **(defaults or {})}
        for key, value in _read(owner_key, owner, parent_ids=()):
            settings[key] = value
            name = key.removesuffix(CODE_SUFFIX).rpartition(".")[2]
            if name in owner_defaults and name not in _LEARNING_RATES:
                settings[key + DEFAULT_SUFFIX] = is_same(value, _to_json(owner_defaults[name]))
    return settings


def _read(key: str, value: Any, *, parent_ids: tuple[int, ...]) -> Iterator[tuple[str, Any]]:
    if id(value) in parent_ids:
        return
    # A scheduler may contain another scheduler. Any other nested object could lead to the model.
    is_owner = objects.is_stateful(value) and (not parent_ids or objects.as_scheduler(value) is not None)
    parent_ids = (*parent_ids, id(value))

    if is_owner:
        yield class_key(key), type(objects.without_accelerate(value)).__name__
        # Some sharded optimizers don't allow a call of `state_dict`.
        state = {"param_groups": value.param_groups} if hasattr(value, "param_groups") else value.state_dict()
        yield from _read(key, state, parent_ids=parent_ids)
    elif isinstance(value, torch.Tensor):
        yield key, _to_json(value.item()) if value.numel() == 1 else f"a tensor of shape {list(value.shape)}"
    elif isinstance(value, collections.Counter):  # The milestones of `MultiStepLR` are the keys of a counter.
        yield key, _to_json(list(value.items()))
    elif is_comparable(value):
        yield key, _to_json(value)
    elif tree.is_container(value):
        pairs = tree.pairs_of(tree.items_of(value))
        for name, item in (*pairs, *tree.attributes_of(value).items()):
            if name not in _OTHER_ITEMS:
                yield from _read(f"{key}.{name}", item, parent_ids=parent_ids)


def _to_json(value: object) -> Any:
    if isinstance(value, (list, tuple)):
        return [_to_json(item) for item in value]
    if isinstance(value, enum.Enum):
        return _to_json(value.value)
    if value is None or isinstance(value, int):
        return value
    return float(value) if isinstance(value, numbers.Real) else str(value)


def class_key(owner_key: str) -> str:
    return f"{owner_key}.class{CODE_SUFFIX}"


def find_changes(*, saved: Mapping[str, Any], program: Mapping[str, Any]) -> dict[str, str]:
    """Describe each changed setting, by key. A setting that only one side has may come from another release."""
    changes = {}
    for key, value in program.items():
        group_key, _, name = key.rpartition(".")
        is_scheduled = name == "lr" and f"{group_key}.initial_lr" in program
        is_compared = key in saved and not is_scheduled and not key.endswith(DEFAULT_SUFFIX)
        if is_compared and not is_same(value, _to_json(saved[key])):
            changes[key] = describe_difference(key.removesuffix(CODE_SUFFIX), saved=saved[key], program=value)
    return changes


def are_new_defaults(keys: Iterable[str], *, saved: Mapping[str, Any], program: Mapping[str, Any]) -> bool:
    """Return whether an upgrade explains all changed settings.

    Checkpoints of 3f134052 and earlier don't say which settings had their defaults, so any of them may have.
    """
    return all(program.get(key + DEFAULT_SUFFIX) and saved.get(key + DEFAULT_SUFFIX, True) for key in keys)


def check_changes(
    changes: Mapping[str, str], *, policy: str, is_edited: bool, advice: str, is_complete: bool = False
) -> str | None:
    """Check that the saved values may override the program's values, and return a warning for the user, if any.

    Args:
        changes: The result of `find_changes`.
        policy: The user's argument `hyperparameter_policy`.
        is_edited: Whether only an edit of the program explains a change. A new world size, for example, may change a
            rate that the program computes.
        advice: How to train with the program's values.
        is_complete: Whether the saved loop has reached its total, so that no step would use the new values.

    Raises:
        StateError: The program was edited, and the user hasn't chosen the saved values, or they can't be restored.
    """
    is_restorable = not any(key.endswith(CODE_SUFFIX) for key in changes)
    if not changes or (policy == "saved" and is_restorable):
        return None
    problem = f"the hyperparameters have changed: {summarize(changes.values(), limit=8)}"
    if not is_edited:
        return f"{problem}. The values that the checkpoint contains still apply. For the new values, {advice}"
    remedy = 'pass hyperparameter_policy="saved"' if is_restorable else "undo the change"
    if is_complete:
        raise StateError(
            f"that training is complete, and {problem}. {FRESH_START_ADVICE}. To train the saved model further, raise"
            f" the loop's total, and {advice} for the new values, or {remedy} for the old values"
        )
    raise StateError(f"{problem}. To continue the old training run, {remedy}. For the new values, {advice}")
