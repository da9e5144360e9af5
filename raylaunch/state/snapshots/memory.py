"""Writes snapshots to the memory of the nodes, and loads them in a later generation.

Each rank has a `SnapshotStore`, which `saver.py` drives. A snapshot has to survive three kinds of failure.

*A rank dies.* A snapshot consists of *parts*, and each part is a memfd: an anonymous file in memory (see `parts.py`).
The rank asks its node agent to open each memfd too, so the memory outlives the rank. The ranks of the next generation
find the parts through the agent's directory.

*A node is lost.* Each rank writes two parts. The *replica part* contains a share of the replicated tensors. The ranks
of a node divide these tensors among themselves, so every node has a full replica without any network traffic. The *rank
part* contains the data that only its writer has: its structure and its rank-local tensors. The nodes form a ring, and
each rank sends a copy of its rank part, the *mirror*, to the next node. With two or more nodes, every byte therefore
exists on at least two of them.

*The failure interrupts a snapshot.* Each rank alternates between two sets of parts, called *buffers*. One buffer holds
the last committed snapshot and is never modified. A new snapshot goes into the other buffer in four stages:

1. `copy` copies the tensors into the parts. Only this stage blocks training.
2. `seal` writes a label and a checksum into each part, which makes the part loadable.
3. `mirror` sends the rank part to the next node.
4. `commit` swaps the roles of the buffers, after all ranks have finished the previous stages.

A generation never writes to the memfds of another generation, so a replaced rank that is still running can't corrupt a
newer snapshot.

To load a snapshot, the new ranks exchange the labels of the parts on their nodes, and `candidates.py` selects a
complete snapshot. Each rank then copies the saved chunks that overlap its own tensors, which also works if the sharding
has changed. It reads the chunks on its own node directly, and receives the other chunks from ranks on other nodes.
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
    PartLabel,
    SaveResult,
    SnapshotId,
    is_complete,
    mirror_targets,
    parts_to_free,
    snapshots_to_keep,
)
from raylaunch.state.checkpoints.checksums import UnreadableError
from raylaunch.state.entries.contents import CapturedState
from raylaunch.state.peers import PeerGroup
from raylaunch.state.snapshots.parts import HEADER_BYTES, PartLayout, PartMetadata, SnapshotPart, StoredChunk
from raylaunch.state.tensors import Chunk, TensorDescriber, first_non_finite, local_shard, raw_bytes

#: The extra capacity of a new part, which lets the structure grow. Pages use no memory until they are written.
SLACK_BYTES = 1 << 20
#: The timeout for the agent's reply, in seconds.
AGENT_TIMEOUT = 60.0

# The roles of the two parts that a rank writes. The role is the last component of a part's name.
_RANK_ROLE = "own"
_REPLICA_ROLE = "shared"
# The tags of the messages that transfer a mirror.
_BODY_TAG = 1
_HEADER_TAG = 2


class NoMemoryError(Exception):
    """A node can't provide the memory for a copy of the state. The message gives the reason."""


class ChunkSource(NamedTuple):
    """A saved chunk, and a rank that can read it."""

    rank: int
    label: PartLabel
    chunk: StoredChunk


class _Overlap(NamedTuple):
    """The elements that a saved chunk and a local tensor have in common, as an index into each of the two."""

    in_saved: tuple[slice, ...]
    in_local: tuple[slice, ...]


class _PlannedCopy(NamedTuple):
    """A region of a saved chunk, and the view of a local tensor into which the region will be copied."""

    source: ChunkSource
    region: tuple[slice, ...]
    target: torch.Tensor


#: The available chunks of a snapshot, by the tensor's key and then by the chunk's offsets in the tensor.
_ChunkIndex = dict[str, dict[tuple[int, ...], ChunkSource]]


class SnapshotStore:
    """Writes and loads the snapshots of one State on one rank. All ranks must call the constructor together.

    Args:
        directory: The directory of the node agent.
        name: Distinguishes this State from the run's other States. It is the same in every generation.
        ordinal: The number of States that this process created before this State.
        context: The rank's context.
        peers: The process group for exchanging parts.
    """

    def __init__(self, directory: str, name: str, ordinal: int, context: Context, peers: PeerGroup) -> None:
        self._directory = directory
        self._name = name
        self._ordinal = ordinal
        self._generation = context.generation
        self._node_rank = context.node_rank
        self._peers = peers

        node_ranks = peers.gather(self._node_rank)
        self._ranks_on_node = [rank for rank, node_rank in enumerate(node_ranks) if node_rank == self._node_rank]
        self._local_rank = self._ranks_on_node.index(peers.rank)
        targets = mirror_targets(node_ranks)
        self._mirror_target = targets[peers.rank] if targets else None
        self._mirror_senders = [rank for rank, target in enumerate(targets) if target == peers.rank]

        #: This rank's parts, by buffer and role.
        self._parts: dict[tuple[int, str], SnapshotPart] = {}
        self._layouts: dict[str, PartLayout] = {}
        #: The buffer that receives the next snapshot: 0 or 1.
        self._write_buffer = 0
        # A later State in this process may have the same name, and its snapshots must have higher serial numbers.
        self._serials = itertools.count(ordinal << 40)
        self._copies: list[Chunk] = []

        #: The parts that earlier generations have left on this node, by name.
        self._earlier_parts = dict(self._open_earlier_parts())
        # If the agent dies at this moment, the ranks on this node may have opened different parts. A part is usable
        # only if all of these ranks have opened it.
        names_by_rank = peers.gather(list(self._earlier_parts))
        self._loadable_names = set(self._earlier_parts)
        for rank in self._ranks_on_node:
            self._loadable_names.intersection_update(names_by_rank[rank])
        #: The labels of the earlier parts on all nodes.
        self._labels: list[PartLabel] = []
        #: The names of the earlier parts that are kept until a newer snapshot or checkpoint is committed.
        self._inherited_names: list[str] = []

    # -- taking a snapshot -------------------------------------------------------------------------------------------

    def copy(self, capture: CapturedState) -> bool:
        """Copy the captured state into the write buffer.

        Returns:
            True if the copy reused existing parts, and False if it had to allocate memory.

        Raises:
            NoMemoryError: A part can't be allocated.
        """
        existing_parts = list(self._parts.values())
        self._copies = []
        share = capture.share(self._local_rank, len(self._ranks_on_node))
        self._copy_into_part(_RANK_ROLE, capture.rank_local, structure=capture.structure)
        self._copy_into_part(_REPLICA_ROLE, share, structure=b"")
        return all(part in existing_parts for part in self._parts.values())

    def _copy_into_part(self, role: str, chunks: list[Chunk], *, structure: bytes) -> None:
        layout = PartLayout(chunks, previous=self._layouts.get(role))
        self._layouts[role] = layout
        part = self._ensure_part(role, layout.size(structure))
        self._copies += part.fill(chunks, layout, structure)

    def non_finite_key(self) -> str | None:
        """Return the key of a copied parameter or optimizer state that contains NaN or infinity, or None."""
        return first_non_finite(self._copies)

    def pin_error(self) -> int:
        """Return CUDA's error code if a part couldn't be pinned, or 0 (cudaSuccess)."""
        return max((part.copier.pin_error for part in self._parts.values()), default=0)

    def seal(self, step: int) -> None:
        """Label this rank's two parts as finished. The snapshot is loadable once all ranks have sealed their parts."""
        snapshot = SnapshotId(
            generation=self._generation, step=step, world_size=self._peers.size, serial=next(self._serials)
        )
        rank_label = PartLabel.for_rank_part(snapshot, self._peers.rank)
        replica_label = PartLabel(
            snapshot=snapshot, node_rank=self._node_rank, index=self._local_rank, part_count=len(self._ranks_on_node)
        )
        self._parts[self._write_buffer, _RANK_ROLE].seal(rank_label)
        self._parts[self._write_buffer, _REPLICA_ROLE].seal(replica_label)

    def mirror(self) -> None:
        """Send the sealed rank part to the next node, and receive the mirrors from the previous node.

        All ranks must call this method.

        Raises:
            NoMemoryError: Some rank can't allocate a mirror. All ranks raise this error.
        """
        if self._mirror_target is None:
            return
        peers = self._peers
        rank_part = self._parts[self._write_buffer, _RANK_ROLE]

        size_transfer = peers.send(torch.tensor([rank_part.size], device="cpu"), self._mirror_target)
        sizes = {}
        for rank in self._mirror_senders:
            size = peers.receive(torch.tensor([0], device="cpu"), rank)
            sizes[rank] = int(size)
        size_transfer.wait()
        mirrors = self._allocate_mirrors(sizes)

        # The header arrives last, so that an interrupted transfer leaves the mirror unsealed.
        transfers = [
            peers.send(rank_part.bytes[HEADER_BYTES : rank_part.size], self._mirror_target, _BODY_TAG),
            peers.send(rank_part.bytes[:HEADER_BYTES], self._mirror_target, _HEADER_TAG),
        ]
        for rank, mirror in mirrors.items():
            mirror.clear()
            peers.receive(mirror.bytes[HEADER_BYTES : sizes[rank]], rank, _BODY_TAG)
            peers.receive(mirror.bytes[:HEADER_BYTES], rank, _HEADER_TAG)
        for transfer in transfers:
            transfer.wait()

    def _allocate_mirrors(self, sizes: dict[int, int]) -> dict[int, SnapshotPart]:
        """Return a part for each sending rank. If allocation fails on any rank, raise `NoMemoryError` on all ranks."""
        problem = None
        try:
            mirrors = {rank: self._ensure_part(f"mirror{rank}", size) for rank, size in sizes.items()}
        except NoMemoryError as error:
            problem = str(error)
        if self._peers.is_true_on_any_rank(bool(problem)):
            raise NoMemoryError(max(self._peers.gather_texts(problem)))
        return mirrors

    def commit(self) -> None:
        """Swap the buffers, and free the inherited parts. All ranks must have sealed and mirrored the new snapshot."""
        self._free_parts(SaveResult.SNAPSHOT_COMMITTED)
        self._write_buffer = 1 - self._write_buffer

    def abandon(self) -> None:
        """Free the write buffer after a failed snapshot. The last committed snapshot is kept."""
        self._free_parts(SaveResult.SNAPSHOT_FAILED)

    def release(self) -> None:
        """Free all snapshots. A newer checkpoint must have been committed."""
        self._free_parts(SaveResult.CHECKPOINT_COMMITTED)

    def _free_parts(self, result: SaveResult) -> None:
        freed_names = parts_to_free(
            result,
            inherited=self._inherited_names,
            committed=[self._part_name(buffer, role) for buffer, role in self._parts if buffer != self._write_buffer],
            attempted=[self._part_name(buffer, role) for buffer, role in self._parts if buffer == self._write_buffer],
        )
        if freed_names:
            self._ask_agent(DROP_SNAPSHOTS, freed_names)
        self._inherited_names = [name for name in self._inherited_names if name not in freed_names]
        self._parts = {key: part for key, part in self._parts.items() if self._part_name(*key) not in freed_names}
        self._copies = []

    def _ensure_part(self, role: str, size: int) -> SnapshotPart:
        """Return the write buffer's part for a role. Allocate a new part if the part is missing or too small."""
        key = (self._write_buffer, role)
        if key not in self._parts or len(self._parts[key].bytes) < size:
            self._parts.pop(key, None)
            require_memory(size * len(self._ranks_on_node))  # The node's other ranks are allocating at the same time.
            try:
                with open(open_memory_file("raylaunch-snapshot"), "r+b") as file:
                    file.truncate(size + SLACK_BYTES)
                    memfd_path = f"/proc/{os.getpid()}/fd/{file.fileno()}"
                    if not self._ask_agent(KEEP_SNAPSHOT, [self._part_name(*key), memfd_path]):
                        raise NoMemoryError("a node's agent doesn't answer, or can't open a rank's memory")
                    self._parts[key] = SnapshotPart(file.fileno())
            except OSError as error:
                raise NoMemoryError(str(error)) from error
        return self._parts[key]

    def _part_name(self, buffer: int, role: str) -> str:
        """Return the name under which the agent keeps a part. `_writer_generation` and `_writer_rank` parse it."""
        return f"{self._name}.{self._generation}-{self._ordinal}.{self._peers.rank}.{buffer}.{role}"

    def _ask_agent(self, request: str, value: object) -> bool:
        return ask_agent(self._directory, f"{request} {json.dumps(value)}", AGENT_TIMEOUT)

    # -- loading -----------------------------------------------------------------------------------------------------

    def gather_labels(self) -> list[PartLabel]:
        """Collect, remember and return the labels of the sealed parts on all nodes. All ranks must call this method."""
        labels_by_rank = self._peers.gather([label for label, _ in self._assigned_parts()])
        self._labels = [label for labels in labels_by_rank for label in labels]
        return self._labels

    def open_snapshot(self, snapshot: SnapshotId, describer: TensorDescriber) -> tuple[bytes, Callable[..., None]]:
        """Verify a snapshot, and return its pickled structure and a function that fills tensors from it.

        All ranks must call this method, and then the returned function.

        Raises:
            UnreadableError: The intact parts don't form a complete snapshot.
        """
        parts = {label: part for label, part in self._assigned_parts() if label.snapshot == snapshot}
        local_metadata = {}
        for label, part in parts.items():
            metadata = part.read()
            if metadata is not None:
                local_metadata[label] = metadata
        metadata_by_rank = self._peers.gather(local_metadata)
        intact_labels = {label for rank_metadata in metadata_by_rank for label in rank_metadata}
        if not is_complete(intact_labels):
            raise UnreadableError("its checksum is wrong")

        sources = self._index_chunks(metadata_by_rank)

        # After a change of the world size, all ranks use the structure that rank 0 saved.
        saved_rank = self._peers.rank if snapshot.world_size == self._peers.size else 0
        structure_label = PartLabel.for_rank_part(snapshot, saved_rank)
        structure = next(
            rank_metadata[structure_label].structure
            for rank_metadata in metadata_by_rank
            if structure_label in rank_metadata
        )
        return structure, functools.partial(self._fill, sources, describer)

    def _index_chunks(self, metadata_by_rank: list[dict[PartLabel, PartMetadata]]) -> _ChunkIndex:
        """Choose a source for each non-empty chunk, preferring sources on this node."""

        def preference(rank: int) -> tuple[bool, int]:
            # The distance differs for each reader, which spreads the requests over the remote sources.
            distance = (rank - self._peers.rank) % self._peers.size
            return rank in self._ranks_on_node, distance

        # The preferred sources come last, and overwrite the other sources of the same chunk.
        sources: _ChunkIndex = defaultdict(dict)
        for rank in sorted(range(self._peers.size), key=preference):
            for label, metadata in metadata_by_rank[rank].items():
                for chunk in metadata.chunks:
                    if 0 not in chunk.sizes:
                        sources[chunk.leaf.key][chunk.offsets] = ChunkSource(rank=rank, label=label, chunk=chunk)
        return sources

    def read_structure(self, snapshot: SnapshotId) -> bytes:
        """Return the pickled structure that rank 0 saved, without reading tensors. All ranks must call this method."""
        structure_label = PartLabel.for_rank_part(snapshot, rank=0)
        structure = b""
        for label, part in self._assigned_parts():
            if label == structure_label:
                # A damaged part may raise any error. The structure then stays empty, and the caller detects the damage
                # when it tries to unpickle the result.
                with contextlib.suppress(Exception):
                    structure = part.read_unchecked().structure
        return max(self._peers.gather(structure))  # Any non-empty structure is greater than b"".

    def free_obsolete_parts(self, snapshot: SnapshotId | None) -> None:
        """Free the parts of earlier generations, except the parts that another restart would need.

        Call `gather_labels` first.

        Args:
            snapshot: The snapshot that was loaded, or None.
        """
        kept_snapshots = snapshots_to_keep(self._labels, snapshot)
        labels = {name: part.label() for name, part in self._earlier_parts.items()}
        self._inherited_names = [
            name for name, label in labels.items() if label is not None and label.snapshot in kept_snapshots
        ]
        self._labels = []
        # Unmap the parts. Otherwise, forked DataLoader workers would keep them allocated for the whole generation.
        self._earlier_parts = {}

        obsolete_names = list(labels.keys() - self._inherited_names)
        if obsolete_names:
            self._ask_agent(DROP_SNAPSHOTS, obsolete_names)

    def _fill(self, sources: _ChunkIndex, describer: TensorDescriber, targets: dict[str, torch.Tensor]) -> None:
        """Copy the saved chunks into the target tensors. All ranks must call this method."""
        peers = self._peers
        parts = {part.label(): part for part in self._earlier_parts.values()}
        copies = _plan_copies(sources, describer, targets)

        # Start sending the chunks that other nodes need. A message's tag is its index in the receiver's requests.
        remote_sources = [copy.source for copy in copies if copy.source.rank not in self._ranks_on_node]
        transfers = []
        for receiver, requests in enumerate(peers.gather(remote_sources)):
            for tag, source in enumerate(requests):
                if source.rank == peers.rank:
                    chunk_bytes = raw_bytes(parts[source.label].view(source.chunk))
                    transfers.append(peers.send(chunk_bytes, receiver, tag))

        tags = itertools.count()
        for source, region, target in copies:
            if source.rank in self._ranks_on_node:
                saved_tensor = parts[source.label].view(source.chunk)
            else:
                leaf = source.chunk.leaf
                saved_tensor = torch.empty_strided(source.chunk.sizes, leaf.strides, dtype=leaf.dtype, device="cpu")
                peers.receive(raw_bytes(saved_tensor), source.rank, next(tags))
            target.copy_(saved_tensor[region])

        for transfer in transfers:
            transfer.wait()

    def _assigned_parts(self) -> list[tuple[PartLabel, SnapshotPart]]:
        """Return this rank's share of the sealed parts that earlier generations have left on this node.

        This rank verifies the checksums of these parts, and sends their chunks to the other nodes that need them.
        """
        labeled_parts = []
        for name in sorted(self._loadable_names):
            if _writer_rank(name) % len(self._ranks_on_node) != self._local_rank:
                continue
            part = self._earlier_parts[name]
            label = part.label()
            if label is not None:
                labeled_parts.append((label, part))
        return labeled_parts

    def _open_earlier_parts(self) -> Iterator[tuple[str, SnapshotPart]]:
        """Map the parts that the agent already holds for this State, and yield each part with its name."""
        for path in sorted(Path(self._directory, SNAPSHOTS).glob(f"{self._name}.*")):
            # This rank may have been replaced while it was stalled. Skip the parts of later generations, so that it
            # can't free their snapshots.
            if _writer_generation(path.name) <= self._generation:
                with contextlib.suppress(OSError):
                    yield path.name, SnapshotPart.open(path)


def require_memory(size: int) -> None:
    """Raise `NoMemoryError` if allocating `size` bytes would leave less than a tenth of the node's memory free.

    Allocations of up to `SLACK_BYTES` are always allowed.
    """
    available, total = free_memory()
    if size > available - total / 10 and size > SLACK_BYTES:
        raise NoMemoryError(f"a copy needs {size / 1e9:.2f} GB on a node that has {available / 1e9:.2f} GB left")


def _writer_generation(part_name: str) -> int:
    generation_and_ordinal = part_name.split(".")[1]
    return int(generation_and_ordinal.partition("-")[0])


def _writer_rank(part_name: str) -> int:
    return int(part_name.split(".")[2])


def _plan_copies(
    sources: _ChunkIndex, describer: TensorDescriber, targets: dict[str, torch.Tensor]
) -> list[_PlannedCopy]:
    """Return the copies that fill the targets. Raise `StateError` if the saved chunks don't cover a target."""
    copies = []
    for key, tensor in targets.items():
        local = local_shard(tensor)
        offsets = describer.offsets(tensor)
        covered_elements = 0
        for source in sources[key].values():
            overlap = _overlap(source.chunk, offsets, local.shape)
            if overlap is not None:
                target = local[overlap.in_local]
                copies.append(_PlannedCopy(source=source, region=overlap.in_saved, target=target))
                covered_elements += target.numel()
        if covered_elements != local.numel():
            raise StateError(f"the saved shards don't cover the tensor {key}")
    return copies


def _overlap(chunk: StoredChunk, offsets: tuple[int, ...], sizes: torch.Size) -> _Overlap | None:
    """Intersect a saved chunk with the local shard that has these offsets and sizes. Return None if disjoint."""
    saved_slices = []
    local_slices = []
    for saved_start, saved_size, local_start, local_size in zip(
        chunk.offsets, chunk.sizes, offsets, sizes, strict=True
    ):
        start = max(saved_start, local_start)
        end = min(saved_start + saved_size, local_start + local_size)
        if start >= end:
            return None
        saved_slices.append(slice(start - saved_start, end - saved_start))
        local_slices.append(slice(start - local_start, end - local_start))
    return _Overlap(in_saved=tuple(saved_slices), in_local=tuple(local_slices))
