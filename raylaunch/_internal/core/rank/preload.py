"""Helpers for importing modules before a process has a rank. Spares and the forkserver use them for `preload`.

Importing ahead of time is safe only if a module doesn't depend on the rank. A module that reads RANK during its import,
for example, would keep a wrong value. To detect this, the reads of `os.environ` are counted during the import.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import sys
from collections.abc import Collection, Iterator, Sequence
from importlib.machinery import PathFinder

from raylaunch._internal.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch._internal.core.system.environ_reads import watch_environ
from raylaunch._internal.own_code import PYTHON, library_of

#: Every worker of a function needs these packages.
_WORKER_PACKAGES = ("torch", "raylaunch")
#: The variables that the other modules in `preload` have read at the start of this process, each with such a module.
preload_readers: dict[str, str] = {}


@contextlib.contextmanager
def gc_paused() -> Iterator[None]:
    """Pause the garbage collector for the imports in the block, and exempt their objects from later collections."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # Otherwise a collection in a forked child would touch, and thereby copy, every memory page.
        gc.enable()


def set_import_path(entries: Sequence[str]) -> None:
    """Replace `sys.path`. If a new entry shadows a library that Ray has already imported, forget that library."""
    # Importing Ray 2.60 puts its own copies of psutil and colorama first on the driver's path.
    new_entries = [entry for entry in entries if entry not in sys.path and not entry.endswith("/ray/thirdparty_files")]
    sys.path[:] = entries
    shadowed = {name for entry in new_entries for name in shadowed_modules(entry, search_path=entries)}
    forget_modules(shadowed - sys.stdlib_module_names - {"psutil", "ray", "raylaunch"})


def shadowed_modules(directory: str, *, search_path: Sequence[str] = ()) -> list[str]:
    """Return the names of the imported modules that a new interpreter would load from `directory` instead.

    `search_path` is the interpreter's whole `sys.path`. By default, `directory` is taken to be the first entry.
    """
    try:
        file_stems = {entry.partition(".")[0] for entry in os.listdir(directory)}
    except OSError:
        return []

    imported_names = sys.modules.keys() - {"__main__"}
    shadowed = []
    for name in file_stems & imported_names:
        local_spec = PathFinder.find_spec(name, search_path or [directory])
        loaded_spec = getattr(sys.modules[name], "__spec__", None)
        if not local_spec or not local_spec.origin or not loaded_spec:
            continue
        both_are_files = local_spec.has_location and loaded_spec.has_location
        if both_are_files and os.path.realpath(local_spec.origin) != os.path.realpath(loaded_spec.origin):
            shadowed.append(name)
    return shadowed


def forget_modules(packages: Collection[str]) -> None:
    """Remove packages and their submodules from `sys.modules`, so that the next import searches for them again."""
    for name in list(sys.modules):
        if name.partition(".")[0] in packages:
            del sys.modules[name]


def describe_import_error(preload: Sequence[str], error: BaseException) -> str:
    return f"preload={list(preload)!r} can't be imported there: {type(error).__name__}: {error}"


def modules_for_start(preload: Sequence[str]) -> Iterator[str]:
    """Yield the modules in `preload` that a function's worker imports at its start.

    An installed package is left out, because the function may set the package's variables before its own import. Spares
    import such a package in the program's order instead (ADR 28).
    """
    for name in preload:
        package = name.partition(".")[0]
        library = library_of(getattr(PathFinder.find_spec(package), "origin", None) or "")
        if package in _WORKER_PACKAGES or library in (None, PYTHON):
            yield name


def import_without_rank(name: str) -> str | None:
    """Import a module, and return the name of a rank-specific variable that it read, or None if it read none.

    The result is "all variables" if the module's own package has searched the environment, as pydantic-settings does.

    CUDA_VISIBLE_DEVICES is ignored, because torch reads it whenever a module asks whether GPUs are available.
    """
    with watch_environ() as reads:
        importlib.import_module(name)

    package = name.partition(".")[0]
    if package not in _WORKER_PACKAGES:
        preload_readers.update(dict.fromkeys(reads.names(), name))
        if package in reads.searchers:
            return "all variables"
    rank_specific_variables = GENERATION_VARIABLES.union(RANK_VARIABLES) - {"CUDA_VISIBLE_DEVICES"}
    return min(reads.names() & rank_specific_variables, default=None)
