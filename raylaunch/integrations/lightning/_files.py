"""Lets `ModelCheckpoint` overwrite the checkpoints of steps that are repeated after a failure.

Suppose that `ModelCheckpoint` writes "last.ckpt" at step 100, a rank fails, and training resumes at step 99. At step
100, `ModelCheckpoint` would find the existing file and write "last-v1.ckpt", so "last.ckpt" would stay stale forever.
To prevent this, `FitHandler` records the step of each file, and hides stale files from `ModelCheckpoint`.

The module also contains the fsspec helpers that _fallback.py uses.
"""

from __future__ import annotations

import contextlib
import functools
import json
import zlib
from collections.abc import Callable, Iterator
from typing import Any

from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from raylaunch.integrations._calls import absolute_url
from raylaunch.integrations._common import warn_once
from raylaunch.integrations.lightning._support import find_callbacks, wrap_method
from raylaunch.state._framework import StorageRoot

#: The number of recent checkpoints that are recorded.
_MAX_RECORDED_FILES = 100
#: The number of bytes at the end of a checkpoint that identify it.
_DIGEST_BYTES = 65536


def exists(url: str) -> bool:
    """Return whether a file or a directory exists. Unlike fsspec's `exists`, this function propagates I/O errors."""
    filesystem, path = url_to_fs(url)
    try:
        filesystem.info(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def identify_request(user_path: Any, *, step: int) -> str | None:
    """Return a text that identifies the checkpoint that `ckpt_path` names, or None if there is no such checkpoint.

    A program may copy its checkpoint to a new place at each start, so a file is identified by its end, where a zip
    archive lists the checksums of its members. A sharded checkpoint is a directory, and is identified by its path.
    """
    if not user_path:
        return None
    # Only a CheckpointIO may know the protocol, or have the credentials. Other errors are raised, because they may not
    # last. The same checkpoint would then have two texts, and a requeued job would abandon its progress.
    with contextlib.suppress(PermissionError, ValueError):
        filesystem, path = url_to_fs(str(user_path))
        if exists(str(user_path)) and filesystem.isfile(path):
            return f"step {step} with the digest {zlib.crc32(filesystem.cat_file(path, start=-_DIGEST_BYTES))}"
    return f"step {step} in {absolute_url(user_path)}"


def is_last_checkpoint(trainer: Any, user_path: Any) -> bool:
    """Return whether Lightning may have derived a path from `ckpt_path="last"` before any hook ran."""
    callbacks = find_callbacks(trainer, "ModelCheckpoint")
    prefixes = [f"{absolute_url(str(callback.dirpath))}/{callback.CHECKPOINT_NAME_LAST}" for callback in callbacks]
    return bool(user_path) and absolute_url(user_path).startswith(tuple(prefixes))


def read_json(url: str) -> Any:
    """Return the contents of a JSON file, or None if the file doesn't exist."""
    filesystem, file = url_to_fs(url)
    return json.loads(filesystem.cat_file(file)) if exists(url) else None


def write_json(url: str, value: Any) -> None:
    """Write a JSON file under a temporary name and rename it, so that readers never see a partial file."""
    filesystem, file = url_to_fs(url)
    directory = file.rpartition("/")[0]
    filesystem.makedirs(directory, exist_ok=True)
    if isinstance(filesystem, LocalFileSystem):  # This may be a mounted bucket, which can't rename.
        StorageRoot(directory).write_atomically(file.rpartition("/")[2], json.dumps(value).encode())
        return
    filesystem.pipe_file(f"{file}.partial", json.dumps(value).encode())
    filesystem.mv(f"{file}.partial", file)


class CheckpointNames:
    """Records the step at which each Lightning checkpoint is written. All ranks must call each method together.

    Storage errors of any type are ignored. Without the record, a name may get a suffix, and no file is the newest.
    """

    def __init__(self, trainer: Any, path: str) -> None:
        self._trainer = trainer
        self._record_url = f"{path}/lightning/files.json"
        self._steps_by_url: dict[str, int] = {}
        #: The files that were written after the resumed step and haven't been overwritten yet.
        self._stale_urls: set[str] = set()

    def record(self, filepath: Any) -> None:
        """Record a checkpoint that is about to be written."""
        url = absolute_url(filepath)
        self._stale_urls.discard(url)
        # Remove any existing key first, so that the URL moves to the end of the dict.
        self._steps_by_url.pop(url, None)
        self._steps_by_url[url] = self._trainer.global_step
        recent_files = list(self._steps_by_url.items())[-_MAX_RECORDED_FILES:]
        self._steps_by_url = dict(recent_files)

        if self._trainer.is_global_zero:
            with self._warning_on_failure():
                write_json(self._record_url, self._steps_by_url)

    def is_newest(self, user_path: Any) -> bool:
        """Return whether the saved training has written a file, and has no checkpoint of a later step."""
        is_newest = False
        if self._trainer.is_global_zero and user_path:
            with self._warning_on_failure():
                steps = read_json(self._record_url) or {}
                step = steps.get(absolute_url(user_path))
                # A file is recorded before it is written, so it may be missing after a failure.
                is_newest = step is not None and not any(exists(url) for url in steps if steps[url] > step)
        return bool(self._trainer.strategy.broadcast(is_newest))

    def allow_overwriting_stale_files(self, undo: contextlib.ExitStack, *, resumed_step: int) -> None:
        """Let `ModelCheckpoint` overwrite the files that were written after `resumed_step`.

        Call this after restoring the callbacks, because a file in a callback's `best_k_models` must not count as stale.
        """
        steps = None
        if self._trainer.is_global_zero:
            with self._warning_on_failure():
                steps = read_json(self._record_url)
        self._steps_by_url = self._trainer.strategy.broadcast(steps or {})

        self._stale_urls.update(url for url, step in self._steps_by_url.items() if step > resumed_step)
        for callback in find_callbacks(self._trainer, "ModelCheckpoint"):
            self._stale_urls.difference_update(absolute_url(path) for path in callback.best_k_models)
            wrap_method(undo, callback, "file_exists", functools.partial(_exists_and_is_not_stale, self._stale_urls))

    @contextlib.contextmanager
    def _warning_on_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # The exception types depend on the file system.
            warn_once(
                f"the list of Lightning's checkpoints, lightning/files.json, is inaccessible ({type(error).__name__})."
                " After a restart, ModelCheckpoint may therefore write last-v1.ckpt, and leave last.ckpt outdated."
                " Check the storage",
                topic="list of checkpoints",
            )


def _exists_and_is_not_stale(
    stale_urls: set[str], file_exists: Callable[..., bool], filepath: Any, trainer: Any
) -> bool:
    return file_exists(filepath, trainer) and absolute_url(filepath) not in stale_urls
