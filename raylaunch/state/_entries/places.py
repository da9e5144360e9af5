"""Finds the places in the entries that hold a mutable object, such as an item of a dict or a buffer of a module.

Unlike a traversal, this search calls no `state_dict`, which may be slow or a collective, so it can run in each epoch.
It follows attributes instead. These may lead to anything, such as a data set, so the search has a limit.
"""

from __future__ import annotations

import contextlib
import itertools
import types
import weakref
from collections import deque
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Sampler

from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.capture import is_array, is_random_generator
from raylaunch.state._entries.tensors import PLAIN_TYPES, is_sharded, local_shard

#: The search sees only this many items and attributes of an entry, besides those of modules.
_SEARCH_LIMIT = 10_000
#: The last items of a sequence have negative indices, and are searched even if the whole sequence exceeds the limit.
_TAIL_LENGTH = 10
#: A dead proxy raises an error even in `isinstance`.
_SKIPPED_TYPES = tree.SCALAR_TYPES | set(weakref.ProxyTypes)
_OPAQUE_TYPES = (torch.Tensor, Optimizer, DataLoader, Sampler, type, types.ModuleType)
_MODULE_INTERNALS = frozenset(vars(nn.Module()))
#: A module saves its plain attributes only if it overrides one of these methods.
_SAVING_METHODS = ("state_dict", "_save_to_state_dict", "get_extra_state")


@dataclass(eq=False, slots=True)
class Place:
    """An item or an attribute, and the object that it holds."""

    #: A dotted name. An item that has just been appended has the index -1, however long its list is.
    name: str
    entry_name: str
    value: Any
    owner: Place | None = None
    #: The index, the key or the attribute's name in the owner.
    selector: Any = None
    is_attribute: bool = False
    #: The `identity` that the object had during the search.
    identity: Hashable = None
    #: The items and attributes that the search has seen, each with its selector.
    parts: tuple[tuple[Any, Any], ...] = ()

    def is_in_stateful_object(self) -> bool:
        return self.owner is not None and (self.owner.is_in_stateful_object() or objects.is_stateful(self.owner.value))

    def outline(self) -> Any:
        """For a container in a stateful object, return a value that changes if a part is added or replaced."""
        if not (tree.is_container(self.value) and self.is_in_stateful_object()):
            return None
        length = len(self.value) if isinstance(self.value, list | dict | deque) else None
        return length, [part if type(part) in tree.SCALAR_TYPES else id(part) for _, part in self.parts]

    def assign(self, value: Any) -> None:
        """Put another object into this place, which must have an owner."""
        assert self.owner is not None
        self.value = value
        owner = self.owner.value
        if isinstance(owner, nn.Module):
            setattr(owner, self.selector, value)
        elif self.is_attribute:
            object.__setattr__(owner, self.selector, value)
        elif isinstance(owner, tuple):
            items = list(owner)
            items[self.selector] = value
            self.owner.assign(tuple.__new__(type(owner), items))
        else:
            owner[self.selector] = value


def find_places(entries: Mapping[str, Any]) -> dict[str, Place]:
    """Return the places of all that can be restored in place, by name, with the shallow ones first."""
    places = {}
    for name, entry in entries.items():
        for place in _search(Place(name, name, entry)):
            if _is_mutable(place.value) or (objects.is_plain(place.value) and not place.is_in_stateful_object()):
                # An attribute may keep a tensor whose memory torch refuses to show, such as one from inside of `vmap`.
                with contextlib.suppress(RuntimeError):
                    place.identity = identity(place.value)
                    places[place.name] = place
    return places


def identity(value: Any) -> Hashable:
    """Return a value that identifies an object, and that is equal for identical views of a tensor or an array."""
    if isinstance(value, torch.Tensor):
        local = local_shard(value) if is_sharded(value) else value
        return (local.data_ptr(), local.shape, local.stride()) if local.numel() else id(value)
    return (value.ctypes.data, value.shape, value.strides) if is_array(value) else id(value)


def _search(entry: Place) -> Iterator[Place]:
    # A container is searched in each of its places, because a prologue may assign a constant that an attribute keeps.
    seen_object_ids = set()
    remaining = _SEARCH_LIMIT
    pending = deque([entry])
    while pending:
        place = pending.popleft()
        yield place
        value = place.value
        is_module = isinstance(value, nn.Module)
        if not _is_searched(value) or id(value) in seen_object_ids or not (remaining > 0 or is_module):
            continue
        if not tree.is_container(value):
            seen_object_ids.add(id(value))
        for is_attribute, parts in ((False, _items(value, limit=remaining)), (True, _attributes(value))):
            remaining -= 0 if is_module else len(parts)
            place.parts += tuple(parts)
            for selector, child in parts:
                if type(child) not in _SKIPPED_TYPES:
                    name = f"{place.name}.{selector}"
                    pending.append(Place(name, entry.name, child, place, selector=selector, is_attribute=is_attribute))


def _items(value: Any, *, limit: int) -> list[tuple[Any, Any]]:
    if isinstance(value, dict):
        return list(itertools.islice(reversed(tree.dict_base(value).items(value)), max(limit, 0)))
    if not isinstance(value, list | tuple | deque):
        return []
    tail = list(zip(range(-1, -_TAIL_LENGTH - 1, -1), reversed(value), strict=False))
    head_length = len(value) - len(tail) if len(value) <= limit else 0
    return [*tail, *enumerate(itertools.islice(value, head_length))]


def _attributes(value: Any) -> list[tuple[str, Any]]:
    if not isinstance(value, nn.Module):
        return list(tree.attributes_of(value).items())
    namespace = vars(value)
    attributes = [*namespace["_parameters"].items(), *namespace["_buffers"].items(), *namespace["_modules"].items()]
    if any(getattr(type(value), name) is not getattr(nn.Module, name) for name in _SAVING_METHODS):
        attributes += [(name, namespace[name]) for name in sorted(namespace.keys() - _MODULE_INTERNALS)]
    return attributes


def _is_searched(value: Any) -> bool:
    # An entry may refer to its State, through which the search would find the other entries again.
    return not (isinstance(value, _OPAQUE_TYPES) or str(type(value).__module__).startswith("raylaunch."))


def _is_mutable(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return is_sharded(value) or (type(value) in PLAIN_TYPES and value.layout is torch.strided)
    if tree.is_container(value):
        return not isinstance(value, tuple)
    return type(value) is set or is_array(value) or is_random_generator(value)
