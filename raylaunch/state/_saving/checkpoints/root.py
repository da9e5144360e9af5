"""File operations under the path of a `State`.

This module avoids fsspec's `rm`, `mv`, `cp` and `cat`, because those methods treat a path as a glob pattern.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import hashlib
import math
import os
import posixpath
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePosixPath
from pickle import PickleError
from typing import Any, NamedTuple, TypeVar

from fsspec.implementations.local import LocalFileSystem

from raylaunch._deadlines import Deadline
from raylaunch._files import UNSUPPORTED, replace_file
from raylaunch._internal.failures.errors import CheckpointError
from raylaunch.state._run.urls import open_file_system
from raylaunch.state._saving.checkpoints.checksums import ChecksumError

T = TypeVar("T")

#: The pauses between the attempts of an operation, in seconds. Their sum is the deadline for all attempts.
RETRY_SECONDS = (0.1, 0.4, 1.5, 4.0, 8.0, 8.0, 8.0)
_PROBE_TEXT = b"raylaunch.State checks that all ranks can use this path\n"
_FULL = (errno.ENOSPC, errno.EDQUOT)
#: The errors that last until somebody changes the storage.
_LASTING = (*UNSUPPORTED, *_FULL, errno.EFBIG, errno.EROFS, errno.ELOOP, errno.ENAMETOOLONG)
#: The exceptions that are the answer of a working storage, or a fault of the program. s3fs sets no `errno` in them.
_LASTING_TYPES = (
    *(FileNotFoundError, FileExistsError, NotADirectoryError, IsADirectoryError, PermissionError),
    *(ChecksumError, CheckpointError, PickleError, MemoryError, RuntimeError, TypeError, ValueError),
)
#: The HTTP statuses with which a working server refuses a request. Timeouts (408) and rate limits (429) pass.
_LASTING_STATUSES = (400, 401, 403, 404, 405, 411, 413)


def is_outage(error: BaseException) -> bool:
    """Return whether an error may pass by itself. Each file system has its own types for that, so most errors may."""
    error = _unwrapped(error)
    status = getattr(error, "status_code", None) or getattr(error, "code", None)  # Azure's SDK, and gcsfs
    # gcsfs 2026.12 reports the status 403 only in this text.
    is_refused = status in _LASTING_STATUSES or (type(error) is OSError and str(error).startswith("Forbidden: "))
    return not (is_refused or isinstance(error, _LASTING_TYPES) or getattr(error, "errno", None) in _LASTING)


def is_full(error: BaseException) -> bool:
    """Return whether an error means that the disk or the quota has no more room."""
    return getattr(_unwrapped(error), "errno", None) in _FULL


def _unwrapped(error: BaseException) -> BaseException:
    """Return the cause of a plain RuntimeError, in which adlfs 2026.8 wraps each error of an upload."""
    return error.__cause__ if type(error) is RuntimeError and error.__cause__ is not None else error


def retry(call: Callable[[], T], *, max_retries: int | None = None) -> T:
    """Call a function that uses the storage, and call it again after an error that doesn't prove damage.

    No attempt begins after the deadline. So if the function has already retried for that long, it isn't called again.
    `max_retries` limits the attempts after errors that aren't an outage.
    """
    deadline = Deadline(sum(RETRY_SECONDS) or math.inf)
    for retries, pause in enumerate(RETRY_SECONDS):
        try:
            return call()
        except ChecksumError:
            raise
        except Exception as error:  # The exception types depend on the file system.
            if deadline.has_passed or (max_retries is not None and retries >= max_retries and not is_outage(error)):
                raise
        time.sleep(min(pause, deadline.remaining))
    return call()


class DirectoryEntry(NamedTuple):
    """An item in a directory listing. A symbolic link never counts as a directory."""

    name: str
    is_directory: bool
    is_link: bool
    #: A file's ETag on S3. It is the MD5 digest of a small file, unless the bucket encrypts with keys of its own.
    etag: str = ""


class StorageRoot:
    """Accesses the files under a root directory or URL. The methods take paths relative to that root.

    On a local or mounted file system, the methods sync each new file or directory to disk before they return. Object
    stores provide that guarantee themselves.
    """

    def __init__(self, url: str) -> None:
        self._fs, self.root = open_file_system(url)
        self.is_local = isinstance(self._fs, LocalFileSystem)
        self._is_s3 = type(self._fs).__module__ == "s3fs.core"
        #: Whether the last request has failed in an outage.
        self._is_down = False
        if self._is_s3:
            from raylaunch.state._saving.checkpoints.s3 import S3Files  # s3fs is optional.

            self._fs = S3Files(self._request, **self._fs.storage_options)

    def _request(self, method: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Call a method of the file system. For S3, whose libraries' retries are off, retry it during an outage.

        An outage has one deadline. After it, each request gets a single attempt until the store answers again.
        Other stores keep the retries of their own libraries, and so does S3 behind a chained URL.
        """
        call = functools.partial(method, *args, **kwargs)
        was_down, self._is_down = self._is_down, False
        try:
            return retry(call, max_retries=0) if self._is_s3 and not was_down else call()
        except Exception as error:  # The exception types depend on the file system.
            self._is_down = is_outage(error)
            raise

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
            details = self._request(self._fs.ls, path, detail=True)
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

    def entries_below(self, prefix: str) -> dict[str, list[DirectoryEntry]]:
        """List the files of all directories whose names have a prefix, by directory. S3 lists 1,000 in one request.

        Other file systems would list each directory in turn, so the result is empty there. It is also empty in one of
        Amazon's directory buckets, which refuse a prefix that doesn't end in a slash.
        """
        try:
            details = self._request(self._fs.find, self.root, prefix=prefix, detail=True) if self._is_s3 else {}
        except OSError as error:
            if error.errno != errno.EINVAL:  # s3fs gives this number to S3's `InvalidRequest`.
                raise
            details = {}
        entries: dict[str, list[DirectoryEntry]] = {}
        for path, detail in details.items():
            directory, name = posixpath.split(path.removeprefix(f"{self.root}/"))
            entry = DirectoryEntry(name=name, is_directory=False, is_link=False, etag=detail.get("ETag", ""))
            entries.setdefault(directory, []).append(entry)
        return entries

    def has_contents(self, directory: str, file: DirectoryEntry, data: bytes) -> bool:
        """Return whether a listed file contains exactly `data`. A matching ETag saves the request."""
        digest = hashlib.md5(data, usedforsecurity=False).hexdigest()
        return file.etag.strip('"') == digest or self.read(f"{directory}/{file.name}") == data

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
            return dict(self._request(self._fs.info, self._absolute_path(path)))
        except (FileNotFoundError, NotADirectoryError):
            return None

    def read(self, path: str, start: int | None = None, end: int | None = None) -> bytes:
        return bytes(self._request(self._fs.cat_file, self._absolute_path(path), start=start, end=end))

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
        replace_file(absolute_path, data, write=self._overwrite)
        self._sync_parent(absolute_path)

    def _overwrite(self, absolute_path: str, data: bytes) -> None:
        """Write a file that may exist. By default, Mountpoint for S3 opens only new files for writing."""
        path = absolute_path.removeprefix(f"{self.root}/")
        try:
            self.write(path, data)
        except (PermissionError, FileExistsError):
            self.remove_file(path)
            self.write(path, data)

    def try_operations(self, directory: str, name: str) -> None:
        """Create a directory and a file in it as a checkpoint does. Then list the file, and read a part of it."""
        path = posixpath.join(directory, name)
        self.make_directory(directory)
        self.write_atomically(path, _PROBE_TEXT)
        self.entries(directory)
        if self.read(path, 1, 9) != _PROBE_TEXT[1:9]:
            raise OSError(errno.ENOTSUP, f"the storage returns the wrong bytes for a range of {path}")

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
            self._request(self._fs.rm_file, self._absolute_path(path))

    def remove_directory(self, directory: str, *, first: str | None = None, last: str | None = None) -> None:
        """Remove a directory with its contents and its unfinished uploads, without following symbolic links.

        Args:
            directory: The directory, which must not be a symbolic link itself.
            first: The name of a file that is removed before all others.
            last: The name of a file that is removed only if all others are gone.
        """
        if self._is_s3:
            self._fs.abort_uploads(self._absolute_path(directory))
        for entry in sorted(self.entries(directory), key=lambda entry: (entry.name != first, entry.name == last)):
            path = f"{directory}/{entry.name}"
            if entry.is_directory:
                self.remove_directory(path)
            else:
                self.remove_file(path)
            if entry.name == first:
                self._sync_parent(self._absolute_path(path))
        if self.exists(directory):
            self._request(self._fs.rmdir, self._absolute_path(directory))
            # With Azure's hierarchical namespace, a directory is a blob, which adlfs's `rmdir` leaves in place.
            if not self.is_local and self.exists(directory):
                self.remove_file(directory)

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
            if error.errno not in UNSUPPORTED:
                raise
