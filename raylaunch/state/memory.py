"""Snapshots in the memory of this node and of the next one.

Each rank has two slots. One has the last committed snapshot, and is never written. A snapshot is copied into the other,
and is committed when all ranks have sealed and mirrored it. So a complete snapshot is left whenever a rank or one node
fails. A generation never writes to the memfds of another, so a rank that was replaced can't alter a newer snapshot.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import torch

from raylaunch.context import Context
from raylaunch.core.protocol.agent_socket import DROP_SNAPSHOTS, KEEP_SNAPSHOT, SNAPSHOTS, ask_agent
from raylaunch.core.system.linux import free_memory, open_memory_file
from raylaunch.errors import StateError
from raylaunch.state.candidates import (
    Label,
    SaveResult,
    Snapshot,
    is_complete,
    mirror_targets,
    parts_to_free,
    snapshots_to_keep,
)
from raylaunch.state.contents import Capture
from raylaunch.state.parts import HEADER_BYTES, Layout, Part, StoredChunk
from raylaunch.state.peers import Peers
from raylaunch.state.tensors import Chunk, Describer, first_non_finite, local_part, raw_bytes

#: A new part has this many bytes to spare, for a structure that grows. Pages take memory only when they are written.
SLACK_BYTES = 1 << 20
#: Timeout for the agent's answer, in seconds.
AGENT_TIMEOUT = 60.0


class NoMemoryError(Exception):
    """The node can't keep snapshots. The message says why."""


class ChunkSource(NamedTuple):
    """A saved chunk, and a rank that can read it."""

    rank: int
    label: Label
    row: StoredChunk


class Memory:
    """One rank's snapshots. `directory`: its agent's. `name` tells this `State` from others of the run."""

    def __init__(self, directory: str, name: str, ordinal: int, context: Context, peers: Peers) -> None:
        generation, node_rank, self._ordinal = context.generation, context.node_rank, ordinal
        self._directory, self._name, self._generation, self._peers = directory, name, generation, peers
        self._node_rank, self._node_ranks = node_rank, peers.gather(node_rank)
        self._local = [rank for rank, node in enumerate(self._node_ranks) if node == node_rank]
        self._index = self._local.index(peers.rank)
        targets = mirror_targets(self._node_ranks)
        self._mirror_to = targets[peers.rank] if targets else None
        self._mirrors_of = [rank for rank, target in enumerate(targets) if target == peers.rank]
        #: This rank's parts, by slot and role.
        self._parts: dict[tuple[int, str], Part] = {}
        self._layouts: dict[str, Layout] = {}
        self._free_slot = 0
        self._serials = itertools.count(ordinal << 40)  # a later State of this process may have the same name
        self._copies: list[Chunk] = []
        #: The parts of earlier generations on this node, by name.
        self._earlier = dict(self._open_earlier())
        # If the agent dies now, the node's ranks may have opened different parts. Loading needs them on all its ranks.
        opened = peers.gather(list(self._earlier))
        self._loadable = set(self._earlier).intersection(*(opened[rank] for rank in self._local))
        #: The labels of the earlier parts on all nodes.
        self._labels: list[Label] = []
        #: The names of the earlier parts that are kept until a newer snapshot or checkpoint is committed.
        self._inherited: list[str] = []

    # -- taking ------------------------------------------------------------------------------------------------------

    def copy(self, capture: Capture) -> bool:
        """Copy a capture into the free slot. Returns whether its memory was in use before. Raises `NoMemoryError`."""
        known, self._copies = list(self._parts.values()), []
        share = capture.share(self._index, len(self._local))
        for role, chunks, structure in (("own", capture.own, capture.structure), ("shared", share, b"")):
            layout = self._layouts[role] = Layout(chunks, self._layouts.get(role))
            self._copies += self._part(role, layout.size(structure)).fill(chunks, layout, structure)
        return all(part in known for part in self._parts.values())

    def non_finite(self) -> str:
        """Return the key of a copied parameter or optimizer state that isn't finite, or ""."""
        return first_non_finite(self._copies)

    def pin_error(self) -> int:
        """Return CUDA's error code if a part couldn't be pinned, or 0."""
        return max((part.copier.pin_error for part in self._parts.values()), default=0)

    def seal(self, step: int) -> None:
        """Seal the copy. Once all ranks have, it can be loaded."""
        snapshot, peers = Snapshot(self._generation, step, self._peers.size, next(self._serials)), self._peers
        self._parts[self._free_slot, "own"].seal(Label(snapshot, -1, peers.rank, peers.size))
        self._parts[self._free_slot, "shared"].seal(Label(snapshot, self._node_rank, self._index, len(self._local)))

    def mirror(self) -> None:
        """Send the sealed copy to the next node, and keep those of the previous one. All ranks call it.

        Raises `NoMemoryError` on all ranks.
        """
        if self._mirror_to is None:
            return
        peers, own, problem = self._peers, self._parts[self._free_slot, "own"], ""
        sent = peers.send(torch.tensor([own.size], device="cpu"), self._mirror_to)
        sizes = {rank: int(peers.receive(torch.tensor([0], device="cpu"), rank)) for rank in self._mirrors_of}
        sent.wait()
        try:
            mirrors = {rank: self._part(f"mirror{rank}", size) for rank, size in sizes.items()}
        except NoMemoryError as error:
            problem = str(error)
        if peers.maximum([bool(problem)])[0]:
            raise NoMemoryError(max(peers.gather(problem)))
        pieces = own.bytes[HEADER_BYTES : own.size], own.bytes[:HEADER_BYTES]
        sending = [peers.send(piece, self._mirror_to, tag) for tag, piece in enumerate(pieces, 1)]
        for rank, mirror in mirrors.items():
            mirror.clear()
            peers.receive(mirror.bytes[HEADER_BYTES : sizes[rank]], rank, 1)
            peers.receive(mirror.bytes[:HEADER_BYTES], rank, 2)
        for work in sending:
            work.wait()

    def commit(self) -> None:
        """Record that all ranks have sealed and mirrored the copy. That frees everything older."""
        self._free_parts(SaveResult.SNAPSHOT_COMMITTED)
        self._free_slot = 1 - self._free_slot

    def abandon(self) -> None:
        """Free the slot of a snapshot that has failed. The last committed snapshot stays."""
        self._free_parts(SaveResult.SNAPSHOT_FAILED)

    def release(self) -> None:
        """Free all snapshots. A newer checkpoint must have been committed."""
        self._free_parts(SaveResult.CHECKPOINT_COMMITTED)

    def _free_parts(self, result: SaveResult) -> None:
        freed = parts_to_free(
            result,
            inherited=self._inherited,
            committed=[self._name_of(slot, role) for slot, role in self._parts if slot != self._free_slot],
            attempted=[self._name_of(slot, role) for slot, role in self._parts if slot == self._free_slot],
        )
        if freed:
            self._ask(DROP_SNAPSHOTS, freed)
        self._inherited = [name for name in self._inherited if name not in freed]
        self._parts = {key: part for key, part in self._parts.items() if self._name_of(*key) not in freed}
        self._copies = []

    def _part(self, role: str, size: int) -> Part:
        """Return a part of the free slot that has at least this size."""
        key = self._free_slot, role
        if key not in self._parts or len(self._parts[key].bytes) < size:
            self._parts.pop(key, None)
            require_memory(size * len(self._local))  # the node's other ranks do the same now
            try:
                with open(open_memory_file("raylaunch-snapshot"), "r+b") as file:
                    file.truncate(size + SLACK_BYTES)
                    if not self._ask(KEEP_SNAPSHOT, [self._name_of(*key), f"/proc/{os.getpid()}/fd/{file.fileno()}"]):
                        raise NoMemoryError("a node's agent doesn't answer, or can't open a rank's memory")
                    self._parts[key] = Part(file.fileno())
            except OSError as error:
                raise NoMemoryError(str(error)) from error
        return self._parts[key]

    def _name_of(self, slot: int, role: str) -> str:
        return f"{self._name}.{self._generation}-{self._ordinal}.{self._peers.rank}.{slot}.{role}"

    def _ask(self, request: str, value: object) -> bool:
        return ask_agent(self._directory, f"{request} {json.dumps(value)}", AGENT_TIMEOUT)

    # -- loading -----------------------------------------------------------------------------------------------------

    def labels(self) -> list[Label]:
        """Return the labels of the sealed parts on all nodes. All ranks call it."""
        found = self._peers.gather([label for label, _ in self._own_share()])
        self._labels = [label for labels in found for label in labels]
        return self._labels

    def loader(self, snapshot: Snapshot, describer: Describer) -> tuple[bytes, Callable[..., None]] | None:
        """Return the pickled structure and a function that fills tensors, or None if the snapshot is damaged.

        All ranks call this method, and then the function.
        """
        parts = {label: part for label, part in self._own_share() if label.snapshot == snapshot}
        tables = self._peers.gather({label: table for label, part in parts.items() if (table := part.read())})
        if not is_complete({label for some in tables for label in some}):
            return None
        sources: dict[str, dict[tuple[int, ...], ChunkSource]] = defaultdict(dict)
        wanted = Label(snapshot, -1, self._peers.rank if snapshot.world_size == len(tables) else 0, snapshot.world_size)
        # Other nodes first, beginning at another one on each node, so that this node's own chunks replace theirs.
        for rank in sorted(
            range(len(tables)), key=lambda rank: (rank in self._local, (rank - self._peers.rank) % len(tables))
        ):
            for label, (rows, _) in tables[rank].items():
                for row in rows:
                    if 0 not in row.sizes:
                        sources[row.leaf.key][row.offsets] = ChunkSource(rank, label, row)
        structure = next(some[wanted][1] for some in tables if wanted in some)
        return structure, functools.partial(self._fill, sources, describer)

    def structure(self, snapshot: Snapshot) -> bytes:
        """Return rank 0's pickled structure of a complete snapshot, without reading tensors. All ranks call this."""
        wanted = Label(snapshot, -1, 0, snapshot.world_size)
        structure = b""
        for label, part in self._own_share():
            if label == wanted:
                with contextlib.suppress(Exception):  # A damaged table may cause any error. The caller can't unpickle.
                    _, structure = part.read_unchecked()
        return max(self._peers.gather(structure))

    def keep_only(self, snapshot: Snapshot | None) -> None:
        """Free the parts of earlier generations, except those that a restart would need. Call `labels` first.

        Args:
            snapshot: The snapshot that was loaded, or None.
        """
        kept = snapshots_to_keep(self._labels, snapshot)
        labels = {name: part.label() for name, part in self._earlier.items()}
        self._inherited = [name for name, label in labels.items() if label is not None and label.snapshot in kept]
        self._labels = []
        self._earlier = {}  # unmaps them: forked loader workers would keep them for the whole generation
        if dropped := list(labels.keys() - self._inherited):
            self._ask(DROP_SNAPSHOTS, dropped)

    def _fill(
        self,
        sources: dict[str, dict[tuple[int, ...], ChunkSource]],
        describer: Describer,
        targets: dict[str, torch.Tensor],
    ) -> None:
        """Copy the saved chunks into the tensors that they overlap. Those on other nodes are sent by their ranks."""
        peers, parts = self._peers, {part.label(): part for part in self._earlier.values()}
        copies = []
        for key, tensor in targets.items():
            local, offsets = local_part(tensor), describer.offsets(tensor)
            overlaps = [(source, _overlap(source.row, offsets, local.shape)) for source in sources[key].values()]
            pieces = [(source, overlap[0], local[overlap[1]]) for source, overlap in overlaps if overlap]
            if sum(target.numel() for _, _, target in pieces) != local.numel():
                raise StateError(f"its chunks don't cover {key}")
            copies += pieces
        requests = peers.gather([source for source, _, _ in copies if source.rank not in self._local])
        sending = [
            peers.send(raw_bytes(parts[source.label].view(source.row)), rank, tag)
            for rank, some in enumerate(requests)
            for tag, source in enumerate(some)
            if source.rank == peers.rank
        ]
        tags = iter(range(len(copies)))
        for source, within, target in copies:
            if source.rank in self._local:
                saved = parts[source.label].view(source.row)
            else:
                saved = torch.empty_strided(
                    source.row.sizes, source.row.leaf.strides, dtype=source.row.leaf.dtype, device="cpu"
                )
                peers.receive(raw_bytes(saved), source.rank, next(tags))
            target.copy_(saved[within])
        for work in sending:
            work.wait()

    def _own_share(self) -> list[tuple[Label, Part]]:
        """Return the sealed parts of earlier generations for which this rank speaks. A node's ranks share that work."""
        names = [name for name in sorted(self._loadable) if int(name.split(".")[2]) % len(self._local) == self._index]
        parts = [self._earlier[name] for name in names]
        return [(label, part) for part in parts if (label := part.label()) is not None]

    def _open_earlier(self) -> Iterator[tuple[str, Part]]:
        for path in sorted(Path(self._directory, SNAPSHOTS).glob(f"{self._name}.*")):
            # A replaced rank that wakes would otherwise free the snapshots of its successors.
            if int(path.name.split(".")[1].partition("-")[0]) <= self._generation:
                with contextlib.suppress(OSError):
                    yield path.name, Part.open(path)


def require_memory(size: int) -> None:
    """Raise `NoMemoryError` unless this many bytes can be taken, and a tenth of the node's memory stays free."""
    available, total = free_memory()
    if size > available - total / 10 and size > SLACK_BYTES:
        raise NoMemoryError(f"a copy needs {size / 1e9:.2f} GB on a node that has {available / 1e9:.2f} GB left")


def _overlap(row: StoredChunk, offsets: tuple[int, ...], sizes: torch.Size) -> tuple[tuple[slice, ...], ...] | None:
    """Return the common elements as indices into a saved chunk and into a local one, or None if there are none."""
    saved, local = [], []
    for saved_at, saved_size, at, size in zip(row.offsets, row.sizes, offsets, sizes, strict=True):
        begin, end = max(saved_at, at), min(saved_at + saved_size, at + size)
        if begin >= end:
            return None
        saved.append(slice(begin - saved_at, end - saved_at))
        local.append(slice(begin - at, end - at))
    return tuple(saved), tuple(local)
