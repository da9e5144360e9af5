"""The walker with which State searches the program's objects. It calls no `state_dict`, and changes nothing.

Each search supplies a function that returns the *parts* to follow from an object. Scalars are never visited.

- `saved_parts` follows what State saves of an entry outside of any state dict.
- `nested_attributes` follows the attributes of a sampler, a data set or a loader.
- `places.py`, `_checks/updates/omissions.py` and `_checks/experiment/digest.py` have their own functions.

A search that runs in every epoch visits the shallow objects first, and ends at `SEARCH_LIMIT`. A search for what the
entries contain has no limit, because a missed object would be saved under another key, or be refused as an omission.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from torch import nn

from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.tensors import PLAIN_TYPES

#: The number of items and attributes that a limited search sees of one entry.
SEARCH_LIMIT = 10_000
#: The next two numbers decide which generators of a sampler are seeded, so changing them would change saved trainings.
#: This depth reaches `subset.dataset.transform.transforms[0].rng`.
_ATTRIBUTE_DEPTH = 5
#: A longer container in an attribute is taken for data.
_ATTRIBUTE_LENGTH = 32

#: The items and the attributes of an object.
Parts = tuple[tree.Items, Mapping[str, object]]
NO_PARTS: Parts = ([], {})


@dataclass(eq=False, slots=True)
class Place:
    """An item or an attribute, and the object that it holds."""

    value: Any
    #: The index, the key or the attribute's name in the owner.
    selector: Any
    #: None for an object at which the walk has begun.
    owner: Place | None
    is_attribute: bool
    #: Only `find_places` fills in the remaining fields. The name is the same as `key`.
    name: str = ""
    entry_name: str = ""
    #: The `identity` that the object had during the search.
    identity: Hashable = None
    #: The items and attributes that the search has seen.
    parts: tuple[object, ...] = ()

    def lineage(self) -> list[Place]:
        """Return the places from the beginning of the walk to this one."""
        places = [self]
        while (owner := places[-1].owner) is not None:
            places.append(owner)
        return places[::-1]

    def key(self) -> str:
        """Join the selectors of the lineage with dots."""
        return ".".join(f"{place.selector}" for place in self.lineage())

    def is_in_stateful_object(self) -> bool:
        return self.owner is not None and (self.owner.is_in_stateful_object() or objects.is_stateful(self.owner.value))

    def assign(self, value: object) -> None:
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


def walk(roots: tree.Items, parts_of: Callable[[Place], Parts], *, shallow_first: bool = False) -> Iterator[Place]:
    """Yield the roots and their nested parts. By default, an object's parts come right after that object.

    `parts_of` must end each cycle, as `once` does. It is called only when the caller needs the parts of a place.
    """

    def places_in(owner: Place | None) -> Iterator[Place]:
        items, attributes = (roots, {}) if owner is None else parts_of(owner)
        for selector, item in tree.without_scalars(items) if items else ():
            yield Place(item, selector, owner, False)
        for name, attribute in attributes.items():
            if type(attribute) not in tree.SCALAR_TYPES:
                yield Place(attribute, name, owner, True)

    if shallow_first:
        owners: deque[Place | None] = deque([None])
        while owners:
            for place in places_in(owners.popleft()):
                yield place
                owners.append(place)
        return

    # Recursion would fail for a deep object, whose refusal belongs to `capture.py`.
    stack = [places_in(None)]
    while stack:
        for place in stack[-1]:
            yield place
            stack.append(places_in(place))
            break
        else:
            stack.pop()


def once(parts_of: Callable[[Any], Parts]) -> Callable[[Place], Parts]:
    """Return a function for `walk` that follows the parts of each object only from the first place of that object."""
    seen_ids = set()

    def new_parts(place: Place) -> Parts:
        if id(place.value) in seen_ids:
            return NO_PARTS
        seen_ids.add(id(place.value))
        return parts_of(place.value)

    return new_parts


def saved_parts(value: object) -> Parts:
    """Return the parts of a container or a plain object, unless that object is saved through a state dict."""
    if type(value) in tree.BUILTIN_CONTAINERS:
        return tree.items_of(value), {}
    if type(value) in PLAIN_TYPES:
        return NO_PARTS
    is_saved_by_parts = not objects.is_stateful(value) if tree.is_container(value) else objects.is_plain(value)
    return (tree.items_of(value), tree.attributes_of(value)) if is_saved_by_parts else NO_PARTS


def nested_attributes(root: object, *, excluded: object = None) -> Iterator[Place]:
    """Yield an object and its nested attributes and items, once for each path, without looking into `excluded`."""

    def parts_of(place: Place) -> Parts:
        value = place.value
        owners = place.lineage()[:-1]
        is_opaque = value is excluded or isinstance(value, ModuleType | type)
        if is_opaque or len(owners) == _ATTRIBUTE_DEPTH or any(owner.value is value for owner in owners):
            return NO_PARTS
        if type(value) in (list, tuple, dict) and len(value) <= _ATTRIBUTE_LENGTH:
            return list(value.values() if isinstance(value, dict) else value), {}
        return [], dict(getattr(value, "__dict__", {}))

    return walk([root], parts_of)
