"""Records which libraries a rank's program imports until its first step, for the spare in its slot (`early.py`).

The record is a file in the agent's folder, with one pickled `Import` after the other. It ends before the first import
that a spare could not repeat with the same result. Whatever goes wrong here only ends the record.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import math
import os
import pickle
import sys
import threading
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path

from raylaunch.protocol.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch.protocol.shared_folders import opener
from raylaunch.rank.imports import effects
from raylaunch.rank.imports.assignments import assignments_in
from raylaunch.rank.imports.effects import Changes
from raylaunch.rank.imports.hooks import Observer, Owner, load_within, owner_of, owner_of_file

#: The families of variables that the C code of torch and its companions reads when it is loaded.
_READ_BY_C = (
    "TORCH",
    "PYTORCH_",
    "ATEN_",
    "OMP_",
    "GOMP_",
    "KMP_",
    "MKL_",
    "OPENBLAS_",
    "NPY_",
    "ARROW_",
    "TF_",
    "GLOG_",
)


@dataclass(frozen=True)
class Import:
    """An import of a library that no other library's import has caused, and its conditions."""

    module: str
    cwd: str
    path: tuple[str, ...]
    argv: tuple[str, ...]
    #: The variables that the program had changed, and whether the library may have read one of them.
    changed: Changes
    uses_changed: bool
    #: The `RANK_VARIABLES` on which the result may depend.
    depends_on: frozenset[str]
    #: Whether the root logger had a handler. Lightning 2.6 and `logging.basicConfig` add one only if it has none.
    logging_configured: bool
    #: The user's files that ran since the previous import, with their times of modification in nanoseconds.
    sources: dict[str, int]


def record_path(directory: str, rank: int | str, generation: int | str) -> Path:
    """Return the file with a rank's record. Only the newest one of each rank is kept."""
    return Path(directory, f"imports-{rank}-{generation}.pickle")


def read_record(path: Path) -> tuple[dict[str, str], list[Import]]:
    """Return the variables of the rank that has written a record, and its imports so far."""
    entries = []
    with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError), open(path, "rb", opener=opener) as file:
        while True:
            entries.append(pickle.load(file))  # noqa: S301 - by a rank of this run
    return (entries[0], entries[1:]) if entries else ({}, [])


def modified_at(path: str) -> int:
    """Return when a file was last modified, in nanoseconds, or 0 if it doesn't exist."""
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0


class Recorder:
    """Records the imports of this process's main thread, from its creation until `stop`.

    `replayed`: what was imported early, with which the record begins. `script`: the program's file, if it has one.
    """

    def __init__(self, directory: str, replayed: Sequence[Import], script: str = "") -> None:
        self._pid = os.getpid()
        rank = os.environ.get("RANK", "")
        self._path = record_path(directory, rank, os.environ.get("RAYLAUNCH_GENERATION", ""))
        with contextlib.suppress(OSError):
            for earlier in Path(directory).glob(record_path("", rank, "*").name):
                earlier.unlink()
        #: The environment as it would be without the program's own changes.
        self._environ = effects.environ()
        self._native = effects.native_variables()
        self._bindings = effects.bindings()
        #: Whether the program has patched or configured a library. Another library could see that at its import.
        self._patched = False
        self._state = effects.process_state()
        #: The random generators that the program hasn't used. Libraries may use those, as Lightning 2.6 does.
        self._unused = effects.GENERATORS
        self._assignments_in = functools.cache(assignments_in)
        #: The user's files that have run, and the number of them that the record has.
        self._sources, self._recorded_sources = {script: modified_at(script)} if script else {}, 0
        #: The modules that were found during the current import of a library. None: there is none.
        self._nested: list[ModuleSpec] | None = None
        self._observer: Observer | None = Observer(self._found)
        own = {name: self._environ[name] for name in (*RANK_VARIABLES, *GENERATION_VARIABLES) if name in self._environ}
        self._write("wb", own, *replayed)

    def stop(self) -> None:
        """End the record, and remove the hooks."""
        if self._observer is not None:
            self._observer.close()
            self._observer = None

    def _found(self, spec: ModuleSpec) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        owner = owner_of(spec)
        if self._nested is not None:
            self._nested.append(spec)
        elif owner is Owner.LIBRARY:
            load_within(spec, functools.partial(self._importing, spec))
        elif owner is Owner.USER and spec.origin:
            self._sources[spec.origin] = modified_at(spec.origin)

    @contextlib.contextmanager
    def _importing(self, spec: ModuleSpec) -> Iterator[None]:
        if self._observer is None or self._nested is not None:  # a lazy loader runs its module at any time
            yield
            return
        recording, self._nested = self._record(spec), [spec]
        self._advance(recording)
        try:
            yield
            self._advance(recording)
        finally:
            self._nested = None
            effects.watch_environ(False)

    def _advance(self, recording: Iterator[None]) -> None:
        try:
            next(recording)
        except Exception:  # StopIteration: this import can't be repeated
            self.stop()

    def _record(self, spec: ModuleSpec) -> Iterator[None]:
        """Yield before and after an import. Return instead if it can't be repeated."""
        if os.getpid() != self._pid or self._native != effects.native_variables():
            return
        state, before, configured = effects.process_state(), effects.environ(), logging.root.hasHandlers()
        changed, place = effects.difference(self._environ, before), (os.getcwd(), tuple(sys.path), tuple(sys.argv))
        self._unused -= effects.changed_parts(self._state, state)
        self._patched |= effects.is_rebound(self._bindings, effects.bindings())
        effects.watch_environ(True)
        yield
        read, nested = effects.watch_environ(False), self._nested or []
        by_library = effects.difference(before, effects.environ())
        # An extension module may read any variable with getenv, which is not counted.
        native = any(isinstance(one.loader, ExtensionFileLoader) and owner_of(one) is Owner.LIBRARY for one in nested)
        used = {name: value for name, value in changed.items() if native or name in read}
        runs_users_code = any(owner_of(one) is Owner.USER and one.name in sys.modules for one in nested)
        self._state = effects.process_state()
        interferes = by_library.keys() & changed.keys() or effects.changed_parts(state, self._state) - self._unused
        may_see_patch = self._patched and any("." not in one.name and owner_of(one) is Owner.LIBRARY for one in nested)
        if runs_users_code or interferes or may_see_patch or self._may_differ(used, read, native=native):
            return
        effects.apply(by_library, self._environ)
        self._native, self._bindings = effects.native_variables(), effects.bindings()
        ranked, sources = (
            frozenset(read & RANK_VARIABLES.keys()),
            dict(list(self._sources.items())[self._recorded_sources :]),
        )
        self._recorded_sources = len(self._sources)
        self._write("ab", Import(spec.name, *place, changed, bool(used), ranked, configured, sources))
        yield

    def _may_differ(self, used: Changes, read: set[str], *, native: bool) -> bool:
        """Return whether the next generation may give this import other variables."""
        lines: dict[str, float] = dict.fromkeys(self._sources, math.inf)
        for frame, line in traceback.walk_stack(inspect.currentframe()):
            if owner_of_file(path := frame.f_code.co_filename) is Owner.USER:
                # The rest of a module hasn't run yet. The outermost frame of a file is last.
                lines[path] = line if frame.f_code.co_name == "<module>" else math.inf
        earlier = [one for path, line in lines.items() for one in self._assignments_in(path) if one.line <= line]
        constants = {(one.name, one.constant) for one in earlier if one.constant is not None}
        uncertain = {one.name for one in earlier if one.constant is None}
        matters = uncertain & read or (native and any(name.startswith(_READ_BY_C) for name in uncertain))
        return bool(matters or uncertain & used.keys() or used.items() - constants or read & GENERATION_VARIABLES)

    def _write(self, mode: str, *entries: object) -> None:
        try:
            with self._path.open(mode) as file:
                file.write(b"".join(map(pickle.dumps, entries)))
        except OSError:  # the disk is full
            self.stop()
