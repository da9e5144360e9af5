"""Lists what one rank contributes to a checkpoint, for `storage.py`. `planning.py` combines the offers of all ranks."""

from __future__ import annotations

import io
from typing import Any

import cloudpickle
import torch
from torch.distributed.checkpoint.metadata import MetadataIndex

from raylaunch.state._entries.capture import rank_key
from raylaunch.state._entries.captured import CapturedState
from raylaunch.state._entries.tensors import Chunk
from raylaunch.state._entries.tree import KeyPath
from raylaunch.state._format import Leaf
from raylaunch.state._saving.checkpoints.planning import Assignment, Offer, Region


class ChunkPlanner:
    """Lists the values and the chunks that one rank can write, and supplies their data."""

    def __init__(self, capture: CapturedState, chunks: list[Chunk], *, rank: int, world_size: int) -> None:
        # Drop empty shards, whose offsets may collide with those of other shards. Keep a tensor that is empty as a
        # whole, because its key must appear in the checkpoint.
        chunks = [chunk for chunk in chunks if chunk.tensor.numel() or 0 in chunk.leaf.shape]
        self._chunks = {chunk.leaf.key: chunk for chunk in chunks}
        self._values: dict[str, Any] = {rank_key(rank, "structure"): capture.structure}
        self._aliases: dict[str, str] = {}
        #: See `Receipt.paths`.
        self.paths: dict[str, KeyPath] = {}
        for key, path, value in capture.flat_entries(rank):
            self.paths[key] = path
            if not isinstance(value, Leaf):
                self._values[key] = value
            elif value.key != key:
                self._aliases[key] = value.key
        if rank == 0:
            self._values["raylaunch.step"] = capture.step
            self._values["raylaunch.world_size"] = world_size

    def offer(self) -> Offer:
        keys_by_region: dict[Region, list[str]] = {}
        for key, chunk in self._chunks.items():
            keys_by_region.setdefault(Region.of(chunk), []).append(key)
        return Offer(keys_by_region=keys_by_region, aliases=self._aliases)

    def items(self, assignment: Assignment) -> list[MetadataIndex]:
        tensors = [MetadataIndex(key, chunk.offsets) for key, chunk in self._chunks.items() if key in assignment]
        return [MetadataIndex(key) for key in self._values] + tensors

    def resolve_data(self, item: MetadataIndex) -> torch.Tensor | bytes:
        if item.offset is not None:
            return self._chunks[item.fqn].tensor.cpu()
        data = io.BytesIO()
        torch.save(self._values[item.fqn], data, pickle_module=cloudpickle)
        return data.getvalue()
