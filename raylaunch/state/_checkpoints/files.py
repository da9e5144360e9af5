"""The adapter through which DCP accesses a checkpoint's files.

`storage.py` uses the adapter because DCP's built-in file systems have several problems (torch 2.13). For a URL, DCP
creates the bucket if it is missing, calls the machine-wide `os.sync()` after each file, and fetches a 50 MB block
through s3fs to read a few bytes. For a local path, DCP syncs files without flushing them first, and never syncs a
directory.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import os
import posixpath
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.filesystem import FileSystemBase
from torch.distributed.checkpoint.storage import WriteResult

from raylaunch._internal.private_apis import torch_private
from raylaunch.state._checkpoints.checksums import ChecksumError, ChecksumWriter, FileChecksums, VerifyingReader
from raylaunch.state._checkpoints.root import StorageRoot, retry

if TYPE_CHECKING:
    from _typeshed import StrPath

#: The name of DCP's pickled index of a checkpoint.
METADATA = ".metadata"


class CheckpointFiles(FileSystemBase):
    """The file system through which DCP accesses one checkpoint. Writes compute checksums, and reads verify them.

    DCP sees only relative paths, so neither the root nor a password gets into the checkpoint's metadata.

    Args:
        files: The root that contains the checkpoint.
        checksums: The checksums by file name, if the checkpoint exists already.

    Attributes:
        checksums: The given checksums, and the checksums of the files that this rank has written.
        needed_ranges: The byte ranges that DCP is about to read, in ascending order, by file name.
    """

    def __init__(self, files: StorageRoot, checksums: Mapping[str, FileChecksums] | None = None) -> None:
        self.checksums = dict(checksums or {})
        self.needed_ranges: dict[str, list[range]] = {}
        self._files = files
        #: The files that `write_items` keeps open, by path.
        self._streams: dict[str, ChecksumWriter] = {}
        self._open_files = contextlib.ExitStack()

    def attach(self, reader_or_writer: Any, directory: str) -> None:
        """Make a `FileSystemReader` or a `FileSystemWriter` use this file system."""
        reader_or_writer.fs = self
        reader_or_writer.path = directory

    def write_items(
        self, directory: str, items: list[dcp.WriteItem], *, planner: dcp.SavePlanner, rank: int
    ) -> list[WriteResult]:
        """Write and sync the file of one rank. The planner supplies the data of each item."""
        # To copy ahead, torch 2.13 synchronizes the training's CUDA stream, even for tensors in host memory.
        writer = dcp.FileSystemWriter(directory, sync_files=False, per_thread_copy_ahead=0)
        self.attach(writer, directory)
        self.mkdir(directory)  # NFS may not show rank 0's new directory yet.
        empty_plan = writer.prepare_global_plan([dcp.SavePlan([])] * (rank + 1))[rank]  # This call names the file.

        # torch 2.13 keeps the host copies of all tensors until `write_data` returns, so each item gets its own call.
        results = []
        with self._open_files:
            for item in items:
                results += writer.write_data(dataclasses.replace(empty_plan, items=[item]), planner).wait()
        return results

    def create_stream(self, path: StrPath, mode: str) -> Any:
        """Return a context manager that opens a file. A file for writing stays open until `write_items` returns."""
        path = os.fspath(path)
        if mode != "rb":
            if path not in self._streams:
                self._streams[path] = self._open_files.enter_context(self.create(path))
            return contextlib.nullcontext(self._streams[path])
        if posixpath.basename(path) == METADATA:  # The unpickler would request one block at a time.
            with self._open(path) as stream:
                return io.BytesIO(stream.read(self.checksums[METADATA].size))
        return self._open(path)

    @contextlib.contextmanager
    def create(self, path: str) -> Iterator[ChecksumWriter]:
        """Open a new file for writing. At the end of the block, sync the file and record its checksums."""
        with self._files.hiding_password(), self._files.create(path) as file:
            stream = ChecksumWriter(file)
            try:
                yield stream
            finally:
                if stream.error is not None:
                    raise stream.error
        self.checksums[posixpath.basename(path)] = stream.checksums()

    @contextlib.contextmanager
    def _open(self, path: str) -> Iterator[VerifyingReader]:
        name = posixpath.basename(path)

        def read_range(start: int, end: int) -> bytes:
            return retry(lambda: self._read_range(path, start, end))

        stream = VerifyingReader(name, self.checksums[name], read_range, self.needed_ranges.get(name, []))
        with self._files.hiding_password():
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

    def rename(self, path: StrPath, new_path: StrPath) -> None:
        """Raise an error, because an object store can't rename a file. Only `dcp.save` would call this method."""
        raise NotImplementedError

    def mkdir(self, path: StrPath) -> None:
        with self._files.hiding_password():
            self._files.make_directory(os.fspath(path))

    def exists(self, path: StrPath) -> bool:
        with self._files.hiding_password():
            return self._files.exists(os.fspath(path))

    def rm_file(self, path: StrPath) -> None:
        with self._files.hiding_password():
            self._files.remove_file(os.fspath(path))

    def concat_path(self, path: StrPath, suffix: str) -> str:
        return f"{path}/{suffix}"

    def init_path(self, path: StrPath) -> StrPath:
        return path

    @classmethod
    def validate_checkpoint_id(cls, _: StrPath) -> bool:
        return True


class CheckpointReader(dcp.FileSystemReader):
    """A DCP reader that parses the metadata once, and reads each file from front to back in large requests."""

    def __init__(self, directory: str, files: CheckpointFiles) -> None:
        super().__init__(directory)
        files.attach(self, directory)
        self._files = files
        self._metadata = super().read_metadata()  # `dcp.load` would hide the cause of an error.

    def read_metadata(self) -> dcp.Metadata:
        return self._metadata

    def prepare_local_plan(self, plan: dcp.LoadPlan) -> dcp.LoadPlan:
        """Sort the items by their locations, and announce these locations to the file system."""

        def locate(item: dcp.ReadItem) -> tuple[str, int, int]:
            return torch_private.checkpoint_location(self._metadata.storage_data[item.storage_index])

        items = sorted(plan.items, key=locate)
        self._files.needed_ranges = {}
        for name, start, end in map(locate, items):
            self._files.needed_ranges.setdefault(name, []).append(range(start, end))
        return dataclasses.replace(plan, items=items)
