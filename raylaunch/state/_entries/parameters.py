"""Restores the loop's changes of `requires_grad`, and refuses changes of the parameters' ties, shapes and dtypes.

A resumed program runs its set-up again, so only the flags that have changed since the end of the set-up are saved. An
edit of the set-up is therefore never overridden. The flags are restored when the loop starts, because DDP and the
optimizers must see the same parameters as at the first start.

The structure is checked when the loop starts and before each save, so a state that the set-up can't rebuild never
replaces a usable state. New parameters and groups get only a warning, because the program may rebuild them with
the help of `State.peek`.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping
from typing import NamedTuple

import torch

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries import tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._entries.tensors import is_sharded
from raylaunch.state._format import NO_LOOP, Property, Structure
from raylaunch.state._run.messages import Messages, summarize


class _InitialParameter(NamedTuple):
    """A parameter at the end of the set-up."""

    reference: weakref.ref[torch.Tensor]
    requires_grad: bool


class ParameterChanges:
    """The changes of one State's parameters. `Structure` describes the attributes that are saved."""

    def __init__(self, messages: Messages) -> None:
        self.requires_grad: dict[str, bool] = {}
        self.properties: dict[Property, str] = {}
        #: The names of the properties that an integration restores itself, so that their changes need no warning.
        self.restored_properties: Collection[str] = ()
        self._initial: dict[str, _InitialParameter] = {}
        self._has_saved_loop = False
        self._messages = messages

    def register(self, traversal: EntryTraversal, names: Collection[str]) -> None:
        for property_id, description in traversal.properties.items():
            is_saved_tie = self._has_saved_loop and property_id.name == "tie"
            if tree.belongs_to(property_id.key, names) and not is_saved_tie:
                self.properties.setdefault(property_id, description)

    def load(self, structure: Structure) -> None:
        """Adopt the changes of the saved loop."""
        self._has_saved_loop = structure.position.loop != NO_LOOP
        if self._has_saved_loop:
            self.requires_grad = structure.changed_requires_grad
            self.properties = structure.properties

    def begin_loop(self, traversal: EntryTraversal) -> None:
        """Check and record the result of the set-up, and then repeat the saved loop's changes."""
        if not self._has_saved_loop:  # The set-up may cast and tie parameters after State has loaded their values.
            self.properties |= {key: text for key, text in traversal.properties.items() if key.name in ("dtype", "tie")}
        self._require_same_structure(traversal)

        for key, parameter in traversal.trainable.items():
            self._initial[key] = _InitialParameter(
                reference=weakref.ref(parameter), requires_grad=parameter.requires_grad
            )
        for key in self.requires_grad.keys() & traversal.trainable.keys():
            traversal.trainable[key].requires_grad_(self.requires_grad[key])

    def update(self, traversal: EntryTraversal) -> None:
        """Compare the parameters with the result of the set-up, and report the changes that a resume can't repeat."""
        self.requires_grad = {}
        changes = []
        for key in traversal.trainable.keys() & self._initial.keys():
            parameter = traversal.trainable[key]
            if parameter.requires_grad != self._initial[key].requires_grad:
                self.requires_grad[key] = parameter.requires_grad
            original = self._initial[key].reference()
            is_replaced = original is not None and original is not parameter and original.requires_grad
            if is_replaced and key in traversal.parameter_keys and not is_sharded(parameter):
                changes.append(f"{key} has been replaced with a new parameter")

        if traversal.properties != self.properties:
            self._require_same_structure(traversal)
            changes += self._describe_other_changes(traversal)
            self.properties = traversal.properties
        if changes:
            self._messages.warn_once(
                f"{summarize(sorted(changes))}. State doesn't restore such a change, so a new process would lack it."
                " Create all parameters and parameter groups before you create the State",
                topic="properties",
            )

    def _require_same_structure(self, traversal: EntryTraversal) -> None:
        common_ids = sorted(self.properties.keys() & traversal.properties.keys())
        keys = [key for name, key in common_ids if name == "shape"]
        before = self.properties | _ties(self.properties, keys)
        now = traversal.properties | _ties(traversal.properties, keys)
        for property_id in sorted(before.keys() & now.keys()):
            name, key = property_id
            if name in ("shape", "dtype", "tied parameter") and before[property_id] != now[property_id]:
                raise StateError(
                    f"the {name} of {key} was {before[property_id]}, and is {now[property_id]} now. State restores only"
                    " values, so give the parameters their final ties, shapes and dtypes when you build the model. To"
                    " change a trained model, load it with State.load, change it, and train with another path. To"
                    " convert the model for an export, close the State first"
                )

    def _describe_other_changes(self, traversal: EntryTraversal) -> list[str]:
        """Describe the parameters of modules and the groups that have been added or removed, and changed classes."""
        ignored_names = ("requires_grad", "dtype", "tie", *self.restored_properties)
        changes = []
        for property_id in self.properties | traversal.properties:
            name, key = property_id
            before = self.properties.get(property_id, "absent")
            now = traversal.properties.get(property_id, "absent")
            is_changed = before != now and name not in ignored_names
            if is_changed and (name != "shape" or tree.belongs_to(key, traversal.module_keys)):
                changes.append(f"the {name} of {key} was {before}, and is {now} now")
        return changes


def _ties(properties: Mapping[Property, str], keys: list[str]) -> dict[Property, str]:
    """Name the first of `keys` that each key is tied to. The result doesn't depend on the order of the entries."""
    first_keys: dict[str, str] = {}
    ties = {}
    for key in keys:
        first_key = first_keys.setdefault(properties.get(Property("tie", key), key), key)
        ties[Property("tied parameter", key)] = "none" if first_key == key else first_key
    return ties
