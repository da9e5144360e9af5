"""Makes an epoch's prologue take effect only once, although a resume in the middle of the epoch runs it a second time.

The entries are copied before the replay. Those that the replay has changed on any rank are then loaded from that copy,
by the code that loads a checkpoint. The snapshot or checkpoint itself can't serve as the copy, because the set-up may
have changed the entries since then, and because a newer save may have freed it.
"""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import Hashable, Mapping
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from raylaunch._internal.failures.errors import StateError
from raylaunch.state import _tree
from raylaunch.state._entries import objects
from raylaunch.state._entries.capture import EntryTraversal, is_random_generator
from raylaunch.state._entries.contents import StateContents, garbage_collector_paused
from raylaunch.state._entries.replayed_objects import ReplayedObjects
from raylaunch.state._entries.restore import Restoration, restore_value
from raylaunch.state._format import Structure
from raylaunch.state._messages import Messages
from raylaunch.state._peers import PeerGroup
from raylaunch.state._snapshots.memory import NoMemoryError, require_memory
from raylaunch.state._tensors import Chunk, checksum_all, local_shard, raw_bytes, text_digest


class EntryBackup:
    """A copy of the entries in host memory. All ranks must create it together, and call `undo_changes` together."""

    @garbage_collector_paused()
    def __init__(self, contents: StateContents, *, peers: PeerGroup, local_world_size: int) -> None:
        self._contents = contents
        self._peers = peers
        traversal = contents.traverse_afresh()
        digests = _digests(traversal)
        self._fingerprints = _fingerprints(traversal, digests)
        self._objects = ReplayedObjects(contents, traversal)
        self._requires_grad = {key: tensor.requires_grad for key, tensor in traversal.trainable.items()}
        self._definitions = traversal.definitions
        structure = Structure(
            step=0,
            world_size=peers.size,
            entries=traversal.entries,
            per_rank=traversal.per_rank,
            object_keys=frozenset(),
            generators={},
            saved_at=0,
            position=None,
            settings={},
            properties=traversal.properties,
            frozen=contents.skipped_checksums,
        )
        self._structure = _tree.dumps(structure, self._definitions)

        # If the ranks have equal replicas, each rank copies only a share of them.
        replicated = sorted(traversal.replicated, key=lambda chunk: chunk.tensor.nbytes)
        summary = text_digest([(chunk.leaf, digests[chunk.leaf.key]) for chunk in replicated])
        shared = replicated if len(set(peers.gather(summary))) == 1 else []
        self._owners = {chunk.leaf.key: (index % peers.size, chunk.leaf) for index, chunk in enumerate(shared)}
        others_keys = {key for key, (owner, _) in self._owners.items() if owner != peers.rank}
        own_chunks = [chunk for chunk in _chunks(traversal) if chunk.leaf.key not in others_keys]
        self._copies: dict[str, torch.Tensor] = {}
        #: Why there is no copy. That matters only if the replay changes an entry that has tensors.
        self._failure: str | None = None
        try:
            self._copies = _copy(own_chunks, local_world_size=local_world_size)
        except (OSError, RuntimeError) as error:  # `torch.save` raises RuntimeError for a full disk.
            self._failure = f"rank {peers.rank} had no room for a copy in memory or in a temporary file: {error}"

    @garbage_collector_paused()
    def undo_changes(self, messages: Messages) -> None:
        """Load the copy into the entries that have changed."""
        contents = self._contents
        self._objects.protect_constants()
        traversal = contents.traverse_afresh()
        for key in self._requires_grad.keys() & traversal.trainable.keys():
            traversal.trainable[key].requires_grad_(self._requires_grad[key])
        fingerprints = _fingerprints(traversal, _digests(traversal))
        # A `load_state_dict` may be a collective, so all ranks load the same entries.
        names = set[str]().union(*self._peers.gather({name for name, _ in self._fingerprints - fingerprints}))
        if not names:
            return
        # With these settings, a buffer regains its shape and dtype.
        structure = replace(_tree.loads(self._structure, self._definitions), settings=traversal.buffer_layouts())
        structure = structure.select(names)
        needs_tensors = bool(_tree.leaves(structure.entries | structure.per_rank))
        failures = self._peers.gather_texts(self._failure if needs_tensors else None)
        if failures:
            _refuse(messages, f"{', '.join(sorted(names))}, but {failures[0]}. Set TMPDIR to a larger disk")
            return

        traversal.mutable, keys_by_memory = self._objects.choose_receivers(traversal)
        try:
            restoration = Restoration(structure, traversal, contents.describer, keys_by_memory=keys_by_memory)
        except StateError as error:
            _refuse(
                messages,
                f"the structure of an entry, so the saved state doesn't fit: {error}. Make this change before you"
                " create the State",
            )
            self._fill({})
        else:
            self._fill(restoration.targets)
            restoration.apply(contents.entries, contents.per_rank)
            self._objects.return_containers()

    @torch.no_grad()
    def _fill(self, targets: Mapping[str, torch.Tensor]) -> None:
        """Give the targets the copied values. All ranks must call this method."""
        for key in targets.keys() - self._owners.keys():
            local_shard(targets[key]).copy_(self._copies[key])
        for key in sorted(set[str]().union(*self._peers.gather(targets.keys() & self._owners.keys()))):
            owner, leaf = self._owners[key]
            if owner == self._peers.rank:
                values = self._copies[key].contiguous()
            else:
                values = torch.empty(leaf.shape, dtype=leaf.dtype, device="cpu")
            if self._peers.size > 1 and values.numel():
                dist.broadcast(raw_bytes(values), owner, group=self._peers.group)
            if key in targets:
                targets[key].copy_(values)


def _refuse(messages: Messages, change: str) -> None:
    """Raise `StateError` unless the program accepts the change. The entries are spoiled, so nothing is saved."""
    messages.refuse_mistake(
        "epoch_start",
        f"the code above the loop over the loader has run again after the resume, and has changed {change}",
        harmless_if="this code may take effect twice",
    )
    messages.raise_refusal()


def get_entry_generators(entries: Mapping[str, Any]) -> dict[str, bytes]:
    """Return a pickled copy of each random generator in the entries, by key."""
    return {key: pickle.dumps(generator) for key, generator in _find_generators(entries).items()}


def set_entry_generators(entries: Mapping[str, Any], copies: Mapping[str, bytes]) -> None:
    for key, generator in _find_generators(entries).items():
        if key in copies:
            restore_value(generator, pickle.loads(copies[key]))  # noqa: S301 - checkpoints are trusted


def _find_generators(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Search the containers. Unlike a traversal, this calls no `state_dict`, so it is cheap enough for each epoch."""
    found = {}
    seen_ids = set()
    pending = list(entries.items())
    while pending:
        key, value = pending.pop()
        if is_random_generator(value):
            found[key] = value
        elif _tree.is_container(value) and not objects.is_stateful(value) and id(value) not in seen_ids:
            seen_ids.add(id(value))
            items = _tree.items_of(value)
            pairs = items.items() if isinstance(items, dict) else enumerate(items)
            for name, child in (*pairs, *_tree.attributes_of(value).items()):
                if type(child) not in _tree.SCALAR_TYPES:
                    pending.append((f"{key}.{name}", child))
    return found


def _chunks(traversal: EntryTraversal) -> list[Chunk]:
    return [*traversal.replicated, *traversal.rank_local]


def _digests(traversal: EntryTraversal) -> dict[str, int]:
    return checksum_all({chunk.leaf.key: chunk.tensor for chunk in _chunks(traversal)})


def _fingerprints(traversal: EntryTraversal, digests: Mapping[str, int]) -> set[tuple[str, Hashable]]:
    """Return each entry's name with a value that changes if the entry does. A needless change costs only time."""
    fingerprints: set[tuple[str, Hashable]] = set()
    for name, node in (traversal.entries | traversal.per_rank).items():
        tensor_digests = tuple(digests[leaf.key] for leaf in _tree.leaves({name: node}))
        fingerprints.add((name, (_tree.dumps(node, traversal.definitions), tensor_digests)))
    return fingerprints


def _copy(chunks: list[Chunk], *, local_world_size: int) -> dict[str, torch.Tensor]:
    """Copy tensors into host memory or, if the node has no room, into a temporary file that has no name."""
    tensors = {chunk.leaf.key: chunk.tensor for chunk in chunks}
    try:
        require_memory(sum(tensor.nbytes for tensor in tensors.values()) * local_world_size)
    except NoMemoryError:
        with tempfile.TemporaryFile() as file:
            torch.save(tensors, file)
            file.flush()
            return dict(torch.load(f"/proc/self/fd/{file.fileno()}", map_location="cpu", mmap=True, weights_only=True))
    return {key: tensor.to("cpu", copy=True) for key, tensor in tensors.items()}
