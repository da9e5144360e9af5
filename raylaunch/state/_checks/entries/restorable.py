"""Refuses entries that a checkpoint can't hold, and entries that differ from the saved entries."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries import tree
from raylaunch.state._format import Definitions, Node, Structure


def require_savable(nodes: Mapping[str, Node], definitions: Definitions) -> None:
    """Raise `StateError` for the first entry that a checkpoint couldn't hold."""
    require_no_cycle(nodes)
    for name, node in nodes.items():
        try:
            with tree.refusing_deep_nesting(name):
                tree.dumps(node, definitions)
        except StateError:
            raise
        except Exception as error:  # A pickler may raise anything.
            raise StateError(
                f"the entry {name!r} can't be pickled: {error}. Leave that value out of the state dict"
            ) from error


def require_no_cycle(nodes: Mapping[str, Node]) -> None:
    """Refuse objects whose state dicts contain each other. They can be pickled, but a checkpoint can't name them."""
    for name, node in nodes.items():
        with tree.refusing_deep_nesting(name):
            tree.leaves({name: node})


def require_same_entries(
    structure: Structure, *, per_rank: tree.Entries, known_names: Collection[str], object_keys: frozenset[str]
) -> None:
    """Raise `StateError` unless the saved state and this State agree on `per_rank` and on the stateful objects."""
    newly_per_rank = structure.entries.keys() & per_rank.keys()
    no_longer_per_rank = structure.per_rank.keys() - per_rank.keys()
    moved_names = newly_per_rank | no_longer_per_rank
    if moved_names:
        name = min(moved_names)
        change = "moved to" if name in newly_per_rank else "removed from"
        raise StateError(f"the entry {name!r} has been {change} per_rank since the state was saved")

    expected_keys = {key for key in structure.object_keys if tree.belongs_to(key, known_names)}
    missing_keys = expected_keys - object_keys
    if missing_keys:
        raise StateError(
            f"the saved state has the object {min(missing_keys)}, but this State doesn't. Add it to State(...)"
        )
    added_keys = object_keys - structure.object_keys
    if added_keys:
        raise StateError(f"this State has the object {min(added_keys)}, but the saved state doesn't")
