"""Warns about optimizers and schedulers that the training uses, but that no entry contains.

Such an object would begin again after each resume. The training loop reports each optimizer that steps. torch has no
hook for schedulers, so this module looks for them among Python's objects when their optimizer first steps.
"""

from __future__ import annotations

import gc
import weakref
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from raylaunch.state import tree
from raylaunch.state.entries import objects
from raylaunch.state.messages import Messages


class OmissionCheck:
    """Checks each optimizer at its first step.

    Args:
        entries: The live dicts of the entries.
        messages: Shows the warnings.
        finds_schedulers: Whether to search for schedulers, which can take a few tenths of a second.
    """

    def __init__(self, entries: list[dict[str, Any]], *, messages: Messages, finds_schedulers: bool) -> None:
        self.is_enabled = True
        self._entries = entries
        self._messages = messages
        self._finds_schedulers = finds_schedulers
        self._checked_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def after_optimizer_step(self, optimizer: Optimizer) -> None:
        """Warn if the optimizer or one of its schedulers isn't saved."""
        if not self.is_enabled or optimizer in self._checked_optimizers:
            return
        self._checked_optimizers.add(optimizer)
        saved_ids = _saved_ids(self._entries)
        if id(optimizer) not in saved_ids:
            self._warn(optimizer, name="optimizer")
            self.is_enabled = False  # The program may create a temporary optimizer in every step.
        elif self._finds_schedulers:
            for value in gc.get_objects():
                # Unlike `isinstance`, this test doesn't wake lazy modules and proxies.
                is_scheduler = issubclass(type(value), LRScheduler)
                if is_scheduler and vars(value).get("optimizer") is optimizer and id(value) not in saved_ids:
                    self._warn(value, name="scheduler")

    def _warn(self, value: object, *, name: str) -> None:
        self._messages.warn_once(
            f"the training uses the {name} {type(value).__name__}, which is in no entry, and would begin again after a"
            f' resume. Add it before the loop, as in state["{name}"] = {name}',
            topic=f"unsaved {name}",
        )


def _saved_ids(entries: list[dict[str, Any]]) -> set[int]:
    """Return the ids of the entries, and of the objects that their state dicts presumably include."""
    ids = set()
    pending: list[Any] = list(entries)
    while pending:
        value = pending.pop()
        if type(value) not in tree.SCALAR_TYPES and id(value) not in ids:
            ids.add(id(value))
            pending += _saved_children(value)
    return ids


def _saved_children(value: Any) -> list[Any]:
    if not (tree.is_container(value) or objects.is_stateful(value)):
        return []
    attributes = list(tree.attributes_of(value).values())
    state_dict = getattr(type(value), "state_dict", None)
    if state_dict is nn.Module.state_dict:
        return []
    if state_dict is Optimizer.state_dict:  # SAM's inner optimizer isn't saved, unless both share their state.
        return [inner for inner in attributes if isinstance(inner, Optimizer) and inner.state is value.state]
    if isinstance(value, LRScheduler):
        return [inner for inner in attributes if not isinstance(inner, Optimizer)]
    items = tree.items_of(value)
    return [*attributes, *(items.values() if isinstance(items, dict) else items)]
