"""Keeps the names of Lightning's checkpoints the same when steps are repeated, and reads and writes small records.

`ModelCheckpoint` adds a suffix such as "-v1" if a file exists. A failure may cost a step whose checkpoint has been
written. Without this module, the stale file would then keep its name, even if that is "last.ckpt".
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
from collections.abc import Callable
from typing import Any

from fsspec.core import url_to_fs

from raylaunch.integrations.lightning.support import is_a, wrap_method

#: The number of recent checkpoints that are recorded.
_RECORDED_FILES = 100


def absolute(path: Any) -> str:
    """Return a URL as it is, and a local path as an absolute path."""
    return str(path) if "://" in str(path) else os.path.realpath(path)


def exists(url: str) -> bool:
    """Return whether a file or a folder exists."""
    filesystem, path = url_to_fs(url)
    return bool(filesystem.exists(path))


def read_json(url: str) -> Any:
    """Return the contents of a JSON file, or None if the file doesn't exist."""
    filesystem, file = url_to_fs(url)
    return json.loads(filesystem.cat_file(file)) if filesystem.exists(file) else None


def write_json(url: str, value: Any) -> None:
    """Replace a JSON file, so that no reader finds a part of it."""
    filesystem, file = url_to_fs(url)
    filesystem.makedirs(file.rpartition("/")[0], exist_ok=True)
    filesystem.pipe_file(f"{file}.partial", json.dumps(value).encode())
    filesystem.mv(f"{file}.partial", file)


class CheckpointNames:
    """Records the step at which a training writes each Lightning checkpoint. All ranks call each method together.

    Errors of the storage are ignored, whatever their type. Without the record, a file only gets a suffix.
    """

    def __init__(self, trainer: Any, path: str) -> None:
        self._trainer = trainer
        self._url = f"{path}/lightning/files.json"
        self._steps: dict[str, int] = {}
        #: The files that were written in steps that a failure has undone, and that haven't been replaced yet.
        self._lost: set[str] = set()

    def record(self, filepath: Any) -> None:
        """Record a checkpoint that is about to be written."""
        url = absolute(filepath)
        self._lost.discard(url)
        self._steps.pop(url, None)
        self._steps[url] = self._trainer.global_step
        self._steps = dict(list(self._steps.items())[-_RECORDED_FILES:])
        if self._trainer.is_global_zero:
            with contextlib.suppress(Exception):
                write_json(self._url, self._steps)

    def replace_lost(self, undo: contextlib.ExitStack, *, resumed_step: int) -> None:
        """Let `ModelCheckpoint` replace the files of the steps after `resumed_step`. Its state must be loaded."""
        steps = None
        if self._trainer.is_global_zero:
            with contextlib.suppress(Exception):
                steps = read_json(self._url)
        self._steps = self._trainer.strategy.broadcast(steps or {})
        self._lost.update(url for url, step in self._steps.items() if step > resumed_step)
        for callback in self._trainer.callbacks:
            if is_a(callback, "ModelCheckpoint"):
                self._lost.difference_update(absolute(path) for path in callback.best_k_models)
                wrap_method(undo, callback, "file_exists", functools.partial(_exists_unless_lost, self._lost))


def _exists_unless_lost(lost: set[str], file_exists: Callable[..., bool], filepath: Any, trainer: Any) -> bool:
    return file_exists(filepath, trainer) and absolute(filepath) not in lost
