"""Lets DCP read and write through one fsspec file system.

DCP's own choice for a URL (torch 2.13) creates a bucket that is missing, calls `os.sync()` for the whole machine after
each file, and fetches s3fs's block of 50 MB for a read of a few bytes.
"""

from __future__ import annotations

import os
from typing import Any

import fsspec
import torch.distributed.checkpoint as dcp
from fsspec.implementations.local import LocalFileSystem
from torch.distributed.checkpoint.filesystem import FileSystemBase

#: How far a read looks ahead, in bytes. `torch.load` seeks to the end of each tensor, and back.
READ_AHEAD_BYTES = 1 << 20


class Files(FileSystemBase):  # type: ignore[misc]
    """The file system of a folder or a URL. Apart from `reader` and `writer`, the methods are those that DCP needs."""

    def __init__(self, url: str) -> None:
        # Not a cached instance: a forked loader worker that uses fsspec would close those, with the rank's connections.
        self.fs, self.root = fsspec.url_to_fs(url, use_listings_cache=False, skip_instance_cache=True)
        self.is_local = isinstance(self.fs, LocalFileSystem)

    def reader(self, name: str) -> dcp.FileSystemReader:
        """Return a reader of the checkpoint with this name."""
        return self._attach(dcp.FileSystemReader(name), name)

    def writer(self, name: str) -> dcp.FileSystemWriter:
        """Return a writer of the checkpoint with this name."""
        return self._attach(dcp.FileSystemWriter(name, sync_files=self.is_local), name)

    def _attach(self, storage: Any, name: str) -> Any:
        storage.fs, storage.path = self, f"{self.root}/{name}"
        return storage

    def create_stream(self, path: str, mode: str) -> Any:
        """Open a file."""
        return self.fs.open(path, mode, block_size=READ_AHEAD_BYTES if mode == "rb" else None)

    def mkdir(self, path: str) -> None:
        """Create a folder and its parents, except in an object store, whose paths begin with a bucket."""
        if os.path.isabs(path):
            self.fs.makedirs(path, exist_ok=True)

    def concat_path(self, path: str, suffix: str) -> str:
        """Return the path of a file in a folder."""
        return f"{path}/{suffix}"

    def init_path(self, path: str) -> str:
        """Return the path unchanged."""
        return path

    def rename(self, path: str, new_path: str) -> None:
        """Rename a file."""
        self.fs.mv(path, new_path)

    def exists(self, path: str) -> bool:
        """Unlike fsspec's `exists`, raise other errors: a checkpoint that can't be reached must not look absent."""
        try:
            self.fs.info(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def rm_file(self, path: str) -> None:
        """Remove a file."""
        self.fs.rm_file(path)

    @classmethod
    def validate_checkpoint_id(cls, _: str) -> bool:
        """Accept any path."""
        return True
