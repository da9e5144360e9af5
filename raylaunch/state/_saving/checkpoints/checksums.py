"""Streams that compute and verify a CRC-32 for each block of a checkpoint file.

`files.py` creates these streams. A rank reads only the byte ranges that it needs, so it couldn't verify a
checksum of the whole file. With one checksum per block, each range is verified as it is read, and no unverified byte
reaches an unpickler.
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from typing import Any, NamedTuple

from zlib_ng.zlib_ng import crc32

from raylaunch.state._format import FORMAT_VERSION

BLOCK_BYTES = 1 << 20
#: The maximum size of a read request before it is rounded to whole blocks. Object stores have a high latency, but
#: glibc maps new pages for each buffer of 32 MB or more, which takes longer than the read itself.
BLOCKS_PER_REQUEST = 16
#: The number of verified blocks that a reader keeps. `torch.load` seeks to the end of each tensor, and back.
CACHED_BLOCKS = 4


class UnreadableError(Exception):
    """A snapshot or checkpoint is damaged. The caller should try the next older candidate."""


class ChecksumError(Exception):
    """A file is missing, or its size or contents differ from those that were written."""


class FileChecksums(NamedTuple):
    """The size of a file in bytes, and the CRC-32 of each block."""

    size: int
    blocks: list[int]


class CommitMarker(NamedTuple):
    """The contents of a checkpoint's commit marker."""

    step: int
    files: dict[str, FileChecksums]
    format_version: int = FORMAT_VERSION

    @property
    def has_other_format(self) -> bool:
        """Whether only another release can read the checkpoint. `files` is then empty."""
        return self.format_version != FORMAT_VERSION

    def encode(self) -> bytes:
        """Serialize the marker as two lines: the checksum of the JSON body, and then the body."""
        body = json.dumps({"format": self.format_version, "step": self.step, "files": self.files}).encode()
        return b"%08x\n%b" % (crc32(body), body)

    @classmethod
    def decode(cls, data: bytes) -> CommitMarker:
        """Parse the result of `encode`. Raise `ChecksumError` if the data is damaged."""
        checksum, _, body = data.partition(b"\n")
        if not body or checksum != b"%08x" % crc32(body):
            raise ChecksumError("the checksum of the commit marker is wrong")
        fields = json.loads(body)
        marker = cls(step=fields["step"], files={}, format_version=fields.get("format", 0))
        if marker.has_other_format:  # The other fields may have changed.
            return marker
        files = {name: FileChecksums(*size_and_blocks) for name, size_and_blocks in fields["files"].items()}
        return marker._replace(files=files)


class ChecksumWriter:
    """Writes to a file and computes its checksums. The caller is responsible for flushing and closing the file.

    Attributes:
        error: The first error that a write raised. It is kept because `torch.save` replaces it with an error that
            doesn't mention the cause.
    """

    def __init__(self, file: Any) -> None:
        self.error: Exception | None = None
        self._file = file
        self._size = 0
        self._blocks: list[int] = []

    def write(self, data: Any) -> int:
        view = memoryview(data)
        if not view.nbytes:
            return 0
        view = view.cast("B")

        remaining = view
        while remaining:
            offset_in_block = self._size % BLOCK_BYTES
            piece = remaining[: BLOCK_BYTES - offset_in_block]
            try:
                self._file.write(piece)  # A remote file copies all that it gets, so it never gets a whole tensor.
            except Exception as error:  # The exception types depend on the file system.
                self.error = self.error or error
                raise
            if not offset_in_block:
                self._blocks.append(0)
            self._blocks[-1] = crc32(piece, self._blocks[-1])
            self._size += len(piece)
            remaining = remaining[len(piece) :]
        return len(view)

    def tell(self) -> int:
        return self._size

    def flush(self) -> None:
        """Do nothing. `torch.save` calls this method after each tensor."""

    def checksums(self) -> FileChecksums:
        return FileChecksums(size=self._size, blocks=self._blocks)


class VerifyingReader(io.RawIOBase):
    """Reads a file in whole blocks, and raises `ChecksumError` instead of returning bytes of a damaged block.

    Args:
        name: The name of the file, for errors.
        checksums: The checksums that were computed when the file was written.
        read_range: A function that takes a start and an end offset, and returns that whole range of the file.
        needed_ranges: The byte ranges that will be read, in ascending order. Neighbors are fetched in one request.

    Attributes:
        error: The first error that a read raised. It is kept because `torch.load` may replace it with an error that
            doesn't mention the cause.
    """

    def __init__(
        self, name: str, checksums: FileChecksums, read_range: Callable[[int, int], bytes], needed_ranges: list[range]
    ) -> None:
        super().__init__()
        self.error: Exception | None = None
        self._name = name
        self._checksums = checksums
        self._read_range = read_range
        self._requests = _merge_ranges(needed_ranges)
        self._position = 0
        #: The verified blocks by index, in the order of their last use.
        self._cache: dict[int, memoryview] = {}

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._checksums.size}
        self._position = origins[whence] + offset
        return self._position

    def readinto(self, buffer: Any) -> int:
        """Read until the buffer is full or the file ends, and return the number of bytes read."""
        target = memoryview(buffer)
        start = self._position
        end = min(start + target.nbytes, self._checksums.size)
        while self._position < end:
            index, offset = divmod(self._position, BLOCK_BYTES)
            if index not in self._cache:
                request = self._request_for(range(self._position, end))
                try:
                    self._fetch(first=request[0] // BLOCK_BYTES, last=request[-1] // BLOCK_BYTES)
                except Exception as error:  # The exception types depend on the file system.
                    self.error = self.error or error
                    raise

            self._cache[index] = self._cache.pop(index)  # Mark the block as the most recently used.
            piece = self._cache[index][offset : offset + end - self._position]
            bytes_read = self._position - start
            target.cast("B")[bytes_read : bytes_read + len(piece)] = piece
            self._position += len(piece)
        return self._position - start

    def _request_for(self, missing: range) -> range:
        """Return a byte range to fetch, which contains at least the first missing byte."""
        max_bytes = BLOCKS_PER_REQUEST * BLOCK_BYTES
        for request in self._requests:
            if missing.start in request and len(request) <= max_bytes:
                return request
        return missing[:max_bytes]

    def _fetch(self, *, first: int, last: int) -> None:
        """Read, verify and cache the blocks from index `first` to index `last`, inclusive."""
        recent_blocks = list(self._cache.items())[-CACHED_BLOCKS:]
        self._cache = dict(recent_blocks)
        start = first * BLOCK_BYTES
        end = min((last + 1) * BLOCK_BYTES, self._checksums.size)
        data = memoryview(self._read_range(start, end))

        for index in range(first, last + 1):
            offset = (index - first) * BLOCK_BYTES
            block = data[offset : offset + BLOCK_BYTES]
            if crc32(block) != self._checksums.blocks[index]:
                raise ChecksumError(f"the checksum of {self._name} is wrong in the block at byte {start + offset}")
            self._cache[index] = block


def _merge_ranges(ranges: list[range]) -> list[range]:
    """Merge ascending byte ranges up to the size of a request. No merged range contains a block that isn't needed."""
    merged = ranges[:1]
    for current in ranges[1:]:
        union = range(merged[-1].start, current.stop)
        is_near = current.start - merged[-1].stop < BLOCK_BYTES
        if is_near and len(union) <= BLOCKS_PER_REQUEST * BLOCK_BYTES:
            merged[-1] = union
        else:
            merged.append(current)
    return merged
