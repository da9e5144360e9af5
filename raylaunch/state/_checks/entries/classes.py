"""Notices that a state dict was saved from an object of one class, and is loaded into an object of another class.

If the user has edited the program, `_checks/experiment/hyperparameters.py` decides. If the saved loop has switched to
another optimizer or scheduler, the set-up has built the earlier class, which would train by another rule.

That is known at the switch, so the loop is refused there. The exceptions are an object that the epoch's prologue has
assigned, which a resume assigns again, and an object that the set-up has built with knowledge of the saved progress.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterator
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from raylaunch.state._checks.experiment.rates import class_key
from raylaunch.state._checks.updates.omissions import saved_ids_of
from raylaunch.state._entries import tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._format import Property, Structure
from raylaunch.state._run.messages import Messages, Refusal

_SWITCHABLE = (Optimizer, LRScheduler)
_HARMLESS_IF = "the loop replaces it before using it, or both act alike"


class ClassCheck:
    """Compares the classes when a state is loaded, and refuses a switch before the next step."""

    def __init__(self, messages: Messages, *, has_shown_progress: bool) -> None:
        self._messages = messages
        #: The objects that have received the state of a later class, each with its refusal.
        self._switches: list[tuple[weakref.ref[Any], str]] = []
        #: Whether the program has seen saved values, from which it may choose the classes of its later entries.
        self.has_shown_progress = has_shown_progress
        #: The class that the set-up would build again for each optimizer and scheduler, by the name of its entry.
        self.built: dict[str, type] = {}
        #: The classes of the objects that the current epoch's prologue has assigned.
        self.rebuilt: dict[str, type] = {}

    def register(self, entries: tree.Entries, names: Collection[str]) -> None:
        if not self.has_shown_progress:
            self.built |= {name: type(entries[name]) for name in names if isinstance(entries[name], _SWITCHABLE)}

    def compare(self, saved: Structure, traversal: EntryTraversal) -> None:
        """Compare the objects of the entries that `saved` has."""
        for key, value in traversal.stateful.items():
            current_class = traversal.properties.get(Property("class", key))
            saved_class = saved.properties.get(Property("class", key), current_class)
            if current_class in (None, saved_class) or not tree.belongs_to(key, saved.entries | saved.per_rank):
                continue
            problem = f"{key} was saved from a {saved_class}, but is loaded into a {current_class}"
            self._messages.warn(
                f"{problem}. Unless the two classes have the same state dict, use the old class, or choose another path"
            )
            is_switched = saved.settings.get(class_key(key), saved_class) != saved_class
            if is_switched and isinstance(value, _SWITCHABLE):
                refusal = f"{problem}, because the loop has replaced it. {_advice(saved_class)}"
                self._switches.append((weakref.ref(value), refusal))

    def find_switches(self, entries: list[dict[str, object]]) -> Iterator[Refusal]:
        """Refuse a switch of the saved loop at once, because nothing sound could be saved, and one of this loop."""
        while self._switches:
            reference, refusal = self._switches.pop()
            if id(reference()) in saved_ids_of(entries):
                yield Refusal(_mistake(reference()), refusal, harmless_if=_HARMLESS_IF, record=Messages.refuse_at_once)

        for name, built_class in self.built.items():
            value = next(group[name] for group in entries if name in group)
            class_name = type(value).__name__
            if isinstance(value, _SWITCHABLE) and class_name != self.rebuilt.get(name, built_class).__name__:
                yield Refusal(
                    _mistake(value),
                    f"the loop has replaced the {built_class.__name__} in {name} with a {class_name}, whose state a"
                    f" resume couldn't load. {_advice(class_name)}",
                    harmless_if=_HARMLESS_IF,
                )


def _mistake(value: object) -> str:
    return "optimizer" if isinstance(value, Optimizer) else "scheduler"


def _advice(class_name: str | None) -> str:
    return (
        f"To continue this training, create a {class_name} before the loop. For a new training, keep both objects in"
        " entries from the start"
    )
