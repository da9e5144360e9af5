"""Lets LightningCLI start again in a directory in which it has saved its configuration.

Its `SaveConfigCallback` raises an error if `config.yaml` exists. Unless the logger creates a new directory at each
start, every restart and every requeued job would fail on the file of the first start. Overwriting isn't safe either,
because the file may be the user's own. A different configuration therefore gets a name with a version, as a
checkpoint of `ModelCheckpoint` does.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterator
from typing import Any

from fsspec.core import url_to_fs

from raylaunch.integrations._attributes import missing_attributes
from raylaunch.integrations._common import warn_once
from raylaunch.integrations.lightning._files import exists
from raylaunch.integrations.lightning._support import CONFIG_CALLBACK_NAMES, find_callbacks


def choose_config_file(trainer: Any) -> None:
    """Give `SaveConfigCallback` a file that it may write, if its own exists. All ranks must call this.

    LightningCLI puts that callback after the user's callbacks, so its `setup` hook hasn't run yet.
    """
    for callback in find_callbacks(trainer, "SaveConfigCallback"):
        if missing_attributes(callback, *CONFIG_CALLBACK_NAMES):
            continue
        if callback.already_saved or callback.overwrite or not callback.save_to_log_dir:
            continue

        directory = trainer.log_dir  # This property broadcasts.
        is_taken = trainer.is_global_zero and exists(os.path.join(directory, callback.config_filename))
        name = trainer.strategy.broadcast(_writable_name(callback, directory=directory) if is_taken else None)
        if name is None:
            continue
        if name != callback.config_filename:
            warn_once(
                f"{callback.config_filename} in {directory} has other contents, so it stays as it is, and LightningCLI"
                f" saves its configuration as {name}",
                topic="configuration file",
            )
        callback.config_filename = name
        callback.overwrite = True
        callback.multifile = False  # The further files would replace existing files of the same names.


def _writable_name(callback: Any, *, directory: str) -> str:
    """Return the first of "config.yaml", "config-v1.yaml" and so on that is free, or has the same configuration."""
    contents = None
    with contextlib.suppress(TypeError):  # jsonargparse 5 lacks `skip_none`. Each start then gets a new file.
        contents = callback.parser.dump(callback.config, skip_none=False).encode()

    stem, extension = os.path.splitext(callback.config_filename)
    versioned_names = (f"{stem}-v{version}{extension}" for version in itertools.count(1))
    names: Iterator[str] = itertools.chain([callback.config_filename], versioned_names)
    return next(name for name in names if _is_free_or_equal(os.path.join(directory, name), contents=contents))


def _is_free_or_equal(url: str, *, contents: bytes | None) -> bool:
    filesystem, path = url_to_fs(url)
    return not exists(url) or filesystem.cat_file(path) == contents
