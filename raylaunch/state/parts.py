"""A part of a snapshot: a memfd with raw bytes.

    header | the tensors' bytes | the pickled table of chunks, and the structure

The header is cleared before anything else is written, and sealed last. Its checksum covers everything, so a part is
either whole or recognised as damaged, whenever its writer was killed. A memfd doesn't depend on the size of /dev/shm.
"""

from __future__ import annotations

import io
import math
import mmap
import os
import pickle
import struct
import zlib
from pathlib import Path
from typing import NamedTuple

import torch

from raylaunch.state.candidates import Label, Snapshot
from raylaunch.state.gpus import Copier
from raylaunch.state.tensors import Chunk, Leaf

HEADER_BYTES = 128
#: The label, the position of the table, and the size. Then the checksum.
_FIELDS, _CHECKSUM = struct.Struct("9q"), struct.Struct("q")
_ALIGNMENT = 64


class StoredChunk(NamedTuple):
    """Where a chunk lies in its tensor, and in its part."""

    leaf: Leaf
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    position: int


class Layout:
    """Where chunks lie in a part. `previous` saves pickling the table if that hasn't changed."""

    def __init__(self, chunks: list[Chunk], previous: Layout | None) -> None:
        self.rows: list[StoredChunk] = []
        self.table_at = HEADER_BYTES
        for chunk in chunks:
            self.rows.append(StoredChunk(chunk.leaf, chunk.offsets, tuple(chunk.tensor.shape), self.table_at))
            self.table_at += -(-chunk.tensor.nbytes // _ALIGNMENT) * _ALIGNMENT
        self.table: bytes = previous.table if previous and previous.rows == self.rows else pickle.dumps(self.rows)

    def size(self, structure: bytes) -> int:
        """Return the size of a part with this structure, in bytes."""
        return self.table_at + len(self.table) + len(structure)


class Part:
    """A mapped memfd. It stays mapped while this object or one of its tensors exists."""

    def __init__(self, descriptor: int) -> None:
        self._map = mmap.mmap(descriptor, 0)
        self.bytes = torch.frombuffer(self._map, dtype=torch.uint8)
        self.copier = Copier(self.bytes)
        self._views: list[torch.Tensor] = []
        self._table = b""
        #: Where the table begins and the contents end, after `fill`.
        self._table_at = self.size = 0

    @classmethod
    def open(cls, path: Path) -> Part:
        """Map a part that the agent holds. Raises OSError."""
        descriptor = os.open(path, os.O_RDWR)
        try:
            return cls(descriptor)
        finally:
            os.close(descriptor)

    def view(self, row: StoredChunk) -> torch.Tensor:
        """Return a chunk, without a copy."""
        size = math.prod(row.sizes) * row.leaf.dtype.itemsize
        return (
            self.bytes[row.position : row.position + size].view(row.leaf.dtype).as_strided(row.sizes, row.leaf.strides)
        )

    def clear(self) -> None:
        """Mark the part as unfinished."""
        self._map[:HEADER_BYTES] = bytes(HEADER_BYTES)

    def fill(self, chunks: list[Chunk], layout: Layout, structure: bytes) -> list[Chunk]:
        """Copy chunks into the part, which must be large enough. Returns the copies."""
        self.clear()
        if layout.table != self._table:
            self._table, self._views = layout.table, [self.view(row) for row in layout.rows]
        self.copier.copy(self._views, [chunk.tensor for chunk in chunks])
        self._table_at, self.size = layout.table_at, layout.size(structure)
        self._map[self._table_at : self.size] = layout.table + structure
        return [chunk._replace(tensor=view) for view, chunk in zip(self._views, chunks, strict=True)]

    def seal(self, label: Label) -> None:
        """Mark the filled part as finished."""
        fields = _FIELDS.pack(*label.snapshot, *label[1:], self._table_at, self.size)
        header = fields + _CHECKSUM.pack(self._checksum(fields, self.size))
        self._map[: len(header)] = header

    def label(self) -> Label | None:
        """Return the label of a sealed part, or None."""
        *snapshot, node_rank, index, parts, _, size = _FIELDS.unpack_from(self._map)
        return Label(Snapshot(*snapshot), node_rank, index, parts) if size else None

    def read(self) -> tuple[list[StoredChunk], bytes] | None:
        """Return the table and the structure, or None if the part is damaged."""
        fields = self._map[: _FIELDS.size]
        size = _FIELDS.unpack(fields)[-1]
        if _CHECKSUM.unpack_from(self._map, _FIELDS.size) != (self._checksum(fields, size),):
            return None
        return self.read_unchecked()

    def read_unchecked(self) -> tuple[list[StoredChunk], bytes]:
        """Return the table and the structure of a sealed part, without the checksum, which reads all tensors."""
        table_at, size = _FIELDS.unpack_from(self._map)[-2:]
        rest = io.BytesIO(self._map[table_at:size])
        return pickle.load(rest), rest.read()  # noqa: S301 - by a rank of this run

    def _checksum(self, fields: bytes, size: int) -> int:
        return zlib.crc32(memoryview(self._map)[HEADER_BYTES:size], zlib.crc32(fields))
