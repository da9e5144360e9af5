"""Implements `State.load`, which restores some entries of a checkpoint without collectives and without writing."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import torch
from torch import nn

from raylaunch._garbage import garbage_collector_paused
from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries import tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._entries.restore import Restoration
from raylaunch.state._entries.tensors import TensorDescriber, element_sum, is_sharded
from raylaunch.state._format import Leaf, Property, SavedContainer, SavedObject, Structure
from raylaunch.state._run.messages import Messages
from raylaunch.state._saving.candidates import CheckpointId
from raylaunch.state._saving.checkpoints.checksums import UnreadableError
from raylaunch.state._saving.checkpoints.storage import CheckpointStore, open_for_reading
from raylaunch.state._saving.sources import Fill, SavedState, summarize_structure


def load(path: str, entries: dict[str, Any], *, step: int | None) -> SavedState:
    """Choose a checkpoint, and restore the entries. `State.load` describes the arguments and the errors."""
    store = open_for_reading(path)
    checkpoints = store.list_checkpoints()
    if not checkpoints:
        raise StateError(f"{store.path} contains no checkpoint. Pass the path of a State that has saved")
    steps = sorted({checkpoint.step for checkpoint in checkpoints})
    if step is not None and step not in steps:
        raise StateError(f"{store.path} has no checkpoint of step {step}. The saved steps are {steps}")

    checkpoint = max(checkpoint for checkpoint in checkpoints if step in (None, checkpoint.step))
    location = store.url(checkpoint.name)
    try:
        structure = _restore(store, checkpoint, entries)
    except UnreadableError as error:
        raise StateError(f"{location} is damaged: {error}. Pass another step. The saved steps are {steps}") from None
    except StateError as error:
        raise StateError(f"{location} doesn't fit these entries: {error}") from error
    return summarize_structure(structure, in_memory=False)


@garbage_collector_paused()
def _restore(store: CheckpointStore, checkpoint: CheckpointId, entries: dict[str, Any]) -> Structure:
    """Restore the entries, and return the whole saved structure."""
    describer = TensorDescriber()
    traversal = EntryTraversal(rank=0, stage=None, describer=describer, inventory=None, skipped=())
    traversal.visit_entries(entries, per_rank={})

    pickled_structure, fill = store.open_checkpoint(checkpoint, saved_rank=0)
    structure = tree.loads_without_definitions(pickled_structure, traversal.definitions)
    later_stages = []
    for first_rank in sorted(set(structure.stages.values()) - {0}):
        pickled_stage, _ = store.open_checkpoint(checkpoint, saved_rank=first_rank)
        later_stages.append(tree.loads_without_definitions(pickled_stage, traversal.definitions))
    for stage in later_stages:
        structure.frozen |= stage.frozen
        structure.properties |= stage.properties

    for name, value in entries.items():
        if name in structure.per_rank:
            raise StateError(
                f"{name!r} is in per_rank, so each rank has saved its own value. Read one rank's tensors as the guide"
                " 'Recipes for State' shows under 'Export a model from per_rank'"
            )
        if name not in structure.entries:
            raise StateError(f"it has no entry {name!r}. The entries that can be loaded are {list(structure.entries)}")
        nodes = [stage.entries[name] for stage in (structure, *later_stages) if name in stage.entries]
        parts = [part for node in nodes for part in _parts_of(node)]
        is_divided = bool(later_stages) or isinstance(nodes[0], SavedContainer)
        has_only_modules = bool(parts) and all(_is_module(part, structure) for part in parts)
        if isinstance(value, nn.Module) and is_divided and has_only_modules:
            key = cast("SavedObject", traversal.entries[name]).key
            structure.entries[name] = _join(parts, key=key, structure=structure, fill=fill)
            structure.object_keys |= {name}
        elif later_stages and isinstance(nodes[0], (SavedObject, SavedContainer)):
            raise StateError(
                f"each stage of the pipeline has its own {name!r}. Only modules and lists of modules can be joined."
                " To load them, pass the whole model as a single module"
            )

    selection = replace(structure, entries={name: structure.entries[name] for name in entries}, per_rank={})
    _check_selection(selection, traversal)
    has_shards = any(map(is_sharded, traversal.tensors.values()))
    restoration = Restoration(selection, traversal, describer, may_shard=has_shards)
    with torch.no_grad():
        fill(restoration.targets)
    restoration.apply(entries, per_rank={})
    for key in sorted(structure.divided_optimizers):
        if tree.belongs_to(key, entries):
            Messages(rank=0, client=None).warn(
                f"the state of {key} is divided among {structure.world_size} ranks, and State.load has read only the"
                " part of rank 0. To continue the training, create a State on that many ranks"
            )
    return structure


def _parts_of(node: Any) -> list[Any]:
    """Return the items of a saved list, such as the parts of an interleaved pipeline, or else the node itself."""
    return node.items if isinstance(node, SavedContainer) and isinstance(node.items, list) else [node]


def _is_module(node: Any, structure: Structure) -> bool:
    return isinstance(node, SavedObject) and Property("class", node.key) not in structure.properties


def _join(parts: list[SavedObject], key: str, structure: Structure, fill: Fill) -> SavedObject:
    """Return a saved module with the layers of all parts, and describe these layers in the structure under `key`."""
    items: dict[str, Any] = {}
    for part in parts:
        for name, item in tree.named_items(part.state).items():
            if isinstance(item, Leaf):
                _require_equal_copies(items.get(name, item), item, name=name, fill=fill)
                items[name] = item._replace(origin=f"{key}.{name}")
            else:
                items[name] = item

        prefix = f"{part.key}."
        structure.frozen |= {
            f"{key}.{part_key.removeprefix(prefix)}": checksum
            for part_key, checksum in structure.frozen.items()
            if part_key.startswith(prefix)
        }
        structure.properties |= {
            Property(fact.name, f"{key}.{fact.key.removeprefix(prefix)}"): value
            for fact, value in structure.properties.items()
            if fact.key.startswith(prefix)
        }
    return SavedObject(key=key, state=replace(cast("SavedContainer", parts[0].state), items=items))


def _require_equal_copies(first: Leaf, second: Leaf, *, name: str, fill: Fill) -> None:
    """Raise `StateError` if two parts have different tensors of one name. Tied weights and tables have equal copies."""
    if first.key == second.key:
        return
    copies = {leaf.key: torch.empty(leaf.shape, dtype=leaf.dtype, device="cpu") for leaf in (first, second)}
    fill(copies)
    if not torch.equal(copies[first.key], copies[second.key]):
        raise StateError(
            f"several parts have different tensors named {name}, so the parts can't be joined. In the training, give"
            " each layer the name that it has in the whole model"
        )


def _check_selection(selection: Structure, traversal: EntryTraversal) -> None:
    """Raise `StateError` unless loading will give all of the objects their saved values."""
    unsaved_keys = traversal.required_object_keys - selection.object_keys
    if unsaved_keys:
        raise StateError(
            f"{min(unsaved_keys)} wasn't saved as an object. Pass None for its entry, and read the result from the dict"
        )
    if any(map(tree.contains_placeholder, selection.entries.values())):
        raise StateError("an entry uses a class that this program doesn't define. Define it as the training did")
    for key, checksum in selection.frozen.items():
        tensor = traversal.tensors.get(key)
        # Verifying a sharded parameter would need a collective.
        if tensor is not None and not is_sharded(tensor) and element_sum(tensor.detach()) != checksum:
            raise StateError(
                f"the frozen parameter {key} was left out by skip_frozen, and has other values now. Load the original"
                " weights first, in their original dtype"
            )
