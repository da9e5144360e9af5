"""Helpers for importing `preload`: in the node's forkserver, or in a worker that isn't a fork of it."""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import sys
from collections import Counter
from collections.abc import Iterator, Sequence

from raylaunch.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES

#: No library asks for this variable, which every worker has. So each read of it is a copy of the whole environment.
_CANARY = "RAYLAUNCH_RUN_ID"
#: A program may replace `os.environ`, as `mock.patch` does.
_ENVIRON = os.environ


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


class _WatchedEnviron(type(os.environ)):  # type: ignore[misc]
    """The class of `os.environ` while its reads are counted (ADR 22). `get`, `in` and `os.getenv` also end here."""

    reads: Counter[str]

    def __getitem__(self, name: str) -> str:
        self.reads[name] += 1
        value: str = super().__getitem__(name)
        return value


def watch_environ(watch: bool) -> set[str]:
    """Start or stop counting the reads of `os.environ`. Returns the variables that were read since the last call.

    A copy of the whole environment is no read of a variable: `datasets` 4 makes one, and doesn't use the rank.
    """
    reads, vars(_ENVIRON)["reads"] = vars(_ENVIRON).get("reads", Counter()), Counter()
    _ENVIRON.__class__ = _WatchedEnviron if watch else _WatchedEnviron.__base__
    counts = [(name, count) for name, count in list(reads.items()) if isinstance(name, str)]
    return {name for name, count in counts if count > reads[_CANARY] or os.fsencode(name) not in os.environb}
