"""Writes and reads *records*: the complete files of `torch.save` in which DCP stores each chunk.

A record is an uncompressed zip archive. For a small tensor, torch spends far more time on the archive than on the
values, and for a large tensor, `torch.load` needs a temporary copy. However, the records of tensors with the same
dtype, shape and strides differ only in their values and in checksums. So torch writes or parses an example of each
layout, and the other records follow that example (ADR 32). `files.py` uses the writer, and `reader.py` the reader.
"""

from __future__ import annotations

import collections
import contextlib
import io
import random
import struct
import sys
import zipfile
from collections.abc import Hashable
from typing import Any, NamedTuple, cast

import torch
from zlib_ng.zlib_ng import crc32

from raylaunch.state._entries.tensors import dense_strides, memory_of
from raylaunch.state._saving.checkpoints.hints import populate

#: Up to this size, a template is faster than `torch.save`.
SMALL_TENSOR_BYTES = 1 << 20
#: A template costs as much as several calls of `torch.save`, so a layout gets one only after this many tensors.
SAVES_BEFORE_TEMPLATE = 4
#: The fixed part of a zip entry's local header. It ends with the lengths of the name and of the padding.
_LOCAL_HEADER = struct.Struct("<26xHH")
_CRC = struct.Struct("<I")
#: The entry of a record that contains the tensor's values.
_VALUES = "data/0"


class RecordWriter:
    """Appends records to a stream."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._counts: collections.Counter[Hashable] = collections.Counter()
        self._templates: dict[Hashable, _Template] = {}

    def write(self, tensor: torch.Tensor) -> None:
        """Write a tensor that is in host memory."""
        if not (tensor.nbytes and _is_dense(tensor)):
            tensor = tensor.clone()
        if 0 < tensor.nbytes <= SMALL_TENSOR_BYTES:
            layout = _layout(tensor)
            self._counts[layout] += 1
            if self._counts[layout] == SAVES_BEFORE_TEMPLATE + 1:
                self._templates[layout] = _Template(_borrow(tensor))
            if layout in self._templates and self._templates[layout].is_correct:
                self._stream.write(self._templates[layout].record(memory_of(tensor)))
                return
        torch.save(_borrow(tensor) if tensor.nbytes else tensor, self._stream)


class _Template:
    """Produces the records of one layout, by replacing the values and their CRC-32 in a record of `torch.save`.

    Attributes:
        is_correct: Whether zipfile and `torch.load` have accepted a trial record, and have found its values.
    """

    def __init__(self, example: torch.Tensor) -> None:
        file = io.BytesIO()
        torch.save(example, file)
        offset, entry = _find_entry(file, _VALUES)
        self._header = file.getvalue()[:offset]
        self._trailer = bytearray(file.getvalue()[offset + entry.file_size :])
        # The CRC-32 follows the signature of the data descriptor, and is 30 bytes before the name in the directory.
        self._crc_offsets = (4, self._trailer.rindex(entry.filename.encode()) - 30)

        self.is_correct = False
        values = random.Random(0).randbytes(example.nbytes)  # noqa: S311 - any bytes will do
        trial = self.record(values)
        with contextlib.suppress(RuntimeError, zipfile.BadZipFile), zipfile.ZipFile(io.BytesIO(trial)) as archive:
            loaded = _load(io.BytesIO(trial))
            # No reader checks the data descriptor, so compare both places with the example's CRC-32.
            places = [offset + entry.file_size + crc_offset for crc_offset in self._crc_offsets]
            has_crcs = all(_CRC.unpack_from(file.getvalue(), place) == (entry.CRC,) for place in places)
            has_values = _layout(loaded) == _layout(example) and _is_dense(loaded) and memory_of(loaded) == values
            self.is_correct = has_crcs and has_values and archive.testzip() is None

    def record(self, values: bytes | memoryview) -> bytes:
        crc = crc32(values)
        for offset in self._crc_offsets:
            _CRC.pack_into(self._trailer, offset, crc)
        return b"".join((self._header, values, self._trailer))


class _Example(NamedTuple):
    #: The bytes before the values. They include the tensor's pickle, so equal headers mean equal layouts.
    header: bytes
    #: The record's tensor on the meta device, or None if only `torch.load` can interpret the values.
    tensor: torch.Tensor | None


class RecordReader:
    """Reads records from seekable streams, if possible directly into their targets."""

    def __init__(self) -> None:
        self._examples: dict[int, list[_Example]] = collections.defaultdict(list)

    def read(self, stream: Any, span: range, *, out: torch.Tensor | None) -> torch.Tensor:
        """Return the tensor of the record in a byte range. The result is `out` if that tensor has the saved layout."""
        saved = self._seek_values(stream, span).tensor
        if saved is None:
            return _load(_Window(stream, span))
        if out is None or not out.is_cpu or _layout(out) != _layout(saved):
            out = torch.empty_strided(saved.shape, saved.stride(), dtype=saved.dtype, device="cpu")
            populate(out)
        stream.readinto(memory_of(out))
        torch.autograd.graph.increment_version(out)  # As after `copy_`, autograd must notice the change.
        return out

    def _seek_values(self, stream: Any, span: range) -> _Example:
        """Return the example that matches a record, and leave the stream at the record's values."""
        examples = self._examples[len(span)]
        for example in examples:
            stream.seek(span.start)
            if stream.read(len(example.header)) == example.header:
                return example

        record: Any = _Window(stream, span)
        with torch.serialization.skip_data():
            tensor = _load(record)
        offset, entry = _find_entry(record, _VALUES)
        # `ZipFile.read` would need the archive's CRC-32, which `set_crc32_options(False)` omits. A checkpoint's stream
        # has verified every byte by its own checksums.
        byte_order_offset, byte_order_entry = _find_entry(record, "byteorder")
        record.seek(byte_order_offset)
        byte_order = record.read(byte_order_entry.compress_size)
        has_only_values = entry.compress_size == entry.file_size == tensor.nbytes
        is_direct = has_only_values and byte_order == sys.byteorder.encode() and _is_dense(tensor)
        record.seek(0)
        examples.append(_Example(header=record.read(offset), tensor=tensor.to("meta") if is_direct else None))
        return examples[-1]


class _Window(io.RawIOBase):
    """A byte range of a stream."""

    def __init__(self, stream: Any, span: range) -> None:
        self._stream = stream
        self._span = span
        stream.seek(span.start)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origin = (self._span.start, self._stream.tell(), self._span.stop)[whence]
        return int(self._stream.seek(origin + offset)) - self._span.start

    def readinto(self, buffer: Any) -> int:
        return int(self._stream.readinto(memoryview(buffer)[: self._span.stop - self._stream.tell()]))


def _load(record: Any) -> torch.Tensor:
    # A program may have made `mmap` the default, which needs a path.
    return cast("torch.Tensor", torch.load(record, map_location="cpu", weights_only=True, mmap=False))


def _layout(tensor: torch.Tensor) -> tuple[Hashable, ...]:
    return tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj(), tensor.is_neg()


def _is_dense(tensor: torch.Tensor) -> bool:
    """Return whether a tensor's values are simply the bytes of its memory, without gaps or repetitions."""
    is_plain = not (tensor.is_conj() or tensor.is_neg())
    return is_plain and dense_strides(tensor.shape, tensor.stride()) == tensor.stride()


def _borrow(tensor: torch.Tensor) -> torch.Tensor:
    """Return an alias of a dense tensor, with a storage that covers just its memory. Keep the original alive.

    `torch.save` writes the whole storage of a view. It also holds that storage in a reference cycle (torch 2.9), so the
    host copies of a GPU's tensors would pile up if the storage owned the memory.
    """
    return torch.frombuffer(memory_of(tensor), dtype=tensor.dtype).as_strided(tensor.shape, tensor.stride())


def _find_entry(record: Any, name: str) -> tuple[int, zipfile.ZipInfo]:
    """Return the offset of an entry's contents in a record, and the entry's description."""
    with zipfile.ZipFile(record) as archive:
        (entry,) = (entry for entry in archive.infolist() if entry.filename.endswith(f"/{name}"))
    record.seek(entry.header_offset)
    name_length, padding = _LOCAL_HEADER.unpack(record.read(_LOCAL_HEADER.size))
    return entry.header_offset + _LOCAL_HEADER.size + name_length + padding, entry
