"""Makes a restart's set-up read each small configuration file as the run has first read it (ADR 62).

A rank's *set-up* lasts until its first step has finished. The files that it opens for reading go into the node's
`SourceStore`, and the set-up of a restart opens these copies. The run *releases* a file, and reads it as it is from
then on, once the program has written the file, or has read a changed text, as it does when it polls the file.

Any process may read a data set of small JSON files from a remote file system. So only the set-up looks at a file before
it is read. Later readings first ask the store, which is on the node's own disk.

`rank_modules.install` calls `install` in each worker and spawned child, and a rank calls `begin_setup`.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import io
import os
import pathlib
import pkgutil
import sys
from collections.abc import Callable
from typing import Any

from raylaunch._internal.own_code import is_own_code
from raylaunch._internal.plugins.kept_sources.store import SourceStore, location_of, read_file

SUFFIXES = (".yaml", ".yml", ".json", ".json5", ".jsonc", ".toml", ".ini", ".cfg", ".conf", ".gin")
#: Larger files, and the files after this number, are probably data. The driver holds all copies in its memory.
MAX_BYTES = 256 * 1024
MAX_FILES = 500
#: The functions of `os` that may change a file or a directory, with the names of their first parameters.
#: `shutil.rmtree` ends with `os.rmdir`.
_CHANGING_FUNCTIONS = {
    "open": ("path", "flags"),
    "remove": ("path",),
    "unlink": ("path",),
    "rmdir": ("path",),
    "rename": ("src", "dst"),
    "replace": ("src", "dst"),
}

#: The process of the rank. Its children use the copies, but add none.
_rank_pid: int | None = None
_has_stepped = False
#: The releases of the files that the current step has written, or None outside State's loop. A restart repeats a step
#: that hasn't finished, so the restart must see these files as that step has found them.
_unfinished_writes: list[Callable[[], None]] | None = None


def begin_setup() -> None:
    global _rank_pid  # noqa: PLW0603 - `open` belongs to the whole process.
    _rank_pid = os.getpid()


def end_setup() -> None:
    global _has_stepped  # noqa: PLW0603
    _has_stepped = True


def finish_writes(is_in_loop: bool | None = None) -> None:
    """Release the files that a finished step has written. State passes `is_in_loop` when its loop begins or ends."""
    global _unfinished_writes  # noqa: PLW0603
    while _unfinished_writes:
        _unfinished_writes.pop()()
    if is_in_loop is not None:
        _unfinished_writes = [] if is_in_loop else None


def install(store: SourceStore) -> None:
    """Lead this process's readings of configuration files through the store, and watch its writes."""
    builtins.open = io.open = _Open(store, "io:open")
    if "tarfile" in sys.modules:  # It extracts through a reference to `open` that it has taken at its import.
        vars(sys.modules["tarfile"])["bltn_open"] = builtins.open
    # An audit hook would see all writes, but Python calls it for every `id`, which doubles the time of `deepcopy`.
    for name in _CHANGING_FUNCTIONS:
        patch = _Change(store, f"os:{name}")
        if getattr(os, name) in os.supports_dir_fd:  # Libraries look for the function in this set.
            os.supports_dir_fd.add(patch)
        setattr(os, name, patch)
    if sys.version_info < (3, 11):  # This `pathlib` has its own references to the functions.
        for name in ("open", "unlink", "rmdir", "rename", "replace"):
            setattr(pathlib._NormalAccessor, name, getattr(io if name == "open" else os, name))  # type: ignore[attr-defined]  # noqa: SLF001


def _release_written(store: SourceStore, file: Any, *, is_opened: bool) -> None:
    """Release a file or a directory that the program is about to change."""
    if (path := _absolute_path(store, file, may_be_directory=not is_opened)) is None:
        return
    path = os.path.realpath(path) if is_opened else location_of(path)  # Only `open` follows a link.
    if _unfinished_writes is not None and os.getpid() == _rank_pid:
        _unfinished_writes.append(functools.partial(store.release, path))
    else:
        store.release(path)


def _absolute_path(
    store: SourceStore, file: Any, *, may_be_directory: bool = False, needs_copy: bool = False
) -> str | None:
    """Return the path of an existing file that the run may keep, or of a directory or a link above such files."""
    with contextlib.suppress(OSError, TypeError, ValueError):  # The program's own call reports a bad argument.
        name = os.fsdecode(file)
        leads_to_files = may_be_directory and (os.path.isdir(name) or os.path.islink(name))
        may_be_kept = name.endswith(SUFFIXES) and (not needs_copy or store.has_copy(name))
        if leads_to_files or (may_be_kept and os.path.isfile(name)):
            path = os.path.realpath(name)
            # The hidden folders of the home directory have caches, and credentials that other programs renew.
            is_excluded = path.startswith((store.agent_directory, os.path.realpath(os.path.expanduser("~")) + "/."))
            return str(pathlib.Path(name).absolute()) if is_own_code(path) and not is_excluded else None
    return None


class _Patch:
    """Replaces a built-in function. Like that function, and unlike a Python function, it doesn't become a method."""

    def __init__(self, store: SourceStore, name: str) -> None:
        self._store = store
        self._name = name
        self._function = pkgutil.resolve_name(name)
        functools.update_wrapper(self, self._function)  # type: ignore[arg-type]

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self._name,)  # The process that unpickles gets its own function.


class _Change(_Patch):
    """Replaces one of `_CHANGING_FUNCTIONS`."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        arguments = dict(zip(_CHANGING_FUNCTIONS[self._function.__name__], args, strict=False)) | kwargs
        may_change = arguments.get("flags", os.O_WRONLY) & (os.O_WRONLY | os.O_RDWR)
        if may_change and arguments.get("dir_fd") is None:  # `rmtree` passes names that are relative to a descriptor.
            for name in arguments.keys() & {"path", "src", "dst"}:
                _release_written(self._store, arguments[name], is_opened="flags" in arguments)
        return self._function(*args, **kwargs)


class _Open(_Patch):
    """Replaces `open`."""

    def __init__(self, store: SourceStore, name: str) -> None:
        super().__init__(store, name)
        #: The hash of the text that each file had when this process first opened it.
        self._first_hashes: dict[str, int] = {}

    def __call__(self, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        may_add = not _has_stepped and os.getpid() == _rank_pid and len(self._first_hashes) < MAX_FILES
        if mode not in ("r", "rt", "tr", "rb", "br"):
            _release_written(self._store, file, is_opened=True)
        elif "opener" not in kwargs and (path := _absolute_path(self._store, file, needs_copy=not may_add)):
            named_path = self._store.as_named(path)
            if self._uses_copy(named_path, may_add=may_add):
                # With an opener, the file object keeps the original name, from which libraries resolve includes.
                kwargs["opener"] = lambda _name, flags: os.open(self._store.copy_path(named_path), flags)
        return self._function(file, mode, *args, **kwargs)

    def _uses_copy(self, path: str, *, may_add: bool) -> bool:
        """Keep or release a file that is about to be read. Return whether its copy takes its place."""
        store = self._store
        if may_add and os.path.getsize(path) <= MAX_BYTES:
            store.keep(path)
        if (kept := store.look_up(path)) is None:
            return False
        text = read_file(path)
        first_hash = self._first_hashes.setdefault(path, hash(text))
        if text == kept:
            return False
        # A spawned child repeats the program's imports, so it is like a restart.
        is_restart = _rank_pid is None or os.environ.get("RAYLAUNCH_GENERATION", "1") != "1"
        if _has_stepped or not is_restart or first_hash != hash(text):
            store.release(path)
            return False
        store.report_edit(path)
        return store.keep(path) is not None
