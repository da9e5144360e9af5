"""Protects the program's constants from the undoing of a replayed prologue (see `replay.py`).

A prologue may put an object into an entry, as in `hidden = state["hidden"] = INITIAL`. That object must receive the
entry's saved value, because the steps may use it through the program's variable. But it may also be a constant that
later epochs assign again. So the object is only *lent*, and regains its own value once the steps have replaced it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from raylaunch.state import _tree
from raylaunch.state._entries import objects
from raylaunch.state._entries.capture import EntryTraversal, is_array
from raylaunch.state._entries.restore import refill, restore_value
from raylaunch.state._tensors import PLAIN_TYPES


class Loans:
    """The lent objects of one epoch. Create this object before the replay, with a traversal of the `entries`."""

    def __init__(self, entries: Mapping[str, Any], traversal: EntryTraversal) -> None:
        self._restored_addresses = _restored_addresses(traversal)
        #: An object in an entry may keep a constant in an attribute. That place doesn't prolong the constant's loan.
        self._earlier_places = {(key, _address(value)) for key, value in _walk(entries)}
        self._loans: list[_Loan] = []

    def lend(self, entries: Mapping[str, Any], traversal: EntryTraversal) -> None:
        """Record the values of the objects that the replay has put into these entries."""
        addresses = _restored_addresses(traversal) - self._restored_addresses
        new_objects = {id(value): value for _, value in _walk(entries) if _address(value) in addresses}
        self._loans = [_Loan(value) for value in new_objects.values() if is_writable(value)]

    def give_back_replaced(self, entries: Mapping[str, Any]) -> None:
        """End the loans of the objects that have left the entries."""
        if not self._loans:
            return
        missing_addresses = {_address(loan.value) for loan in self._loans}
        for key, value in _walk(entries):
            address = _address(value)
            if (key, address) not in self._earlier_places:
                missing_addresses.discard(address)
            if not missing_addresses:
                return

        ended = [loan for loan in self._loans if _address(loan.value) in missing_addresses]
        self._loans = [loan for loan in self._loans if _address(loan.value) not in missing_addresses]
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

    This calls no `state_dict`, which may be a collective. It reads an object's attributes instead, because a step may
    hand a lent list to a replay buffer, which must not see it change.
    """
    seen_ids = set()
    pending = deque([("", entries)])
    while pending:
        prefix, owner = pending.popleft()
        for name, value in _parts(owner):
            if type(value) in _tree.SCALAR_TYPES:
                continue
            if _can_be_lent(value):
                yield f"{prefix}{name}", value
            has_parts = not isinstance(value, torch.Tensor) and (
                _tree.is_container(value) or objects.is_stateful(value)
            )
            if has_parts and id(value) not in seen_ids:
                seen_ids.add(id(value))
                pending.append((f"{prefix}{name}.", value))


def _parts(owner: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(owner, nn.Module):
        yield from owner.named_buffers(remove_duplicate=False)
    elif not (isinstance(owner, Optimizer) or (objects.is_stateful(owner) and objects.is_loader(owner))):
        items = _tree.items_of(owner)
        yield from items.items() if isinstance(items, dict) else enumerate(items)
        yield from _tree.attributes_of(owner).items()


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
    return id(value.base if is_array(value) and value.base is not None else value)
