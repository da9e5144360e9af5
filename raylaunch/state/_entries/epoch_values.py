"""Records the plain values that an epoch's prologue changes, so that a replay of the prologue finds them as they were.

Undoing a replay repairs the entries, but not what the prologue has done with them. After `state["temperature"] /= 2`,
a variable would hold a value that was halved twice, and a scheduler that is stepped twice may exceed its length.
Tensors aren't recorded, because each checkpoint would have to hold them twice.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from torch import nn
from torch.optim import Optimizer

from raylaunch.state import _tree
from raylaunch.state._entries import objects
from raylaunch.state._entries.places import SEARCH_LIMIT, Place, search
from raylaunch.state._entries.restore import refill
from raylaunch.state._format import EarlierValues, Route

#: Stands for a value that isn't plain, so that an outline keeps no tensor alive.
_OBJECT = object()


class _Outline(NamedTuple):
    """A shallow copy of the items or the attributes of an object. A long sequence has only its length."""

    owner_id: int
    values: dict[Any, Any]
    length: int


class EntryOutlines:
    """Create this object before a prologue, and call `find_changes` afterwards."""

    def __init__(self, entries: Mapping[str, Any]) -> None:
        self._entries = _outline(entries, is_attribute=False)
        self._outlines = {
            (route, is_attribute): outline
            for route, owner in _find_owners(entries)
            for is_attribute in (False, True)
            if (outline := _outline(owner, is_attribute=is_attribute)) is not None
        }

    def find_changes(self, entries: Mapping[str, Any]) -> list[EarlierValues]:
        """Return the values that the prologue has changed, with each owner before the objects in it."""
        changes = []
        for (route, is_attribute), before in {((), False): self._entries, **self._outlines}.items():
            owner = _follow(entries, route)
            after = _outline(owner, is_attribute=is_attribute)
            # An object that the prologue has put in another one's place may be a constant.
            if before is None or after is None or (route and after.owner_id != before.owner_id):
                continue
            is_sequence = not is_attribute and isinstance(owner, list | deque)
            change = _compare_sequences(before, after) if is_sequence else _compare_mappings(before, after)
            if change is not None and all(_is_plain(selector) for _, selector in route):
                changes.append(change._replace(route=route, is_attribute=is_attribute))
        return changes


def rewind(entries: dict[str, Any], changes: list[EarlierValues]) -> list[EarlierValues]:
    """Put the earlier values back, where the entries still have their owners. Return the changes that cancel this."""
    inverses = []
    for change in changes:
        owner = _follow(entries, change.route)
        is_sequence = change.length is not None
        if change.is_attribute:
            present = _tree.attributes_of(owner)
        elif isinstance(owner, list | deque if is_sequence else dict):
            present = _items(owner)
        else:
            continue

        keys = present.keys() if is_sequence else change.values.keys() | change.added
        inverse = change._replace(
            values={key: value for key, value in present.items() if key in keys},
            added=frozenset(keys - present.keys()),
            length=len(present) if is_sequence else None,
        )
        inverses.append(inverse)
        earlier = {key: value for key, value in (present | change.values).items() if key not in change.added}
        if is_sequence:
            refill(owner, itertools.islice(earlier.values(), change.length), {})
        elif not change.is_attribute:
            refill(owner, earlier, {})
        elif present:
            refill(owner, _tree.items_of(owner), change.values)
            for name in present.keys() & change.added:
                object.__delattr__(owner, name)
    return inverses[::-1]


def _find_owners(entries: Mapping[str, Any]) -> Iterator[tuple[Route, Any]]:
    """Yield the objects that a save covers. An attribute may also lead to the queue of a logger's thread."""
    routes: dict[Place | None, Route] = {None: ()}
    item_counts = Counter[str]()
    for place in search(entries):
        value = place.value
        is_saved = _tree.is_container(value) or objects.is_stateful(value)
        is_over_limit = item_counts[place.entry_name] > SEARCH_LIMIT
        if place.owner not in routes or is_over_limit or not is_saved or objects.is_loader(value):
            continue
        if isinstance(value, dict | list | deque) and len(value) <= SEARCH_LIMIT:
            item_counts[place.entry_name] += len(value)
        route = routes[place] = (*routes[place.owner], _last_hop(place))
        if isinstance(value, Optimizer):
            for index, group in enumerate(getattr(value, "param_groups", ())):
                yield (*route, (True, "param_groups"), (False, index)), group
        elif not isinstance(value, nn.Module):
            yield route, value


def _last_hop(place: Place) -> tuple[bool, Any]:
    if place.owner is None:
        return False, place.entry_name
    # An index from the end would lead to another item once the steps have appended to the list.
    is_index = not (place.is_attribute or isinstance(place.owner.value, dict))
    return place.is_attribute, place.selector % len(place.owner.value) if is_index else place.selector


def _follow(entries: Mapping[str, Any], route: Route) -> Any:
    """Return the object at the end of a route, or None."""
    value: Any = entries
    with contextlib.suppress(AttributeError, LookupError, TypeError):
        for is_attribute, selector in route:
            if is_attribute:
                value = getattr(value, selector)
            else:  # The index operator would add a missing key to a `defaultdict`.
                value = dict.get(value, selector) if isinstance(value, dict) else value[selector]
        return value
    return None


def _outline(owner: Any, *, is_attribute: bool) -> _Outline | None:
    if is_attribute:
        values = _tree.attributes_of(owner)
        return _Outline(id(owner), _without_objects(values), len(values)) if values else None
    if not isinstance(owner, dict | list | deque) or (isinstance(owner, dict) and len(owner) > SEARCH_LIMIT):
        return None
    return _Outline(id(owner), _without_objects(_items(owner)) if len(owner) <= SEARCH_LIMIT else {}, len(owner))


def _items(container: Any) -> dict[Any, Any]:
    items = _tree.items_of(container)
    return items if isinstance(items, dict) else dict(enumerate(items))


def _without_objects(values: dict[Any, Any]) -> dict[Any, Any]:
    return {key: value if _is_plain(value) else _OBJECT for key, value in values.items() if _is_plain(key)}


def _is_plain(value: Any) -> bool:
    """Look only at the type, because `isinstance` raises an error for a dead proxy."""
    if type(value) is tuple:
        return all(map(_is_plain, value))
    return type(value) in _tree.SCALAR_TYPES or issubclass(type(value), np.number | np.bool_)


def _replaced_values(before: _Outline, after: _Outline) -> dict[Any, Any]:
    """Compare by identity, which is safe for NaN. An equal value that is recorded needlessly does no harm."""
    return {key: value for key, value in before.values.items() if after.values.get(key, _OBJECT) is not value}


def _compare_mappings(before: _Outline, after: _Outline) -> EarlierValues | None:
    values = {key: value for key, value in _replaced_values(before, after).items() if value is not _OBJECT}
    added = frozenset(after.values.keys() - before.values.keys())
    return EarlierValues(values=values, added=added) if values or added else None


def _compare_sequences(before: _Outline, after: _Outline) -> EarlierValues | None:
    values = _replaced_values(before, after) if after.length <= SEARCH_LIMIT else {}
    if not values and after.length >= before.length:
        return EarlierValues(values={}, length=before.length) if after.length > before.length else None
    # The items may have moved, so all of them must be known.
    is_known = len(before.values) == before.length and all(value is not _OBJECT for value in before.values.values())
    return EarlierValues(values=before.values, length=before.length) if is_known else None
