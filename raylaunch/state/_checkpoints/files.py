"""File operations under the path of a `State`, and the adapter through which DCP accesses a checkpoint's files.

`storage.py` uses the adapter because DCP's built-in file systems have several problems (torch 2.13). For a URL, DCP
creates the bucket if it is missing, calls the machine-wide `os.sync()` after each file, and fetches a 50 MB block
through s3fs to read a few bytes. For a local path, DCP syncs files without flushing them first, and never syncs a
directory.

This module avoids fsspec's `rm`, `mv`, `cp` and `cat`, because those methods treat a path as a glob pattern.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import io
import os
import posixpath
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import torch.distributed.checkpoint as dcp
from fsspec.implementations.local import LocalFileSystem
from torch.distributed.checkpoint.filesystem import FileSystemBase
from torch.distributed.checkpoint.storage import WriteResult

from raylaunch._internal.private_apis import torch_private
from raylaunch.state._checkpoints.checksums import ChecksumError, ChecksumWriter, FileChecksums, VerifyingReader
from raylaunch.state._checkpoints.urls import describe_error, open_file_system, without_password

if TYPE_CHECKING:
    from _typeshed import StrPath

T = TypeVar("T")

#: The pauses between the attempts to read a file of a checkpoint, in seconds.
RETRY_SECONDS = (0.1, 0.4, 1.5, 4.0, 8.0, 16.0)
#: The name of DCP's pickled index of a checkpoint.
METADATA = ".metadata"


def retry(read: Callable[[], T], *, max_retries: int | None = None) -> T:
    """Call a function that reads from storage, and call it again after any error that doesn't prove damage."""
    for pause in RETRY_SECONDS[:max_retries]:
        try:
            return read()
        except ChecksumError:
            raise
        except Exception:  # The exception types depend on the file system.
            time.sleep(pause)
    return read()


class DirectoryEntry(NamedTuple):
    """An item in a directory listing. A symbolic link never counts as a directory."""

    name: str
    is_directory: bool
    is_link: bool


class StorageRoot:
    """Accesses the files under a root directory or URL. The methods take paths relative to that root.

    On a local or mounted file system, the methods sync each new file or directory to disk before they return. Object
    stores provide that guarantee themselves.
    """

    def __init__(self, url: str) -> None:
        self._fs, self.root = open_file_system(url)
        self.is_local = isinstance(self._fs, LocalFileSystem)
        self._url = url

    @contextlib.contextmanager
    def hiding_password(self) -> Iterator[None]:
        """Remove the URL's password from any error raised in the block, because DCP logs the errors that it sees."""
        try:
            yield
        except ChecksumError:
            raise
        except Exception as error:
            if without_password(self._url) == self._url:
                raise
            raise OSError(describe_error(error, self._url)) from None

    def entries(self, directory: str = "") -> list[DirectoryEntry]:
        """List a directory. A missing directory counts as empty, because object stores don't distinguish the two."""
        path = self._absolute_path(directory)
        if self.is_local:  # fsspec fails at a symbolic link that it can't follow.
            with contextlib.suppress(FileNotFoundError, NotADirectoryError), os.scandir(path) as listing:
                return [
                    DirectoryEntry(
                        name=item.name,
                        is_directory=item.is_dir(follow_symlinks=False),
                        is_link=item.is_symlink(),
                    )
                    for item in listing
                ]
            return []

        try:
            details = self._fs.ls(path, detail=True)
        except FileNotFoundError:
            return []

        entries = []
        for detail in details:
            # Some tools create an object for the directory itself.
            if detail["name"].strip("/") == path.strip("/"):
                continue
            is_link = bool(detail.get("islink")) or detail["type"] == "link"
            name = posixpath.basename(detail["name"].rstrip("/"))
            is_directory = detail["type"] == "directory" and not is_link
            entries.append(DirectoryEntry(name=name, is_directory=is_directory, is_link=is_link))
        return entries

    def exists(self, path: str) -> bool:
        """Return whether a file exists.

        Unlike fsspec's `exists`, this method propagates I/O errors, so that an unreachable file doesn't look absent.
        """
        return self.info(path) is not None

    def refresh(self, path: str) -> None:
        """Open a file's directories. NFS would otherwise remember for up to a minute that a directory was missing."""
        if self.is_local:
            for directory in reversed(PurePosixPath(self._absolute_path(path)).parents):
                with contextlib.suppress(OSError):  # The directory may really be missing.
                    os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))

    def info(self, path: str) -> Mapping[str, Any] | None:
        """Return fsspec's description of a file, or None if the file doesn't exist."""
        try:
            return dict(self._fs.info(self._absolute_path(path)))
        except (FileNotFoundError, NotADirectoryError):
            return None

    def read(self, path: str, start: int | None = None, end: int | None = None) -> bytes:
        return bytes(self._fs.cat_file(self._absolute_path(path), start=start, end=end))

    @contextlib.contextmanager
    def create(self, path: str) -> Iterator[Any]:
        absolute_path = self._absolute_path(path)
        with self._fs.open(absolute_path, "wb") as file:
            yield file
            if self.is_local:
                file.flush()
                os.fsync(file.fileno())
        self._sync_parent(absolute_path)

    def write(self, path: str, data: bytes) -> None:
        with self.create(path) as file:
            file.write(data)

    def write_atomically(self, path: str, data: bytes) -> None:
        """Create a file that appears either completely or not at all. In an object store, every write is atomic."""
        if not self.is_local:
            self.write(path, data)
            return
        absolute_path = self._absolute_path(path)
        self.write(f"{path}.tmp", data)
        os.replace(f"{absolute_path}.tmp", absolute_path)
        self._sync_parent(absolute_path)

    def make_directory(self, directory: str = "") -> None:
        """Create a directory and its parents. In an object store, do nothing, so that no bucket is created."""
        path = self._absolute_path(directory)
        if not posixpath.isabs(path):  # A path in an object store starts with the bucket's name.
            return

        missing_paths = []
        ancestor = path
        while self.is_local and not os.path.exists(ancestor):
            missing_paths.append(ancestor)
            ancestor = os.path.dirname(ancestor)
        self._fs.makedirs(path, exist_ok=True)
        for created_path in missing_paths:
            self._sync_parent(created_path)

    def remove_file(self, path: str) -> None:
        """Remove a file or a symbolic link, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self._fs.rm_file(self._absolute_path(path))

    def remove_directory(self, directory: str, *, first: str | None = None, last: str | None = None) -> None:
        """Remove a directory with its contents, without following symbolic links.

        Args:
            directory: The directory, which must not be a symbolic link itself.
            first: The name of a file that is removed before all others.
            last: The name of a file that is removed only if all others are gone.
        """
        for entry in sorted(self.entries(directory), key=lambda entry: (entry.name != first, entry.name == last)):
            path = f"{directory}/{entry.name}"
            if entry.is_directory:
                self.remove_directory(path)
            else:
                self.remove_file(path)
            if entry.name == first:
                self._sync_parent(self._absolute_path(path))
        if self.exists(directory):
            self._fs.rmdir(self._absolute_path(directory))

    def _absolute_path(self, path: str) -> str:
        if path:
            return f"{self.root}/{path}"
        return self.root or "/"

    def _sync_parent(self, absolute_path: str) -> None:
        """Sync the directory that contains a path. Syncing only a file doesn't make its directory entry durable."""
        if not self.is_local:
            return
        try:
            descriptor = os.open(os.path.dirname(absolute_path), os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        except OSError as error:
            # Some network file systems can't sync a directory, and a parent of the root may be unreadable.
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.EACCES):
                raise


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
