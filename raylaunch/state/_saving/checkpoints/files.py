"""Writes the files of one checkpoint with checksums, and opens them for verified reading.

`storage.py` doesn't use DCP's file systems, because they have several problems (torch 2.13). For a URL, DCP creates the
bucket if it is missing, calls the machine-wide `os.sync()` after each file, and fetches a 50 MB block through s3fs to
read a few bytes. For a local path, DCP syncs files without flushing them first, and never syncs a directory.
"""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.distributed.checkpoint.metadata import MetadataIndex

from raylaunch._internal.private_apis import torch_private
from raylaunch.state._saving.checkpoints.checksums import ChecksumError, ChecksumWriter, FileChecksums, VerifyingReader
from raylaunch.state._saving.checkpoints.hints import EagerFile
from raylaunch.state._saving.checkpoints.records import RecordWriter
from raylaunch.state._saving.checkpoints.root import StorageRoot, retry

#: The name of DCP's pickled index of a checkpoint.
METADATA = ".metadata"


class CheckpointFiles:
    """The files of one checkpoint. Writes compute checksums, and reads verify them.

    Args:
        files: The root that contains the checkpoint.
        checksums: The checksums by file name, if the checkpoint exists already.

    Attributes:
        checksums: The given checksums, and the checksums of the files that this rank has written.
    """

    def __init__(self, files: StorageRoot, checksums: Mapping[str, FileChecksums] | None = None) -> None:
        self.checksums = dict(checksums or {})
        self._files = files

    def write_items(
        self,
        directory: str,
        items: list[MetadataIndex],
        *,
        resolve: Callable[[MetadataIndex], torch.Tensor | bytes],
        rank: int,
    ) -> dict[MetadataIndex, Any]:
        """Write and sync the file of one rank, and return its part of `Metadata.storage_data`.

        `resolve` supplies the data of one item at a time, so that only one temporary copy exists.
        """
        name = f"__{rank}_0.distcp"
        locations = {}
        self._files.make_directory(directory)  # NFS may not show rank 0's new directory yet.
        with self.create(f"{directory}/{name}") as stream:
            records = RecordWriter(stream)
            for item in items:
                start = stream.tell()
                data = resolve(item)
                if isinstance(data, bytes):
                    stream.write(data)
                else:
                    records.write(data)
                del data
                locations[item] = torch_private.new_checkpoint_location(name, range(start, stream.tell()))
        return locations

    @contextlib.contextmanager
    def create(self, path: str) -> Iterator[ChecksumWriter]:
        """Open a new file for writing. At the end of the block, sync the file and record its checksums."""
        with self._files.create(path) as file:
            stream = ChecksumWriter(EagerFile(file) if self._files.is_local else file)
            try:
                yield stream
            finally:
                if stream.error is not None:
                    raise stream.error
        self.checksums[posixpath.basename(path)] = stream.checksums()

    @contextlib.contextmanager
    def open(self, path: str, needed_ranges: list[range]) -> Iterator[VerifyingReader]:
        """Open a file, of which the caller will read these byte ranges in ascending order."""
        name = posixpath.basename(path)

        def read_range(start: int, end: int) -> bytes:
            return retry(lambda: self._read_range(path, start, end))

        stream = VerifyingReader(name, self.checksums[name], read_range, needed_ranges)
        try:
            yield stream
        finally:
            if stream.error is not None:
                raise stream.error

    def _read_range(self, path: str, start: int, end: int) -> bytes:
        """Return a whole byte range of a file. Raise `ChecksumError` only if the file is missing or has a wrong size.

        An error's type doesn't reveal its cause. For example, S3 rejects a range beyond the end of a truncated file.
        """
        try:
            data = self._files.read(path, start, end)
        except Exception:  # The exception types depend on the file system.
            self._check_size(path)
            raise
        if len(data) != end - start:
            self._check_size(path)
            raise OSError(f"the storage has returned {len(data)} of {end - start} bytes of {path}")
        return data

    def _check_size(self, path: str) -> None:
        directory, name = posixpath.split(path)
        info = self._files.info(path)
        if info is None:
            # If the whole checkpoint has vanished, its file system may only have been unmounted.
            if self._files.entries(directory):
                raise ChecksumError(f"{name} is missing")
        elif info["size"] != self.checksums[name].size:
            raise ChecksumError(f"{name} has {info['size']} bytes, but {self.checksums[name].size} were written")
