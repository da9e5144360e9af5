"""Decides which objects receive the saved values when the replay of a prologue is undone.

An object that the replay has left in its place is restored in place. An object that the replay has put somewhere
corresponds to the first attempt's object, so it receives the value from where that object was at the save. If the
steps had replaced that object, it stays untouched, and the entry gets a new object.
"""

from __future__ import annotations

import copy
from collections.abc import Hashable, Sized
from typing import Any

import torch
from torch import nn

from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.capture import EntryTraversal, is_array
from raylaunch.state._entries.places import find_places, identity
from raylaunch.state._entries.restore import expanded_dims, refill
from raylaunch.state._entries.tensors import memory_key
from raylaunch.state._format import Leaf
from raylaunch.state._saving.contents import StateContents


class ReplayedObjects:
    """Create this object before the replay, with a traversal of the entries, and call its methods afterwards."""

    def __init__(self, contents: StateContents, traversal: EntryTraversal) -> None:
        self._contents = contents
        self._moves = dict(contents.epoch_objects.saved_moves or {})
        self._forms = {key: _form(value) for key, value in traversal.mutable.items()}
        self._identities = {key: identity(value) for key, value in traversal.mutable.items()}
        #: These references keep the replay from reusing an address.
        self._places = self._earlier_places = find_places(contents.entries | contents.per_rank)
        first_keys = {value: key for key, value in reversed(self._identities.items())}
        #: The traversal's key of the object in each place. Keys and names differ in lists and in stateful objects.
        self._saved_keys: dict[str | None, str | None] = {
            name: first_keys.get(place.identity) for name, place in self._places.items()
        }
        #: The entries that need loading even if their values are right, because the steps had moved a replayed object.
        self.displaced_entries: set[str] = set()

    def protect_constants(self) -> None:
        """Put copies into the places where loading would otherwise write into an object that must stay untouched."""
        self._places = find_places(self._contents.entries | self._contents.per_rank)
        if self._contents.epoch_objects.saved_moves is None:  # Without a record, any object may be a constant.
            self._moves = dict.fromkeys(self._places)
        for name, place in self._places.items():
            earlier = self._earlier_places.get(name)
            if name not in self._moves or (earlier is not None and earlier.identity == place.identity):
                continue
            if self._contents.epoch_objects.saved_moves is not None:
                destination = self._earlier_places.get(self._moves[name] or "", place)
                self.displaced_entries |= {place.entry_name, destination.entry_name}
            value = place.value
            if earlier is not None and earlier.value is value and isinstance(value, torch.Tensor):
                value.data = value.detach().clone()  # The replay has assigned the constant to `data`.
                del self._moves[name]
            elif place.is_in_stateful_object() and not isinstance(value, nn.Parameter):
                place.assign(value.clone() if isinstance(value, torch.Tensor) else copy.copy(value))

    def choose_receivers(self, traversal: EntryTraversal) -> tuple[dict[str, object], dict[Hashable, str]]:
        """Return the objects to restore in place by key, and the value for `Restoration.keys_by_memory`."""
        live = traversal.mutable
        unmoved = [(key, value) for key, value in live.items() if identity(value) == self._identities.get(key)]
        receivers = {key: value for key, value in unmoved if self._fits(value, key)}
        module_tensors = [tensor for key, tensor in traversal.tensors.items() if key not in live]
        taken = set(map(identity, [*receivers.values(), *module_tensors]))
        leaves = tree.flatten(traversal.entries | traversal.per_rank)
        keys_by_memory = {
            memory_key(traversal.tensors[key]): leaf.key
            for key, leaf in leaves
            if isinstance(leaf, Leaf) and key in traversal.tensors
        }

        def receive(key: str | None, value: object) -> None:
            if key is not None and identity(value) not in taken and self._fits(value, key):
                receivers[key] = value
                taken.add(identity(value))
                if isinstance(value, torch.Tensor):
                    keys_by_memory.pop(memory_key(value), None)

        for name, place in self._places.items():
            # `load_state_dict` may pass the tensor to `deepcopy`, which refuses a graph, as in torch_ema 0.3.
            has_graph = isinstance(place.value, torch.Tensor) and not place.value.is_leaf
            value = place.value.detach() if has_graph and place.is_in_stateful_object() else place.value
            receive(self._saved_keys.get(self._moves.get(name, name)), value)
        # A list that the replay has extended at its front has places that the saved state lacks.
        kept = {place.identity for name, place in self._places.items() if name not in self._moves}
        for key, value in live.items():
            if identity(value) in kept:
                receive(key, value)
        return receivers, keys_by_memory

    def return_containers(self) -> None:
        """After loading, refill and put back the containers that a `load_state_dict` has replaced.

        The steps may change such a container through a variable. But if the replay has assigned one with contents, and
        the steps haven't changed the first attempt's, it may be a constant.
        """
        loaded_places = find_places(self._contents.entries | self._contents.per_rank)
        for name, place in reversed(self._places.items()):
            value = place.value
            loaded = loaded_places.get(name)
            if loaded is None or loaded.value is value or name in self._moves or not loaded.is_in_stateful_object():
                continue
            if not tree.is_container(value) or type(loaded.value) is not type(value) or objects.is_stateful(value):
                continue
            is_unmoved = name in self._earlier_places and self._earlier_places[name].value is value
            is_empty = isinstance(value, Sized) and len(value) == 0
            if is_unmoved or is_empty or name in self._contents.epoch_objects.saved_changes:
                refill(value, tree.items_of(loaded.value), tree.attributes_of(loaded.value))
                loaded.assign(value)

    def _fits(self, value: object, key: str) -> bool:
        return _form(value) == self._forms.get(key) and _is_writable(value)


def _form(value: Any) -> Any:
    """Return what must be unchanged for an object to be restored in place."""
    if isinstance(value, torch.Tensor):
        return torch.Tensor
    return (value.dtype, value.shape) if is_array(value) else type(value)


def _is_writable(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return not expanded_dims(value)
    return bool(value.flags.writeable) if is_array(value) else not isinstance(value, tuple)
