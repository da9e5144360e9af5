"""Undoes the changes that an epoch's prologue makes to the entries when a resume runs it a second time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from raylaunch.state import _tree
from raylaunch.state._entries import objects
from raylaunch.state._entries.capture import is_array

#: A larger tensor isn't copied, because the host may have no room for each rank's copy of a whole model.
MAX_COPIED_ELEMENTS = 2**20


def remember_entries(entry_dicts: list[dict[str, Any]]) -> Callable[[set[str]], None]:
    """Return a function that resets the entries to which the given keys belong to their present contents."""
    records = [(entries, name, _remember(value)) for entries in entry_dicts for name, value in entries.items()]

    def undo(changed_keys: set[str]) -> None:
        for entries, name, undo_entry in records:
            if any(_tree.belongs_to(key, [name]) for key in changed_keys):
                entries[name] = undo_entry(entries[name])

    return undo


def _parts_of(value: Any) -> dict[Any, Any] | None:
    """Return the parts of a value that `_remember` follows, or None for a value without such parts."""
    if objects.is_loader(value) or (isinstance(value, torch.nn.Module) and not _is_small_statistic(value)):
        return None
    if isinstance(value, torch.optim.Optimizer):
        return dict(enumerate(value.param_groups))
    if objects.is_stateful(value):
        return {"state": value.state_dict()}
    if isinstance(value, list | deque):
        return dict(enumerate(value))
    if isinstance(value, dict):
        return value
    return getattr(value, "__dict__", None) if _tree.is_container(value) else None


def _is_small_statistic(module: torch.nn.Module) -> bool:
    """Return whether a module, like a metric of torchmetrics, has no parameters and can be copied as a whole."""
    if next(module.parameters(), None) is not None:
        return False
    tensors = [value for value in module.state_dict().values() if isinstance(value, torch.Tensor)]
    return all(tensor.numel() <= MAX_COPIED_ELEMENTS for tensor in tensors)


def _remember(value: Any) -> Callable[[Any], Any]:
    """Return a function that gives the present contents of `value` to the object that has its place by then.

    The function works in place if possible, because the program may refer to that object, and returns the object.
    """
    parts = dict(_parts_of(value) or {})
    undo_parts = {key: _remember(part) for key, part in parts.items()}
    is_small_tensor = type(value) is torch.Tensor and value.numel() <= MAX_COPIED_ELEMENTS
    saved = value.detach().to("cpu", copy=True) if is_small_tensor else value
    saved_array = value.copy() if is_array(value) and value.size <= MAX_COPIED_ELEMENTS else None

    def undo(current: Any) -> Any:
        if saved_array is not None:
            if value.flags.writeable:
                value[...] = saved_array
            return value
        if is_small_tensor and isinstance(current, torch.Tensor) and current.shape == saved.shape:
            current.data.copy_(saved)
            return current
        current_parts = _parts_of(current) if type(current) is type(value) else None
        if current_parts is None:
            if is_small_tensor:
                return saved.to(value.device)
            return value if _tree.is_immutable(value) else current

        restored = {key: undo_part(current_parts.get(key, parts[key])) for key, undo_part in undo_parts.items()}
        if isinstance(current, list | deque):
            current.clear()
            current.extend(restored.values())
        elif objects.is_stateful(current) and not isinstance(current, torch.optim.Optimizer):
            current.load_state_dict(restored["state"])
        else:
            for key in current_parts.keys() - restored.keys():
                del current_parts[key]
            for key, part in restored.items():  # The `update` of a Counter would add.
                current_parts[key] = part
        return current

    return undo
