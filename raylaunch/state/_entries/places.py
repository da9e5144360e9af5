"""Finds the places in the entries that hold a mutable object, such as an item of a dict or a buffer of a module.

Unlike a traversal, this search calls no `state_dict`, which may be slow or a collective, so it can run in each epoch.
It follows attributes instead. These may lead to anything, such as a data set, so the search has a limit.

An item that has just been appended has the index -1 in its place's name, however long its list is.
"""

from __future__ import annotations

import itertools
import types
import weakref
from collections import deque
from collections.abc import Hashable, Iterator
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Sampler

from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.capture import is_array, is_random_generator
from raylaunch.state._entries.tensors import PLAIN_TYPES, is_sharded, local_shard
from raylaunch.state._entries.walker import NO_PARTS, SEARCH_LIMIT, Parts, Place, walk

#: The last items of a sequence have negative indices, and are searched even if the whole sequence exceeds the limit.
_TAIL_LENGTH = 10
_OPAQUE_TYPES = (torch.Tensor, Optimizer, DataLoader, Sampler, type, types.ModuleType)
_MODULE_INTERNALS = frozenset(vars(nn.Module()))
#: A module saves its plain attributes only if it overrides one of these methods.
_SAVING_METHODS = ("state_dict", "_save_to_state_dict", "get_extra_state")


def find_places(entries: tree.Entries) -> dict[str, Place]:
    """Return the places of all that can be restored in place, by name, with the shallow ones first."""
    places = {}
    for name, entry in entries.items():
        for place in _search(name, entry):
            if _is_mutable(place.value) or (objects.is_plain(place.value) and not place.is_in_stateful_object()):
                # An attribute may keep a tensor whose memory torch refuses to show, such as one from inside of `vmap`.
                try:
                    place.identity = identity(place.value)
                except RuntimeError:
                    continue
                places[place.name] = place
    return places


def outline(place: Place) -> object:
    """For a container in a stateful object, return a value that changes if a part is added or replaced."""
    if not (tree.is_container(place.value) and place.is_in_stateful_object()):
        return None
    length = len(place.value) if isinstance(place.value, list | dict | deque) else None
    return length, [part if type(part) in tree.SCALAR_TYPES else id(part) for part in place.parts]


def identity(value: Any) -> Hashable:
    """Return a value that identifies an object, and that is equal for identical views of a tensor or an array."""
    if isinstance(value, torch.Tensor):
        local = local_shard(value) if is_sharded(value) else value
        return (local.data_ptr(), local.shape, local.stride()) if local.numel() else id(value)
    return (value.ctypes.data, value.shape, value.strides) if is_array(value) else id(value)


def _search(name: str, entry: object) -> Iterator[Place]:
    """Yield the places in an entry. The parts of modules don't count towards the limit."""
    # A container is searched in each of its places, because a prologue may assign a constant that an attribute keeps.
    seen_object_ids = set()
    remaining = SEARCH_LIMIT

    def parts_of(place: Place) -> Parts:
        nonlocal remaining
        value = place.value
        is_module = issubclass(type(value), nn.Module)
        if not (remaining > 0 or is_module) or not _is_searched(value) or id(value) in seen_object_ids:
            return NO_PARTS
        if not tree.is_container(value):
            seen_object_ids.add(id(value))
        items = _items(value, limit=remaining)
        attributes = _attributes(value)
        place.parts = (*items.values(), *attributes.values())
        remaining -= 0 if is_module else len(place.parts)
        return items, attributes

    for place in walk({name: entry}, parts_of, shallow_first=True):
        if type(place.value) not in weakref.ProxyTypes:  # A dead proxy raises an error even in `isinstance`.
            # `key` would be slow for the thousands of levels of a container that contains itself.
            place.name = name if place.owner is None else f"{place.owner.name}.{place.selector}"
            place.entry_name = name
            yield place


def _items(value: object, *, limit: int) -> dict[object, object]:
    if isinstance(value, dict):
        return dict(itertools.islice(reversed(tree.dict_base(value).items(value)), max(limit, 0)))
    if not isinstance(value, list | tuple | deque):
        return {}
    tail = dict(zip(range(-1, -_TAIL_LENGTH - 1, -1), reversed(value), strict=False))
    head_length = len(value) - len(tail) if len(value) <= limit else 0
    return dict(itertools.chain(tail.items(), enumerate(itertools.islice(value, head_length))))


def _attributes(value: object) -> dict[str, object]:
    if not isinstance(value, nn.Module):
        return tree.attributes_of(value)
    namespace = vars(value)
    attributes = dict(
        [*namespace["_parameters"].items(), *namespace["_buffers"].items(), *namespace["_modules"].items()]
    )
    if any(getattr(type(value), name) is not getattr(nn.Module, name) for name in _SAVING_METHODS):
        attributes |= {name: namespace[name] for name in sorted(namespace.keys() - _MODULE_INTERNALS)}
    return attributes


def _is_searched(value: object) -> bool:
    if type(value) in tree.BUILTIN_CONTAINERS:
        return True
    if type(value) in weakref.ProxyTypes:
        return False
    # An entry may refer to its State, through which the search would find the other entries again.
    return not (isinstance(value, _OPAQUE_TYPES) or str(type(value).__module__).startswith("raylaunch."))


def _is_mutable(value: object) -> bool:
    if isinstance(value, torch.Tensor):
        return is_sharded(value) or (type(value) in PLAIN_TYPES and value.layout is torch.strided)
    if tree.is_container(value):
        return not isinstance(value, tuple)
    return type(value) is set or is_array(value) or is_random_generator(value)
