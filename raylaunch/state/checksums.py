"""Streams that compute and verify a CRC-32 for each block of a file.

A rank reads only the parts of a checkpoint that it needs. With a checksum for each block, these parts are verified
while they are read, and no byte reaches an unpickler before it has been verified.
"""

from __future__ import annotations

import io
import json
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

BLOCK_BYTES = 1 << 20
#: The largest number of blocks that are requested at once. An object store takes long to answer each request.
BLOCKS_PER_REQUEST = 32
#: The number of verified blocks that a reader keeps. `torch.load` seeks to the end of each tensor, and back.
CACHED_BLOCKS = 4


class UnreadableError(Exception):
    """A snapshot or a checkpoint is damaged, so an older one is tried."""


class ChecksumError(Exception):
    """The contents of a file differ from the contents that were written."""


class FileChecksums(NamedTuple):
    """The size of a file in bytes, and the CRC-32 of each block."""

    size: int
    blocks: list[int]


class CommitMarker(NamedTuple):
    """The contents of a checkpoint's commit marker."""

    step: int
    files: dict[str, FileChecksums]

    def encode(self) -> bytes:
        """Return the manifest as a line of JSON, after a line with the checksum of that line."""
        body = json.dumps({"step": self.step, "files": self.files}).encode()
        return b"%08x\n%b" % (zlib.crc32(body), body)

    @classmethod
    def decode(cls, data: bytes) -> CommitMarker:
        """Return an encoded manifest. Raises `ChecksumError` if it is damaged."""
        checksum, _, body = data.partition(b"\n")
        if not body or checksum != b"%08x" % zlib.crc32(body):
            raise ChecksumError("the checksum of the commit marker is wrong")
        fields = json.loads(body)
        return cls(step=fields["step"], files={name: FileChecksums(*file) for name, file in fields["files"].items()})


class ChecksumWriter:
    """Writes to a file, and computes its checksums. The owner of the file flushes and closes it.

    Attributes:
        error: The first error of the file. `torch.save` replaces this error with one that doesn't name the cause.
    """

    def __init__(self, file: Any) -> None:
        self.error: Exception | None = None
        self._file = file
        self._size = 0
        self._blocks: list[int] = []

    def write(self, data: Any) -> int:
        """Append bytes to the file, and return their number."""
        view = memoryview(data)
        if not view.nbytes:
            return 0
        view = view.cast("B")
        try:
            self._file.write(view)
        except Exception as error:  # Each file system has errors of its own.
            self.error = self.error or error
            raise
        remaining = view
        while remaining:
            used = self._size % BLOCK_BYTES
            if not used:
                self._blocks.append(0)
            piece = remaining[: BLOCK_BYTES - used]
            self._blocks[-1] = zlib.crc32(piece, self._blocks[-1])
            self._size += len(piece)
            remaining = remaining[len(piece) :]
        return len(view)

    def tell(self) -> int:
        """Return the number of bytes that have been written."""
        return self._size

    def flush(self) -> None:
        """Do nothing. DCP calls this method after each tensor."""

    def close(self) -> None:
        """Do nothing. DCP calls this method before the file has been synced."""

    def checksums(self) -> FileChecksums:
        """Return the checksums of the bytes that have been written."""
        return FileChecksums(size=self._size, blocks=self._blocks)


class VerifyingReader(io.RawIOBase):
    """Reads a file in whole blocks, and raises `ChecksumError` instead of returning bytes of a damaged block.

    Args:
        name: The name of the file, for errors.
        checksums: The checksums that were computed when the file was written.
        read_range: A function that returns the bytes of the file from a start to an end.

    Attributes:
        error: The first error of a read. `torch.load` may replace this error with one that doesn't name the cause.
    """

    def __init__(self, name: str, checksums: FileChecksums, read_range: Callable[[int, int], bytes]) -> None:
        super().__init__()
        self.error: Exception | None = None
        self._name = name
        self._checksums = checksums
        self._read_range = read_range
        self._position = 0
        #: The verified blocks by index, in the order of their last use.
        self._cache: dict[int, memoryview] = {}

    def readable(self) -> bool:
        """Return True."""
        return True

    def seekable(self) -> bool:
        """Return True."""
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move to another position, and return that position."""
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._checksums.size}
        self._position = origins[whence] + offset
        return self._position

    def readinto(self, buffer: Any) -> int:
        """Fill a buffer, unless the file ends before, and return the number of bytes."""
        target = memoryview(buffer)
        start = self._position
        end = min(start + target.nbytes, self._checksums.size)
        while self._position < end:
            index, offset = divmod(self._position, BLOCK_BYTES)
            if index not in self._cache:
                try:
                    self._fetch(first=index, last=min((end - 1) // BLOCK_BYTES, index + BLOCKS_PER_REQUEST - 1))
                except Exception as error:  # Each file system has errors of its own.
                    self.error = self.error or error
                    raise
            self._cache[index] = self._cache.pop(index)
            piece = self._cache[index][offset : offset + end - self._position]
            filled = self._position - start
            target.cast("B")[filled : filled + len(piece)] = piece
            self._position += len(piece)
        return self._position - start

    def _fetch(self, *, first: int, last: int) -> None:
        self._cache = dict(list(self._cache.items())[-CACHED_BLOCKS:])
        start = first * BLOCK_BYTES
        end = min((last + 1) * BLOCK_BYTES, self._checksums.size)
        data = memoryview(self._read_range(start, end))
        if len(data) != end - start:
            raise ChecksumError(f"{self._name} is shorter than the {self._checksums.size} bytes that were written")
        for index in range(first, last + 1):
            offset = (index - first) * BLOCK_BYTES
            block = data[offset : offset + BLOCK_BYTES]
            if zlib.crc32(block) != self._checksums.blocks[index]:
                raise ChecksumError(f"the checksum of {self._name} is wrong in the block at byte {start + offset}")
            self._cache[index] = block
