"""Notices that the first epoch's prologue changes the structure of an entry, which no resume could load."""

from __future__ import annotations

from torch import nn

from raylaunch.state._entries.capture import EntryTraversal


class Outline:
    """The keys of the modules in the entries, and the number of each optimizer's groups."""

    def __init__(self, traversal: EntryTraversal) -> None:
        modules = [value for value in traversal.stateful.values() if isinstance(value, nn.Module)]
        self._layer_count = sum(len(list(module.modules())) for module in modules)
        self._module_keys = set[str]().union(*traversal.module_keys.values())
        groups = traversal.optimizer_parameters
        group_keys = {f"{key}.param_groups.{index}" for key in groups for index in range(len(groups[key]))}
        self._trained_keys = {*traversal.parameter_keys, *group_keys}

    def first_difference(self, other: Outline) -> str | None:
        """Return a key that only one outline has. A layer may assign a buffer that was None, and State restores it."""
        has_other_layers = self._layer_count != other._layer_count
        layer_keys = self._module_keys ^ other._module_keys if has_other_layers else set()
        return min(layer_keys | (self._trained_keys ^ other._trained_keys), default=None)
