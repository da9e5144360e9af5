"""Makes a worker import each of the program's own modules as the run has first read it (ADR 62).

`install` adds a meta path finder, which lets Python's other finders locate a module, and then consults the node's
`SourceStore`. An unedited module keeps its usual loader and its cached bytecode. For an edited or deleted module, the
loader reads the store's copy instead of the file. The module's `__file__` is the same in both cases.

Tracebacks, `inspect`, TorchScript and Triton get a module's text from `linecache`, so `linecache` reads the copy too.
The disk caches of numba and joblib open a function's file themselves, so `disk_caches.py` leads them to the copy.

A child that `multiprocessing` spawns imports the program again, so the child installs the same finder.
"""

from __future__ import annotations

import importlib.util
import linecache
import multiprocessing.process
import multiprocessing.reduction
import operator
import os
import sys
import traceback
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

from raylaunch._internal.core.system.import_hooks import SpecObserver, when_imported
from raylaunch._internal.own_code import is_own_code
from raylaunch._internal.plugins.kept_sources import rank_configs
from raylaunch._internal.plugins.kept_sources.store import SourceStore, read_file
from raylaunch._internal.private_apis import disk_caches

#: A spawned child runs this program before it gets its parent's `sys.path`, which may be the only way to raylaunch.
_CHILD_PROGRAM = """
import sys
path = list(sys.path)
sys.path[:] = filter(None, path if package_parent in path else [package_parent, *path])
from raylaunch._internal.plugins.kept_sources import rank_modules
sys.path[:] = path
rank_modules.install(agent_directory)
rank_modules.prepare_run_path(script)
"""

#: The store of this process, or None if the run keeps no sources.
_store: SourceStore | None = None
#: The files that this process has imported, and for which `linecache` reads the copy, each with its copy.
_copy_paths: dict[str, str] = {}
#: The files for which this process has used a copy that differs from the file.
edited_paths: set[str] = set()


def install(agent_directory: str) -> None:
    """Import the program's modules through the store in an agent's directory, if there is a store."""
    global _store  # noqa: PLW0603 - The import system belongs to the whole process.
    store = SourceStore(agent_directory)
    if _store is None and store.directory.is_dir():
        _store = store
        _Finder(store)
        _cover_derived_loaders()
        _cover_linecache()
        rank_configs.install(store)
        # A spawned child unpickles its parent's key before it imports anything. Python has no hook for that moment.
        multiprocessing.reduction.register(type(multiprocessing.process.current_process().authkey), _reduce_key)


def kept_text(path: str) -> bytes | None:
    """Return the copy that takes the place of a file in the run of this worker, or None. Nothing new is kept."""
    agent_directory = os.environ.get("RAYLAUNCH_AGENT")
    store = SourceStore(agent_directory) if agent_directory else None
    return store.look_up(store.as_named(path)) if store else None


def use(path: str) -> bytes | None:
    """Keep a file that is about to run. Return the run's version if the file differs from it, and otherwise None."""
    if _store is None or not is_own_code(path):
        return None
    named_path = _store.as_named(path)
    if (text := _store.keep(named_path)) is None:
        return None
    _copy_paths[path] = _store.copy_path(named_path)
    linecache.cache.pop(path, None)
    if text == read_file(path):
        return None
    if not edited_paths:
        when_imported(disk_caches.JOBLIB_MODULE, lambda: disk_caches.redirect_joblib(_path_of_text))
        when_imported(disk_caches.NUMBA_MODULE, lambda: disk_caches.redirect_numba(_path_of_text))
    edited_paths.add(path)
    # Before Python 3.13, the default hook reads the files instead of `linecache`. torch later wraps the current hook.
    if sys.excepthook is sys.__excepthook__:
        sys.excepthook = traceback.print_exception
    _store.report_edit(named_path)
    return text


def _path_of_text(path: str) -> str:
    """Return the file with the text that this process has imported from a path."""
    return _copy_paths.get(path, path) if path in edited_paths else path  # A reload has read the edited file.


def prepare_run_path(script: str) -> None:
    """Make `runpy.run_path` run the kept version of a script. `multiprocessing` runs a child's main script that way."""
    if script.endswith(".py") and (text := use(script)) is not None:
        # `run_path` asks the finder of its argument for `__main__`, as it would for a directory.
        sys.path_importer_cache[script] = _ScriptFinder(script, text)


class _Finder(SpecObserver):
    """The meta path finder. The constructor installs it."""

    def __init__(self, store: SourceStore) -> None:
        super().__init__(lambda spec: _use_kept_text(spec.loader))
        self._store = store

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if target is not None:  # With `importlib.reload`, the program asks for the current text.
            file = getattr(target, "__file__", "")
            _copy_paths.pop(file, None)
            linecache.cache.pop(file, None)
            return None
        entries = [entry for entry in (sys.path if path is None else path) if isinstance(entry, str)]
        stems = [os.path.join(entry, name.rpartition(".")[2]) for entry in entries if is_own_code(entry)]
        if spec := self._find_deleted(name, stems, kind="own"):
            return spec
        spec = super().find_spec(name, path, target)
        if spec is not None and spec.loader is not None:
            return spec
        # Another machine's copy is the last resort, because this node may have the module in another place.
        return self._find_deleted(name, stems, kind="received") or spec or self._find_deleted_namespace(name, stems)

    def _find_deleted(self, name: str, stems: list[str], *, kind: str) -> ModuleSpec | None:
        """Return the spec of a module that the run has read, and that has since been deleted or moved."""
        for path in (stem + suffix for stem in stems for suffix in ("/__init__.py", ".py")):
            if self._store.is_deleted(path, kind=kind) and (spec := importlib.util.spec_from_file_location(name, path)):
                _use_kept_text(spec.loader)
                return spec
        return None

    def _find_deleted_namespace(self, name: str, stems: list[str]) -> ModuleSpec | None:
        """Return the spec of a deleted or moved package that had no `__init__.py`."""
        spec = ModuleSpec(name, loader=None)
        is_deleted = self._store.is_deleted
        folders = [stem for stem in stems if is_deleted(stem, kind="own") or is_deleted(stem, kind="received")]
        spec.submodule_search_locations = folders
        return spec if folders else None


class _ScriptFinder:
    """A path entry finder whose only module is a script's kept version, under the name `__main__`."""

    def __init__(self, script: str, text: bytes) -> None:
        self._script = script
        self._text = text

    def find_spec(self, name: str, target: ModuleType | None = None) -> ModuleSpec | None:  # noqa: ARG002
        if name != "__main__":
            return None
        loader = SourceFileLoader(name, self._script)
        _replace_text(loader, self._text)
        return importlib.util.spec_from_file_location(name, self._script, loader=loader)


def _cover_derived_loaders() -> None:
    """Make the subclasses of `SourceFileLoader` read the kept text too.

    The import hooks of jaxtyping and typeguard put their finders before all others, and use such subclasses.
    """
    initialize = SourceFileLoader.__init__

    def initialize_and_keep(loader: SourceFileLoader, fullname: str, path: str) -> None:
        initialize(loader, fullname, path)
        is_reload = fullname in sys.modules
        if type(loader) is not SourceFileLoader and isinstance(path, str) and not is_reload:
            _use_kept_text(loader)

    SourceFileLoader.__init__ = initialize_and_keep  # type: ignore[method-assign, assignment]


def _cover_linecache() -> None:
    """Make `linecache` read the copies on demand. Holding the lines of all modules would cost each rank memory."""
    read_lines = linecache.updatecache

    def updatecache(filename: str, module_globals: dict[str, Any] | None = None) -> list[str]:
        if filename in _copy_paths and (lines := read_lines(_copy_paths[filename])):
            # Without a modification time, `linecache.checkcache` keeps the entry.
            linecache.cache[filename] = (0, None, lines, filename)
            return lines
        return read_lines(filename, module_globals)

    linecache.updatecache = updatecache


def _use_kept_text(loader: Any) -> None:
    if isinstance(loader, SourceFileLoader) and (text := use(loader.path)) is not None:
        _replace_text(loader, text)


def _replace_text(loader: SourceFileLoader, text: bytes) -> None:
    """Make the loader of one module read `text`. The loader keeps its class, which libraries inspect (ADR 22)."""
    read_data = loader.get_data

    def get_data(path: str) -> bytes:
        return text if path == loader.path else read_data(path)

    def path_stats(path: str) -> NoReturn:
        """Keep the loader from reading or writing the cached bytecode, which belongs to the edited file."""
        raise OSError(f"{path} has been edited")

    vars(loader).update(get_data=get_data, path_stats=path_stats)


def _reduce_key(key: Any) -> tuple[Any, ...]:
    """Reduce the authentication key of `multiprocessing`, so that the child installs the finder while it unpickles."""
    return operator.getitem, ((_Reduced(key.__reduce__()), _Reduced((exec, (_CHILD_PROGRAM, _child_globals())))), 0)


def _child_globals() -> dict[str, str]:
    assert _store is not None, "only `install` registers the reducer"
    script = getattr(sys.modules["__main__"], "__file__", None)
    return {
        "package_parent": str(Path(__file__).parents[4]),
        "agent_directory": _store.agent_directory,
        "script": os.path.abspath(script) if script else "",
    }


class _Reduced:
    """An object that is pickled as the given reduce tuple."""

    def __init__(self, reduction: Any) -> None:
        self._reduction = reduction

    def __reduce__(self) -> Any:
        return self._reduction
