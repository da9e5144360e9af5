"""Helpers for importing `preload`: in the node's forkserver, or in a worker that isn't a fork of it."""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import sys
from collections.abc import Iterator, Sequence

from raylaunch.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch.plugins.early_imports.rank_effects import watch_environ

#: The module that the first DDP model or optimizer of a process imports (torch 2.15).
DDP_MODULE = "torch._dynamo"


@contextlib.contextmanager
def gc_paused() -> Iterator[None]:
    """Pause the garbage collector for the imports in the block, and exempt their objects from later collections."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # otherwise a collection in a fork would copy every page
        gc.enable()


def add_code_path(paths: Sequence[str]) -> None:
    """Append the driver's import paths to sys.path, if they exist on this node."""
    sys.path += [path for path in paths if path not in sys.path and os.path.isdir(path)]


def import_ddp_module() -> None:
    """Import what DDP and optimizers need, if torch is imported (ADR 15). Ignore errors."""
    if "torch" in sys.modules:
        with contextlib.suppress(BaseException):
            importlib.import_module(DDP_MODULE)


def cannot_import(preload: Sequence[str], error: BaseException) -> str:
    """Return the message for a failed import."""
    return f"preload={list(preload)!r} can't be imported there: {type(error).__name__}: {error}"


def import_without_rank(name: str) -> str:
    """Import a module in a process that has no rank yet. Returns a rank's variable that it has read, or "".

    CUDA_VISIBLE_DEVICES doesn't count: torch reads it whenever a module asks whether there are GPUs.
    """
    watch_environ(True)
    try:
        importlib.import_module(name)
    finally:
        read = watch_environ(False)
    return min(read & GENERATION_VARIABLES.union(RANK_VARIABLES) - {"CUDA_VISIBLE_DEVICES"}, default="")
