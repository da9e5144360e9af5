"""The result of `StateContents.capture`, which the stores turn into a snapshot or a checkpoint."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch

from raylaunch.state._entries import tree
from raylaunch.state._entries.tensors import Chunk
from raylaunch.state._format import Definitions, Leaf, SmallTensor

#: State restores non-tensor values from the pickled structure. For users of `dcp.load`, a checkpoint also stores each
#: value under its own key. DCP takes 0.3 ms per value, so these copies are omitted if an entry has more than this many.
MAX_FLAT_VALUES = 1000
#: The replicated tensors of a checkpoint get one more writer for this many bytes.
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
    #: The first rank of this rank's stage, or None without a pipeline.
    stage: int | None

    def signature(self) -> int:
        """Return a checksum of the keys and shapes of the replicated tensors."""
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

    def checkpoint_share(self, index: int, world_size: int) -> list[Chunk]:
        """Return the replicated tensors that a rank writes into a checkpoint. Each rank has another `index`.

        Each rank later reads all of these tensors. If small tensors, such as Adam's step counts, were spread over all
        ranks, each rank would have to read from every file.
        """
        total = sum(chunk.tensor.nbytes for chunk in self.replicated)
        writer_count = min(world_size, total // BYTES_PER_WRITER + 1)
        return self.share(index, writer_count) if index < writer_count else []

    def without_tensors(self) -> CapturedState:
        """Return a copy that doesn't keep the training's tensors alive, but has the same signature."""
        empty_tensor = torch.empty(0, device="cpu")
        replicated = [chunk._replace(tensor=empty_tensor) for chunk in self.replicated]
        return replace(self, replicated=replicated, rank_local=[], skipped={})

    def flat_entries(self, rank: int) -> Iterator[tuple[str, tree.KeyPath, object]]:
        """Yield the key, the path and the value of each item that a rank lists for readers that use plain DCP.

        Rank 0 lists its entries, and the first rank of each later stage adds the tensors of its modules. A `Leaf`
        replaces each tensor. If a tensor is stored under another key, as a tied weight is, `Leaf.key` is that key.
        """
        if rank not in (0, self.stage):
            return
        for name, node in tree.loads(self.structure, self.definitions).entries.items():
            items = list(tree.flatten({name: node}))
            non_tensor_count = sum(not isinstance(value, Leaf) for _, value in items)
            has_gaps = non_tensor_count > MAX_FLAT_VALUES
            for (key, value), path in zip(items, tree.key_paths((name,), node), strict=True):
                if isinstance(value, Leaf):
                    is_listed = rank == 0 or not value.key.startswith("raylaunch.")
                else:
                    is_listed = rank == 0 and not has_gaps
                if is_listed:
                    # A reader may lack raylaunch, and `torch.load` refuses unknown classes by default.
                    plain_value = value.values if isinstance(value, SmallTensor) else value
                    yield key, tuple(map(str, path)) if has_gaps else path, plain_value
