"""Implements `State.load`, which restores some entries of a checkpoint without collectives and without writing."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch

from raylaunch.errors import CheckpointError, StateError
from raylaunch.state import _tree
from raylaunch.state._candidates import CheckpointId
from raylaunch.state._checkpoints.checksums import UnreadableError
from raylaunch.state._checkpoints.storage import CheckpointStore
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._entries.restore import Restoration
from raylaunch.state._messages import Messages
from raylaunch.state._peers import PeerGroup
from raylaunch.state._sources import SavedState, summarize_structure
from raylaunch.state._tensors import TensorDescriber, element_sum, is_sharded
from raylaunch.state.format import Property, SavedContainer, SavedObject, Structure


def load(path: str, entries: dict[str, Any], *, step: int | None) -> SavedState:
    """Choose a checkpoint, and restore the entries. `State.load` describes the arguments and the errors."""
    store = CheckpointStore(
        path,
        keep=1,
        run_id="",
        is_current=lambda: False,
        messages=Messages(rank=0, client=None),
        peers=PeerGroup(is_alone=True),
    )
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
    except CheckpointError:
        raise
    except StateError as error:
        raise StateError(f"{location} doesn't fit these entries: {error}") from error
    return summarize_structure(structure, in_memory=False)


def _restore(store: CheckpointStore, checkpoint: CheckpointId, entries: dict[str, Any]) -> Structure:
    """Restore the entries, and return the whole saved structure."""
    describer = TensorDescriber()
    traversal = EntryTraversal(rank=0, stage=None, describer=describer, inventory=None, skipped=())
    traversal.visit_entries(entries, per_rank={})

    pickled_structure, fill = store.open_checkpoint(checkpoint, saved_rank=0)
    structure = _tree.loads_without_definitions(pickled_structure, traversal.definitions)
    for name in entries:
        if name not in structure.entries:
            raise StateError(f"it has no entry {name!r}. The entries that can be loaded are {list(structure.entries)}")
    for first_rank in set(structure.stages.values()) - {0}:
        pickled_stage, _ = store.open_checkpoint(checkpoint, saved_rank=first_rank)
        _merge_stage(structure, _tree.loads_without_definitions(pickled_stage, traversal.definitions), list(entries))

    selection = replace(structure, entries={name: structure.entries[name] for name in entries}, per_rank={})
    _check_selection(selection, traversal)
    has_shards = any(map(is_sharded, traversal.tensors.values()))
    restoration = Restoration(selection, traversal, describer, may_shard=has_shards)
    with torch.no_grad():
        fill(restoration.targets)
    restoration.apply(entries, per_rank={})
    return structure


def _merge_stage(structure: Structure, stage: Structure, names: list[str]) -> None:
    """Add the layers of a pipeline's later stage to the modules of the first stage."""
    structure.frozen |= stage.frozen
    structure.properties |= stage.properties
    for name in names:
        node = structure.entries[name]
        is_module = isinstance(node, SavedObject) and Property("class", node.key) not in structure.properties
        if is_module and name in stage.entries:
            node.state.items |= stage.entries[name].state.items
        elif isinstance(node, (SavedObject, SavedContainer)) and not is_module:
            raise StateError(f"each stage of the pipeline has its own {name!r}. Only modules can be joined")


def _check_selection(selection: Structure, traversal: EntryTraversal) -> None:
    """Raise `StateError` unless loading will give all of the objects their saved values."""
    unsaved_keys = traversal.required_object_keys - selection.object_keys
    if unsaved_keys:
        raise StateError(
            f"{min(unsaved_keys)} wasn't saved as an object. Pass None for its entry, and read the result from the dict"
        )
    if any(map(_tree.contains_placeholder, selection.entries.values())):
        raise StateError("an entry uses a class that this program doesn't define. Define it as the training did")
    for key, checksum in selection.frozen.items():
        tensor = traversal.tensors.get(key)
        # Verifying a sharded parameter would need a collective.
        if tensor is not None and not is_sharded(tensor) and element_sum(tensor.detach()) != checksum:
            raise StateError(
                f"the frozen parameter {key} was left out by skip_frozen, and has other values now. Load the original"
                " weights first, in their original dtype"
            )
