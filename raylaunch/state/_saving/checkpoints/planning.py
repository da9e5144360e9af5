"""Decides which rank writes each chunk, and assembles DCP's metadata. `storage.py` passes the data between the ranks.

A large model on 512 ranks has a million chunks. With `dcp.save`, rank 0 handles several Python objects for each chunk
in each checkpoint, which takes minutes. This module avoids that work (ADR 32):

- The *plan* covers only the tensors, so it stays valid until the keys, dtypes or shapes of some rank change.
- The locations in the files change with each checkpoint. Each rank pickles its own locations, and rank 0 embeds these
  pickles in the metadata without parsing them.
"""

from __future__ import annotations

import collections
import functools
import math
import operator
import pickle
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple, cast

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import filesystem
from torch.distributed.checkpoint.metadata import MetadataIndex, TensorProperties
from torch.distributed.checkpoint.planner import TensorWriteData, WriteItem, WriteItemType

from raylaunch.state._entries.tensors import Chunk
from raylaunch.state._entries.tree import KeyPath
from raylaunch.state._saving.checkpoints.checksums import FileChecksums

#: Maps the key of each chunk that a rank writes to the aliases of that key.
Assignment = dict[str, list[str]]


class Region(NamedTuple):
    """The dtype and the shape of a full tensor, and the part of that tensor that a chunk covers."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]

    @classmethod
    def of(cls, chunk: Chunk) -> Region:
        leaf = chunk.leaf
        return cls(dtype=leaf.dtype, shape=leaf.shape, offsets=chunk.offsets, sizes=tuple(chunk.tensor.shape))

    def write_item(self, key: str) -> WriteItem:
        chunk = dcp.ChunkStorageMetadata(offsets=torch.Size(self.offsets), sizes=torch.Size(self.sizes))
        data = TensorWriteData(chunk=chunk, properties=TensorProperties(dtype=self.dtype), size=torch.Size(self.shape))
        return WriteItem(index=MetadataIndex(key, self.offsets), type=WriteItemType.SHARD, tensor_data=data)


class Offer(NamedTuple):
    """The chunks that one rank can write."""

    #: The keys are grouped, because thousands of chunks have only a few different regions.
    keys_by_region: dict[Region, list[str]]
    #: Maps each additional key of a shared tensor, such as a tied weight, to the key under which the tensor is stored.
    #: The data is stored only once, but `dcp.load` expects to find every key in the metadata.
    aliases: dict[str, str]


class Receipt(NamedTuple):
    """The description of the file that one rank has written."""

    #: The compressed pickle of this rank's part of `Metadata.storage_data`.
    locations: bytes
    #: The keys of the non-tensor values.
    value_keys: list[str]
    checksums: dict[str, FileChecksums]
    #: The path of each key in the entries, with which DCP rebuilds a nested state dict.
    paths: dict[str, KeyPath]

    @classmethod
    def of(
        cls,
        written: dict[MetadataIndex, Any],
        assignment: Assignment,
        checksums: dict[str, FileChecksums],
        paths: dict[str, KeyPath],
    ) -> Receipt:
        locations = dict(written)
        value_keys = []
        for index, location in written.items():
            if index.offset is None:
                value_keys.append(index.fqn)
            else:
                for alias in assignment[index.fqn]:
                    locations[MetadataIndex(alias, index.offset)] = location
        return cls(
            locations=zlib.compress(pickle.dumps(locations)), value_keys=value_keys, checksums=checksums, paths=paths
        )


def plan(offers: list[Offer]) -> tuple[list[Assignment], dict[str, dcp.TensorStorageMetadata]]:
    """Return the assignment of each rank, and DCP's description of each tensor. Raise an error if chunks don't fit."""
    holders: dict[str, dict[Region, tuple[int, ...]]] = collections.defaultdict(dict)
    aliases = {}
    for rank, offer in enumerate(offers):
        aliases.update(offer.aliases)
        for region, keys in offer.keys_by_region.items():
            for key in keys:
                holders[key][region] = (*holders[key].get(region, ()), rank)

    aliases_by_key = collections.defaultdict(list)
    for alias, key in aliases.items():
        if alias not in holders:
            aliases_by_key[key].append(alias)

    assignments: list[Assignment] = [{} for _ in offers]
    assigned_elements = [0] * len(offers)
    descriptions: dict[tuple[Region, ...], dcp.TensorStorageMetadata] = {}
    tensors = {}
    for key, ranks_by_region in holders.items():
        # If several ranks have the same chunk, as under HSDP, the rank with the least work writes it.
        for region, ranks in ranks_by_region.items():
            rank = min(ranks, key=assigned_elements.__getitem__)
            assignments[rank][key] = aliases_by_key[key]
            assigned_elements[rank] += math.prod(region.sizes)

        # Tensors that are sharded alike share one description, because DCP may compare all pairs of their chunks.
        regions = tuple(ranks_by_region)
        if regions not in descriptions:
            descriptions[regions] = _describe_tensor(key, regions)
        for name in (key, *aliases_by_key[key]):
            tensors[name] = descriptions[regions]
    return assignments, tensors


def _describe_tensor(key: str, regions: tuple[Region, ...]) -> dcp.TensorStorageMetadata:
    """Let DCP describe a tensor, and check that its chunks neither overlap nor leave a gap."""
    if len({(region.dtype, region.shape) for region in regions}) > 1:
        raise ValueError(f"the dtype or the shape of {key} differs between the ranks")
    items = [region.write_item(key) for region in regions]
    plans = [dcp.SavePlan(items), dcp.SavePlan([])]  # torch 2.13 looks for gaps only if there are several plans.
    _, metadata = dcp.DefaultSavePlanner(flatten_state_dict=False).create_global_plan(plans)
    return cast("dcp.TensorStorageMetadata", metadata.state_dict_metadata[key])


def pickle_metadata(tensors: dict[str, dcp.TensorStorageMetadata], receipts: list[Receipt]) -> bytes:
    """Return the contents of `.metadata`. Unpickling gives an ordinary `Metadata`, and doesn't need raylaunch."""
    values = {key: dcp.BytesStorageMetadata() for receipt in receipts for key in receipt.value_keys}
    locations_by_rank = [_Call(pickle.loads, _Call(zlib.decompress, receipt.locations)) for receipt in receipts]
    merged_locations = _Call(functools.reduce, operator.ior, locations_by_rank)
    paths: dict[str, KeyPath] = {key: (key,) for key in values | tensors}
    for receipt in receipts:
        paths.update(receipt.paths)
    metadata = dcp.Metadata(
        state_dict_metadata=values | tensors,
        planner_data=paths,
        storage_data=merged_locations,
        version=filesystem.CURRENT_DCP_VERSION,
    )
    return pickle.dumps(metadata)


class _Call:
    """An object that is unpickled as the result of a function call."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._function = function
        self._args = args

    def __reduce__(self) -> tuple[Any, ...]:
        return self._function, self._args
