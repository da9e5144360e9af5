"""Records how the training loop changes the parameters apart from their values, and repeats that after a resume.

A state dict doesn't say which parameters are frozen or tied, and it can be loaded only into the same shapes. A resumed
program runs its set-up again, so only the changes since the end of the set-up have to be saved. An edit of the set-up
is therefore never overridden.

`restore.py` restores a dtype or a shape together with the values. The flags and the ties are restored when the loop
starts, because DDP and the optimizers must see the same parameters as at the first start. State can't repeat the
creation or the removal of a parameter, and warns about such a change.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import NamedTuple

import torch
from torch import nn

from raylaunch.state import tree
from raylaunch.state.entries import objects
from raylaunch.state.entries.capture import EntryTraversal
from raylaunch.state.format import Property, Structure
from raylaunch.state.messages import Messages, summarize
from raylaunch.state.tensors import is_sharded

#: A tensor's dtype and shape.
TensorFormat = tuple[torch.dtype, tuple[int, ...]]


class _InitialParameter(NamedTuple):
    """A parameter at the end of the set-up."""

    reference: weakref.ref[torch.Tensor]
    requires_grad: bool
    format: TensorFormat


class ParameterChanges:
    """The changes of one State's parameters. `Structure` describes the attributes that are saved."""

    def __init__(self, messages: Messages) -> None:
        self.requires_grad: dict[str, bool] = {}
        self.ties: dict[str, str] = {}
        self.initial_formats: dict[str, TensorFormat] = {}
        self.properties: dict[Property, str] = {}
        #: The names of the properties that an integration restores itself, so that their changes need no warning.
        self.restored_properties: Collection[str] = ()
        self._initial: dict[str, _InitialParameter] = {}
        self._messages = messages

    def register(self, traversal: EntryTraversal, names: Collection[str]) -> None:
        for property_id, description in traversal.properties.items():
            if tree.belongs_to(property_id.key, names):
                self.properties.setdefault(property_id, description)

    def load(self, structure: Structure) -> None:
        """Adopt the changes of the saved loop."""
        self.requires_grad = structure.changed_requires_grad
        self.ties = structure.added_ties
        self.initial_formats = structure.initial_formats
        self.properties = structure.properties

    def begin_loop(self, traversal: EntryTraversal) -> None:
        """Record the result of the set-up, and then repeat the saved loop's changes."""
        parameters = dict(traversal.trainable)
        for key, parameter in parameters.items():
            self._initial[key] = _InitialParameter(
                reference=weakref.ref(parameter), requires_grad=parameter.requires_grad, format=format_of(parameter)
            )
        for key, source_key in self.ties.items():
            owner, attribute = _find_owner(traversal, key)
            parameters[key] = parameters[source_key]
            setattr(owner, attribute, parameters[key])
        for key in self.requires_grad.keys() & parameters.keys():
            parameters[key].requires_grad_(self.requires_grad[key])

    def update(self, traversal: EntryTraversal) -> None:
        """Compare the parameters with those of the set-up, and warn about changes that a resume can't repeat."""
        self.requires_grad = {}
        original_keys = {}
        replaced_keys = []
        for key in traversal.trainable.keys() & self._initial.keys():
            parameter = traversal.trainable[key]
            initial = self._initial[key]
            if parameter.requires_grad != initial.requires_grad:
                self.requires_grad[key] = parameter.requires_grad
            if key not in traversal.parameter_keys or is_sharded(parameter):
                continue
            if format_of(parameter) != initial.format:
                self.initial_formats.setdefault(key, initial.format)
            if parameter is initial.reference():
                original_keys[id(parameter)] = key
            else:
                replaced_keys.append(key)

        self.ties = {}
        changes = []
        for key in sorted(replaced_keys):
            source_key = original_keys.get(id(traversal.trainable[key]))
            # If both keys lead to one attribute, the program has replaced a whole module, which a tie doesn't repeat.
            if source_key is not None and _find_owner(traversal, key) != _find_owner(traversal, source_key):
                self.ties[key] = source_key
                continue
            self.initial_formats.pop(key, None)
            original = self._initial[key].reference()
            if original is not None and original.requires_grad:  # An optimizer presumably still has the original.
                changes.append(f"{key} has been replaced with a new parameter")

        if traversal.properties != self.properties:
            changes += self._check_properties(traversal)
            self.properties = traversal.properties
        if changes:
            self._messages.warn_once(
                f"{summarize(changes)}. State doesn't restore such a change, so a new process would lack it. Create"
                " all parameters and parameter groups before you create the State",
                topic="properties",
            )

    def _check_properties(self, traversal: EntryTraversal) -> list[str]:
        """Warn about a changed shape, and describe the changes that State doesn't restore at all."""
        restored_names = ("requires_grad", *self.restored_properties)
        tied_ids = {id(traversal.trainable[key]) for key in self.ties}
        changes = []
        for property_id in self.properties | traversal.properties:
            name, key = property_id
            before = self.properties.get(property_id, "absent")
            now = traversal.properties.get(property_id, "absent")
            is_restored_tie = name == "tie" and id(traversal.trainable.get(key)) in tied_ids
            if before == now or name in restored_names or is_restored_tie:
                continue
            change = f"the {name} of {key} was {before}, and is {now} now"
            if name == "shape" and key in self.initial_formats:
                self._messages.warn_once(
                    f"{change}. State restores the shape, but not attributes such as out_features or vocab_size. If"
                    " the model reads them, set them from the shape after you have created the State",
                    topic="shape",
                )
            else:
                changes.append(change)
        return changes


def format_of(tensor: torch.Tensor) -> TensorFormat:
    return tensor.dtype, tuple(tensor.shape)


def _find_owner(traversal: EntryTraversal, key: str) -> tuple[nn.Module | None, str]:
    """Return the submodule and the attribute of a module's parameter."""
    module_key = next(module_key for module_key, keys in traversal.module_keys.items() if key in keys)
    return objects.find_owner(traversal.stateful[module_key], key.removeprefix(f"{module_key}."))
