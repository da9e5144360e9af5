"""Reads the values and tensors of one checkpoint for `storage.py`, each file from front to back in large requests."""

from __future__ import annotations

import collections
import io
import pickle
from collections.abc import Hashable, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import MetadataIndex

from raylaunch._internal.private_apis import torch_private
from raylaunch.state._entries.tensors import Overlap, TensorDescriber, find_overlap, local_shard
from raylaunch.state._saving.checkpoints.files import METADATA, CheckpointFiles
from raylaunch.state._saving.checkpoints.hints import populating
from raylaunch.state._saving.checkpoints.records import RecordReader


class _PlannedRead(NamedTuple):
    """The byte range of a saved chunk, and the local tensor that needs some of the chunk's elements."""

    span: range
    local: torch.Tensor
    overlap: Overlap


class CheckpointReader:
    """Parses a checkpoint's metadata once, and reads what the caller needs."""

    def __init__(self, directory: str, files: CheckpointFiles) -> None:
        self._directory = directory
        self._files = files
        data = self._read_bytes(METADATA, range(files.checksums[METADATA].size))
        self._metadata: dcp.Metadata = pickle.loads(data)  # noqa: S301 - a checkpoint is trusted, as by `dcp.load`

    def read_value(self, key: str) -> Any:
        """Return a saved value that isn't a tensor."""
        data = self._read_bytes(*self._locate(MetadataIndex(key)))
        return torch.load(io.BytesIO(data), weights_only=False, mmap=False)

    def fill(self, targets: Mapping[str, torch.Tensor]) -> None:
        """Fill tensors by their keys. A target's dtype, strides and sharding may differ from the saved ones."""
        records = RecordReader()
        for name, reads in self._plan(targets).items():
            reads.sort(key=lambda read: read.span.start)
            spans = [read.span for read in reads]
            whole_targets = [read.local for read in reads if read.overlap.is_whole]
            with populating(whole_targets), self._files.open(f"{self._directory}/{name}", spans) as stream:
                for span, local, overlap in reads:
                    saved = records.read(stream, span, out=local if overlap.is_whole else None)
                    if saved is not local:
                        local[overlap.in_local].copy_(saved[overlap.in_saved])
                    del saved  # The next read may need as much memory.

    def _plan(self, targets: Mapping[str, torch.Tensor]) -> dict[str, list[_PlannedRead]]:
        """Return the reads that fill the targets, by file name."""
        describer = TensorDescriber()
        reads = collections.defaultdict(list)
        # Tensors that are sharded alike share a description (see `planning.py`), so its chunks are searched only once.
        overlaps: dict[Hashable, list[tuple[torch.Size, Overlap]]] = {}
        for key, target in targets.items():
            saved = self._metadata.state_dict_metadata.get(key)
            if not isinstance(saved, dcp.TensorStorageMetadata) or saved.size != target.shape:
                raise ValueError(f"it has no tensor {key} of the shape {tuple(target.shape)}")
            local = local_shard(target)
            layout = describer.layout(target, local)
            if (id(saved), layout) not in overlaps:
                overlaps[id(saved), layout] = [
                    (chunk.offsets, overlap)
                    for chunk in saved.chunks
                    if (overlap := find_overlap(chunk.offsets, chunk.sizes, layout.offsets, local.shape))
                ]
            for offsets, overlap in overlaps[id(saved), layout]:
                name, span = self._locate(MetadataIndex(key, offsets))
                reads[name].append(_PlannedRead(span, local, overlap))
        return reads

    def _locate(self, index: MetadataIndex) -> tuple[str, range]:
        return torch_private.checkpoint_location(self._metadata.storage_data[index])

    def _read_bytes(self, name: str, span: range) -> bytes:
        with self._files.open(f"{self._directory}/{name}", [span]) as stream:
            stream.seek(span.start)
            return stream.read(len(span))
