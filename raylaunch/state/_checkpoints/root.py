"""File operations under the path of a `State`.

This module avoids fsspec's `rm`, `mv`, `cp` and `cat`, because those methods treat a path as a glob pattern.
"""

from __future__ import annotations

import contextlib
import errno
import os
import posixpath
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePosixPath
from typing import Any, NamedTuple, TypeVar

from fsspec.implementations.local import LocalFileSystem

from raylaunch.state._checkpoints.checksums import ChecksumError
from raylaunch.state._checkpoints.urls import describe_error, open_file_system, without_password

T = TypeVar("T")

#: The pauses between the attempts to read a file of a checkpoint, in seconds.
RETRY_SECONDS = (0.1, 0.4, 1.5, 4.0, 8.0, 16.0)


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
