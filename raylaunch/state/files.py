"""The files at the path of a `State`, and the adapter through which DCP reads and writes the files of one checkpoint.

DCP's own choice for a URL (torch 2.13) creates a bucket that is missing, calls `os.sync()` for the whole machine after
each file, and fetches s3fs's block of 50 MB for a read of a few bytes. For a folder, DCP syncs a file without flushing
it first, and never syncs a directory.

This module avoids `rm`, `mv`, `cp` and `cat` of fsspec, because those methods treat a path as a glob pattern.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import os
import posixpath
import time
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from fsspec.implementations.local import LocalFileSystem
from torch.distributed.checkpoint.filesystem import FileSystemBase

from raylaunch.state.checksums import ChecksumWriter, FileChecksums, VerifyingReader
from raylaunch.state.urls import describe_error, open_file_system, without_password

#: The pauses between the attempts to read a file, in seconds.
RETRY_SECONDS = (0.1, 0.4, 1.5)
#: The name of DCP's pickled index of a checkpoint.
METADATA = ".metadata"


class FolderEntry(NamedTuple):
    """An entry of a folder. A symbolic link never counts as a folder."""

    name: str
    is_folder: bool
    is_link: bool


class Files:
    """The files below a folder or a URL. The paths that the methods take are relative to that root.

    On a local or mounted file system, each method that creates something returns only when the result is on the disk.
    An object store gives that guarantee itself.
    """

    def __init__(self, url: str) -> None:
        self._fs, self.root = open_file_system(url)
        self.is_local = isinstance(self._fs, LocalFileSystem)
        self._url = url

    @contextlib.contextmanager
    def hiding_password(self) -> Iterator[None]:
        """Replace an error by one without the URL's password. DCP logs the errors that pass through it."""
        try:
            yield
        except Exception as error:
            if without_password(self._url) == self._url:
                raise
            raise OSError(describe_error(error, self._url)) from None

    def entries(self, folder: str = "") -> list[FolderEntry]:
        """Return the entries of a folder. A missing folder has none, because an object store has no empty folders."""
        path = self._absolute(folder)
        if self.is_local:  # fsspec fails at a symbolic link that it can't follow.
            with contextlib.suppress(FileNotFoundError), os.scandir(path) as found:
                return [
                    FolderEntry(
                        name=item.name,
                        is_folder=item.is_dir(follow_symlinks=False),
                        is_link=item.is_symlink(),
                    )
                    for item in found
                ]
            return []
        try:
            details = self._fs.ls(path, detail=True)
        except FileNotFoundError:
            return []
        entries = []
        for detail in details:
            if detail["name"].strip("/") == path.strip("/"):  # Some tools create an object for the folder itself.
                continue
            is_link = bool(detail.get("islink")) or detail["type"] == "link"
            name = posixpath.basename(detail["name"].rstrip("/"))
            entries.append(
                FolderEntry(name=name, is_folder=detail["type"] == "directory" and not is_link, is_link=is_link)
            )
        return entries

    def exists(self, path: str) -> bool:
        """Return whether a file exists. Unlike fsspec, raise other errors: an unreachable file must not look absent."""
        try:
            self._fs.info(self._absolute(path))
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def read(self, path: str, start: int | None = None, end: int | None = None) -> bytes:
        """Return the contents of a file, or a range of them. A read that fails is repeated a few times."""
        attempt = functools.partial(self._fs.cat_file, self._absolute(path), start=start, end=end)
        for pause in RETRY_SECONDS:
            try:
                return bytes(attempt())
            except FileNotFoundError:
                raise
            except Exception:  # Each file system has errors of its own.
                time.sleep(pause)
        return bytes(attempt())

    @contextlib.contextmanager
    def create(self, path: str) -> Iterator[Any]:
        """Open a new file for writing."""
        absolute = self._absolute(path)
        with self._fs.open(absolute, "wb") as file:
            yield file
            if self.is_local:
                file.flush()
                os.fsync(file.fileno())
        self._sync_parent(absolute)

    def write(self, path: str, data: bytes) -> None:
        """Create a file."""
        with self.create(path) as file:
            file.write(data)

    def write_atomically(self, path: str, data: bytes) -> None:
        """Create a file that appears with all of its contents, or not at all, as every object in a store does."""
        if not self.is_local:
            self.write(path, data)
            return
        absolute = self._absolute(path)
        self.write(f"{path}.tmp", data)
        os.replace(f"{absolute}.tmp", absolute)
        self._sync_parent(absolute)

    def make_folder(self, folder: str = "") -> None:
        """Create a folder and its parents, except in an object store, whose paths begin with a bucket."""
        path = self._absolute(folder)
        if not posixpath.isabs(path):
            return
        missing = []
        ancestor = path
        while self.is_local and not os.path.exists(ancestor):
            missing.append(ancestor)
            ancestor = os.path.dirname(ancestor)
        self._fs.makedirs(path, exist_ok=True)
        for created in missing:
            self._sync_parent(created)

    def remove_file(self, path: str) -> None:
        """Remove a file or a symbolic link, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self._fs.rm_file(self._absolute(path))

    def remove_folder(self, folder: str, *, first: str = "", last: str = "") -> None:
        """Remove a folder with its contents, without following symbolic links.

        Args:
            folder: The folder, which must not be a symbolic link itself.
            first: The name of a file that is removed before all others.
            last: The name of a file that is removed only if all others are gone.
        """
        for entry in sorted(self.entries(folder), key=lambda entry: (entry.name != first, entry.name == last)):
            path = f"{folder}/{entry.name}"
            if entry.is_folder:
                self.remove_folder(path)
            else:
                self.remove_file(path)
            if entry.name == first:
                self._sync_parent(self._absolute(path))
        if self.exists(folder):
            self._fs.rmdir(self._absolute(folder))

    def _absolute(self, path: str) -> str:
        return f"{self.root}/{path}" if path else self.root or "/"

    def _sync_parent(self, absolute: str) -> None:
        """Write the folder that contains a path to the disk. Syncing a file doesn't make its name durable."""
        if not self.is_local:
            return
        try:
            descriptor = os.open(os.path.dirname(absolute), os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        except OSError as error:
            # Some network file systems can't sync a folder, and a parent of the root may be unreadable.
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.EACCES):
                raise


class CheckpointFiles(FileSystemBase):  # type: ignore[misc]
    """The file system that DCP uses for one checkpoint. It computes checksums when writing, and verifies them on reads.

    DCP sees only relative paths, so neither the root nor a password gets into the checkpoint's metadata.

    Args:
        files: The root that contains the checkpoint.
        checksums: The checksums by file name, if the checkpoint exists already.

    Attributes:
        checksums: The given checksums, and those of the files that this rank has written.
    """

    def __init__(self, files: Files, checksums: Mapping[str, FileChecksums] | None = None) -> None:
        self.checksums = dict(checksums or {})
        self._files = files
        self._metadata: bytes | None = None
        #: DCP's temporary files stay in memory until they are renamed, because an object store can't rename a file.
        self._temporary: dict[str, io.BytesIO] = {}

    def attach(self, reader_or_writer: Any, folder: str) -> Any:
        """Make a `FileSystemReader` or a `FileSystemWriter` use this file system, and return it."""
        reader_or_writer.fs = self
        reader_or_writer.path = folder
        return reader_or_writer

    def preload_metadata(self, folder: str) -> None:
        """Read and verify DCP's metadata. DCP would read it again for each load, and would hide the cause of errors."""
        with self._open(f"{folder}/{METADATA}") as stream:
            self._metadata = stream.read(self.checksums[METADATA].size)

    def create_stream(self, path: str, mode: str) -> Any:
        """Return a context manager that opens a file."""
        if path.endswith(".tmp"):
            self._temporary[path] = io.BytesIO()
            return contextlib.nullcontext(self._temporary[path])
        if mode != "rb":
            return self._create(path)
        if self._metadata is not None and posixpath.basename(path) == METADATA:
            return io.BytesIO(self._metadata)
        return self._open(path)

    @contextlib.contextmanager
    def _create(self, path: str) -> Iterator[ChecksumWriter]:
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
        stream = VerifyingReader(name, self.checksums[name], functools.partial(self._files.read, path))
        with self._files.hiding_password():
            try:
                yield stream
            finally:
                if stream.error is not None:
                    raise stream.error

    def rename(self, path: str, new_path: str) -> None:
        """Write a temporary file under its final name."""
        with self._create(new_path) as stream:
            stream.write(self._temporary.pop(path).getvalue())

    def mkdir(self, path: str) -> None:
        """Create a folder."""
        with self._files.hiding_password():
            self._files.make_folder(path)

    def exists(self, path: str) -> bool:
        """Return whether a file exists."""
        with self._files.hiding_password():
            return self._files.exists(path)

    def rm_file(self, path: str) -> None:
        """Remove a file."""
        with self._files.hiding_password():
            self._files.remove_file(path)

    def concat_path(self, path: str, suffix: str) -> str:
        """Return the path of a file in a folder."""
        return f"{path}/{suffix}"

    def init_path(self, path: str) -> str:
        """Return the path unchanged."""
        return path

    @classmethod
    def validate_checkpoint_id(cls, _: str) -> bool:
        """Accept any path."""
        return True
