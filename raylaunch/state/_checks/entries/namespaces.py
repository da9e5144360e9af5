"""Refuses an `argparse.Namespace` in the entries, because it describes the job and the rank instead of the training."""

from __future__ import annotations

import argparse
from collections.abc import Collection

from raylaunch._client import Client
from raylaunch.state._entries import tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._run.messages import Messages

_REMEDY = (
    'Leave it out of the entries, and save only the values that a resume must keep, as in {"seed": args.seed}. Read'
    ' these through the State, as in state["seed"]'
)
_HARMLESS_IF = "the saved arguments should always win"


class NamespaceCheck:
    """Refuses a new training with such an entry, and names the values that a resume replaces, without collectives."""

    def __init__(self, messages: Messages) -> None:
        self._messages = messages
        #: The namespaces that `check` has yet to see, by key, each with the `repr` of the program's values.
        self._pending: dict[str, tuple[argparse.Namespace, dict[str, str]]] = {}

    def register(self, traversal: EntryTraversal, names: Collection[str]) -> None:
        """Record the namespaces in the entries with the given names, before these entries are restored."""
        for key, value in traversal.mutable.items():
            if isinstance(value, argparse.Namespace) and tree.belongs_to(key, names):
                self._pending[key] = (value, _describe(value))

    def check(self) -> None:
        """Check the registered namespaces, which have been restored if anything was saved."""
        for key, (namespace, given) in self._pending.items():
            if self._messages.is_first_start:
                self._messages.refuse_mistake(
                    "arguments",
                    f"the entry {key} is an argparse.Namespace. A resume would replace a later job's arguments with"
                    f" the saved ones, and after a resize all ranks would have those of rank 0. {_REMEDY}",
                    harmless_if=_HARMLESS_IF,
                )
            # The values may be secrets, such as a token, so the message has only their names.
            restored = _describe(namespace)
            replaced = ", ".join(f"{key}.{name}" for name in given if restored.get(name) != given[name])
            if replaced:
                # A value such as the rank isn't replaced on rank 0, so any rank may speak.
                Messages(rank=0, client=Client(), ignored=self._messages.ignored).warn_about_mistake(
                    "arguments",
                    f"the resume has replaced this job's {replaced} with the saved values, because the entry {key} is"
                    f" an argparse.Namespace. {_REMEDY}",
                    harmless_if=_HARMLESS_IF,
                    subject=replaced,
                )
        self._pending.clear()


def _describe(namespace: argparse.Namespace) -> dict[str, str]:
    """Return the `repr` of each value. A reference wouldn't do, because a list is restored in place."""
    return {name: repr(value) for name, value in vars(namespace).items()}
