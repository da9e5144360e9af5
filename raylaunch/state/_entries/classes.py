"""Notices that a state dict is loaded into an object of another class than the one that has returned it.

If the user has edited the program, `hyperparameters.py` decides. If the saved loop has switched to another optimizer or
scheduler, the set-up has built the earlier class, which would continue the training by another rule.
"""

from __future__ import annotations

import weakref
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from raylaunch.state import _tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._entries.omissions import saved_ids_of
from raylaunch.state._entries.settings import class_key
from raylaunch.state._format import Property, Structure
from raylaunch.state._messages import Messages


class ClassCheck:
    """Compares the classes when a state is loaded, and refuses a switch before the first step."""

    def __init__(self, messages: Messages, *, refuses_switches: bool) -> None:
        self._messages = messages
        self._refuses_switches = refuses_switches
        #: The objects that have received the state of a later class, each with its refusal.
        self._switches: list[tuple[weakref.ref[Any], str]] = []

    def compare(self, saved: Structure, traversal: EntryTraversal) -> None:
        """Compare the objects of the entries that `saved` has."""
        for key, value in traversal.stateful.items():
            current_class = traversal.properties.get(Property("class", key))
            saved_class = saved.properties.get(Property("class", key), current_class)
            if current_class in (None, saved_class) or not _tree.belongs_to(key, saved.entries | saved.per_rank):
                continue
            problem = f"{key} was saved from a {saved_class}, but is loaded into a {current_class}"
            self._messages.warn(
                f"{problem}. Unless the two classes have the same state dict, use the old class, or choose another path"
            )
            is_switched = saved.settings.get(class_key(key), saved_class) != saved_class
            if is_switched and self._refuses_switches and isinstance(value, Optimizer | LRScheduler):
                refusal = (
                    f"{problem}, because the loop has replaced it. To continue this training, create a {saved_class}"
                    " before the loop. For a new training, keep both objects in entries from the start"
                )
                self._switches.append((weakref.ref(value), refusal))

    def refuse_switches(self, entries: list[dict[str, Any]]) -> None:
        """Raise `StateError`, unless the prologue has replaced the object again. Nothing sound could be saved."""
        while self._switches:
            reference, refusal = self._switches.pop()
            if id(reference()) in saved_ids_of(entries):
                name = "optimizer" if isinstance(reference(), Optimizer) else "scheduler"
                self._messages.refuse_mistake(
                    name, refusal, harmless_if="the loop replaces it before using it, or both act alike"
                )
                self._messages.raise_refusal()
