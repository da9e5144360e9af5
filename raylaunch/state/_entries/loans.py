"""Protects the program's constants from the undoing of a replayed prologue (see `replay.py`).

A prologue may put an object into an entry, as in `hidden = state["hidden"] = INITIAL`. That object must receive the
entry's saved value, because the steps may use it through the program's variable. But it may also be a constant that
later epochs assign again. So the object is only *lent*, and regains its own value once the steps have replaced it.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Sampler

from raylaunch.state import _tree
from raylaunch.state._entries import objects
from raylaunch.state._entries.capture import EntryTraversal, is_array
from raylaunch.state._entries.restore import refill, restore_value
from raylaunch.state._tensors import PLAIN_TYPES

#: An object that a step has moved behind this many others keeps its value, because each step would have to search it.
_SEARCH_LIMIT = 10_000
#: A dead proxy raises an error even in `isinstance`.
_SKIPPED_TYPES = _tree.SCALAR_TYPES | set(weakref.ProxyTypes)


class Loans:
    """The lent objects of one epoch. Create this object before the replay, with a traversal of the `entries`."""

    def __init__(self, entries: Mapping[str, Any], traversal: EntryTraversal) -> None:
        self._restored_addresses = _restored_addresses(traversal)
        #: An object in an entry may keep a constant in an attribute. That place doesn't prolong the constant's loan.
        self._earlier_places = {(key, _address(value)) for key, value in _walk(entries)}
        self._loans: list[_Loan] = []
        self._lent_keys: set[str] = set()

    def lend(self, entries: Mapping[str, Any], traversal: EntryTraversal) -> None:
        """Record the values of the objects that the replay has put into these entries."""
        addresses = _restored_addresses(traversal) - self._restored_addresses
        new_objects = {key: value for key, value in _walk(entries) if _address(value) in addresses}
        self._lent_keys = set(new_objects)
        distinct_objects = {id(value): value for value in new_objects.values()}.values()
        self._loans = [_Loan(value) for value in distinct_objects if is_writable(value)]

    def give_back_replaced(self, entries: Mapping[str, Any]) -> None:
        """End the loans of the objects that have left the entries."""
        if not self._loans:
            return
        missing_addresses = {_address(loan.value) for loan in self._loans}
        still_lent = set()
        for count, (key, value) in enumerate(_walk(entries)):
            address = _address(value)
            if address in missing_addresses and (key, address) not in self._earlier_places:
                missing_addresses.remove(address)
                if count < _SEARCH_LIMIT or key in self._lent_keys:
                    still_lent.add(address)
                if not missing_addresses:
                    break

        ended = [loan for loan in self._loans if _address(loan.value) in missing_addresses]
        self._loans = [loan for loan in self._loans if _address(loan.value) in still_lent]
        for loan in ended:
            loan.give_back()


class _Loan:
    def __init__(self, value: Any) -> None:
        self.value = value
        self._own_value: Any
        if isinstance(value, torch.Tensor):
            self._memory = value.detach()  # Loading another shape assigns to `data`.
            self._own_value = self._memory.to("cpu", copy=True)
        elif _tree.is_container(value):
            self._own_value = (_tree.items_of(value), _tree.attributes_of(value))
        else:
            self._own_value = value.copy()

    def give_back(self) -> None:
        if isinstance(self.value, torch.Tensor):
            self.value.data = self._memory.copy_(self._own_value)
        elif _tree.is_container(self.value):
            refill(self.value, *self._own_value)
        else:
            restore_value(self.value, self._own_value)


def is_writable(value: Any) -> bool:
    """Return whether an object can be restored in place."""
    if isinstance(value, torch.Tensor):
        # The elements of an expanded tensor share their memory.
        return all(size < 2 or stride for size, stride in zip(value.shape, value.stride(), strict=True))
    return bool(value.flags.writeable) if is_array(value) else not isinstance(value, tuple)


def _walk(entries: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the key and the value of everything that can be lent, with the shallow values first.

    This calls no `state_dict`, which may be a collective. It follows all attributes instead, because a step may hand a
    lent list to a replay buffer, which must not see it change.
    """
    seen_ids = set()
    pending = deque([("", entries)])
    while pending:
        prefix, owner = pending.popleft()
        for name, value in _parts(owner):
            if type(value) in _SKIPPED_TYPES:
                continue
            if _can_be_lent(value):
                yield f"{prefix}{name}", value
            if _is_searched(value) and id(value) not in seen_ids:
                seen_ids.add(id(value))
                pending.append((f"{prefix}{name}.", value))


def _parts(owner: Any) -> Iterator[tuple[Any, Any]]:
    items = _tree.items_of(owner)
    if isinstance(items, dict):
        yield from items.items()
    elif not set(map(type, items)) <= _SKIPPED_TYPES:  # This is much faster for a long history of numbers.
        yield from enumerate(items)
    yield from _tree.attributes_of(owner).items()


def _is_searched(value: Any) -> bool:
    # An entry may refer to its State, through which the search would find the loans themselves.
    is_own = str(type(value).__module__).startswith("raylaunch.")
    return not (is_own or isinstance(value, torch.Tensor | Optimizer | DataLoader | Sampler | type | ModuleType))


def _can_be_lent(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return type(value) in PLAIN_TYPES and value.layout is torch.strided
    return is_array(value) or type(value) is set or (_tree.is_container(value) and not objects.is_stateful(value))


def _restored_addresses(traversal: EntryTraversal) -> set[int]:
    return set(map(_address, filter(_can_be_lent, (traversal.mutable | traversal.tensors).values())))


def _address(value: Any) -> int:
    """Return a number that identifies an object, and that is equal for all views of a tensor or an array."""
    if isinstance(value, torch.Tensor):
        return int(value.untyped_storage().data_ptr())
    if not is_array(value):
        return id(value)
    # Numpy's `base` is the array that owns the memory, or a tensor after `Tensor.numpy`.
    has_base = is_array(value.base) or isinstance(value.base, torch.Tensor)
    return _address(value.base) if has_base else int(value.ctypes.data)
