"""The result of `StateContents.capture`, which the stores turn into a snapshot or a checkpoint."""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace
from typing import Any

import torch

from raylaunch.state import tree
from raylaunch.state.format import Definitions, Leaf
from raylaunch.state.tensors import Chunk

#: State restores non-tensor values from the pickled structure. For users of `dcp.load`, a checkpoint also stores each
#: value under its own key. DCP takes 0.3 ms per value, so these copies are omitted if an entry has more than this many.
MAX_FLAT_VALUES = 1000
#: The replicated tensors of a checkpoint get one more writer for this many bytes (chosen).
BYTES_PER_WRITER = 32 << 20


@dataclass(kw_only=True)
class CapturedState:
    """The state of one rank between two steps. The chunks refer to the live training tensors, not to copies."""

    step: int
    #: The pickled `Structure`.
    structure: bytes
    #: The tensors that are equal on all ranks.
    replicated: list[Chunk]
    #: The tensors that may differ between the ranks: shards, module buffers, and the tensors in `per_rank`.
    rank_local: list[Chunk]
    #: The frozen parameters that `skip_frozen` omits, by key.
    skipped: dict[str, torch.Tensor]
    definitions: Definitions

    def signature(self) -> int:
        """Return a checksum of the keys and shapes of the replicated tensors.

        All ranks must have the same signature, because each rank computes on its own which replicated tensors it
        saves. If the ranks had different lists of tensors, some tensors might not be saved by any rank.
        """
        keys_and_shapes = [(chunk.leaf.key, chunk.leaf.shape) for chunk in self.replicated]
        return zlib.crc32(repr(keys_and_shapes).encode())

    def share(self, index: int, count: int) -> list[Chunk]:
        """Divide the replicated tensors into `count` shares of about equal size, and return the share `index`."""
        shares: list[list[Chunk]] = [[] for _ in range(count)]
        # Each chunk goes to the share that contains its middle byte. Adding 1 keeps the share's index below `count`.
        total = sum(chunk.tensor.nbytes for chunk in self.replicated) + 1
        position = 0
        for chunk in self.replicated:
            middle = position + chunk.tensor.nbytes // 2
            shares[middle * count // total].append(chunk)
            position += chunk.tensor.nbytes
        return shares[index]

    def checkpoint_share(self, rank: int, world_size: int) -> list[Chunk]:
        """Return the replicated tensors that a rank writes into a checkpoint.

        Each rank later reads all of these tensors. If small tensors, such as Adam's step counts, were spread over all
        ranks, each rank would have to read from every file.
        """
        total = sum(chunk.tensor.nbytes for chunk in self.replicated)
        writer_count = min(world_size, total // BYTES_PER_WRITER + 1)
        return self.share(rank, writer_count) if rank < writer_count else []

    def without_tensors(self) -> CapturedState:
        """Return a copy that doesn't keep the training's tensors alive, but has the same signature."""
        empty_tensor = torch.empty(0, device="cpu")
        replicated = [chunk._replace(tensor=empty_tensor) for chunk in self.replicated]
        return replace(self, replicated=replicated, rank_local=[], skipped={})

    def flat_entries(self) -> dict[str, Any]:
        """Return the entries as a flat dict with the keys that DCP would use. A `Leaf` replaces each tensor.

        If a tensor is stored under another key, as a tied weight is, its `Leaf.key` differs from its key in the dict.
        """
        flat: dict[str, Any] = {}
        for name, node in tree.loads(self.structure, self.definitions).entries.items():
            values = dict(tree.flatten({name: node}))
            leaves = {key: value for key, value in values.items() if isinstance(value, Leaf)}
            non_tensor_count = len(values) - len(leaves)
            flat.update(leaves if non_tensor_count > MAX_FLAT_VALUES else values)
        return flat
