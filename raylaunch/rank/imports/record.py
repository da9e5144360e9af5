"""Records which libraries a rank's program imports until its first step, for the spare in its slot (`early.py`).

The record is a file in the agent's folder, with one pickled `Import` after the other. It ends before the first import
that a spare could not repeat with the same result. Whatever goes wrong here only ends the record.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import pickle
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path

from raylaunch.protocol.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch.rank.imports import effects
from raylaunch.rank.imports.effects import Changes
from raylaunch.rank.imports.hooks import Observer, Owner, load_within, owner_of


@dataclass(frozen=True)
class Import:
    """An import of a library that no other library's import has caused, and its conditions."""

    module: str
    cwd: str
    path: tuple[str, ...]
    argv: tuple[str, ...]
    #: The variables that the program had changed, and the names of those that the library may have read.
    changed: Changes
    used: frozenset[str]
    #: Whether the program can be expected to choose their values again, unlike a pid or a time.
    reproducible: bool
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
    with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError), path.open("rb") as file:
        while True:
            entries.append(pickle.load(file))  # noqa: S301 - by a rank of this run
    return (entries[0], entries[1:]) if entries else ({}, [])


def _take_values(directory: str, rank: str) -> set[tuple[str, str | None]]:
    """Remove a rank's earlier records, and return the variables that their imports have used."""
    values = set()
    for path in Path(directory).glob(record_path("", rank, "*").name):
        values |= {(name, one.changed[name]) for one in read_record(path)[1] for name in one.used}
        with contextlib.suppress(OSError):
            path.unlink()
    return values


def modified_at(path: str) -> int:
    """Return when a file was last modified, in nanoseconds, or 0 if it doesn't exist."""
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0


class Recorder:
    """Records the imports of this process's main thread, from its creation until `stop`.

    `replayed`: what was imported early, with which the record begins. `constants`: variables to which the program
    assigns these values in every rank. `script`: the program's file, if it isn't imported.
    """

    def __init__(
        self, directory: str, replayed: Sequence[Import], constants: Mapping[str, str | None], script: str = ""
    ) -> None:
        self._pid = os.getpid()
        rank = os.environ.get("RANK", "")
        self._path = record_path(directory, rank, os.environ.get("RAYLAUNCH_GENERATION", ""))
        #: The values that libraries have used in this rank's previous generation.
        self._known = _take_values(directory, rank)
        #: The environment as it would be without the program's own changes.
        self._environ = effects.environ()
        self._native = effects.native_variables()
        self._bindings = effects.bindings()
        #: Whether the program has patched or configured a library. Another library could see that at its import.
        self._patched = False
        self._state = effects.process_state()
        #: The random generators that the program hasn't used. Libraries may use those, as Lightning 2.6 does.
        self._unused = effects.GENERATORS
        #: The rank variables that the program has read, and those that it had read when it set each value.
        self._program_read: frozenset[str] = frozenset()
        self._origins: dict[tuple[str, str | None], frozenset[str]] = dict.fromkeys(constants.items(), frozenset())
        #: The user's files that have run, and the number of them that the record has.
        self._sources, self._recorded_sources = {script: modified_at(script)} if script else {}, 0
        #: The modules that were found during the current import of a library. None: there is none.
        self._nested: list[ModuleSpec] | None = None
        self._observer: Observer | None = Observer(self._found)
        self._watch_program()
        own = {name: self._environ[name] for name in (*RANK_VARIABLES, *GENERATION_VARIABLES) if name in self._environ}
        self._write("wb", own, *replayed)

    def stop(self) -> None:
        """End the record, and remove the hooks."""
        if self._observer is not None:
            self._observer.close()
            self._observer = None
            effects.watch_environ(False)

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
            self._watch_program()

    def _advance(self, recording: Iterator[None]) -> None:
        try:
            next(recording)
        except Exception:  # StopIteration: this import can't be repeated
            self.stop()

    def _record(self, spec: ModuleSpec) -> Iterator[None]:
        """Yield before and after an import. Return instead if it can't be repeated."""
        self._program_read |= effects.watch_environ(True)
        if os.getpid() != self._pid or self._native != effects.native_variables():
            return
        state, before, configured = effects.process_state(), effects.environ(), logging.root.hasHandlers()
        changed, place = effects.difference(self._environ, before), (os.getcwd(), tuple(sys.path), tuple(sys.argv))
        self._unused -= effects.changed_parts(self._state, state)
        self._patched |= effects.is_rebound(self._bindings, effects.bindings())
        for change in changed.items():
            self._origins.setdefault(change, self._program_read)
        yield
        read, nested = effects.watch_environ(True), self._nested or []
        by_library = effects.difference(before, effects.environ())
        # Nobody knows which variables C code reads.
        native = any(isinstance(one.loader, ExtensionFileLoader) and owner_of(one) is Owner.LIBRARY for one in nested)
        used = frozenset(changed if native else read & changed.keys())
        depends_on = read.union(*(self._origins[name, changed[name]] for name in used))
        runs_users_code = any(owner_of(one) is Owner.USER and one.name in sys.modules for one in nested)
        self._state = effects.process_state()
        interferes = by_library.keys() & changed.keys() or effects.changed_parts(state, self._state) - self._unused
        may_see_patch = self._patched and any("." not in one.name and owner_of(one) is Owner.LIBRARY for one in nested)
        if runs_users_code or interferes or may_see_patch or depends_on & GENERATION_VARIABLES:
            return
        effects.apply(by_library, self._environ)
        self._native, self._bindings = effects.native_variables(), effects.bindings()
        reproducible = all(self._is_reproducible(name, changed[name]) for name in used)
        ranked = frozenset(depends_on & RANK_VARIABLES.keys())
        sources = dict(list(self._sources.items())[self._recorded_sources :])
        self._recorded_sources = len(self._sources)
        self._write("ab", Import(spec.name, *place, changed, used, reproducible, ranked, configured, sources))
        yield

    def _is_reproducible(self, name: str, value: str | None) -> bool:
        """Return whether a variable had this value in the previous generation, or the user's code contains it."""
        if value is None or (name, value) in self._known:
            return True
        files = [Path(path) for path in self._sources if os.path.isfile(path)]
        return any(os.fsencode(value) in file.read_bytes() for file in files)

    def _watch_program(self) -> None:
        """Count the program's own reads of variables, unless Dynamo could trace the counting. Then assume all."""
        traced = "torch._dynamo" in sys.modules
        effects.watch_environ(self._observer is not None and not traced)
        if traced:
            self._program_read = GENERATION_VARIABLES.union(RANK_VARIABLES)

    def _write(self, mode: str, *entries: object) -> None:
        try:
            with self._path.open(mode) as file:
                file.write(b"".join(map(pickle.dumps, entries)))
        except OSError:  # the disk is full
            self.stop()
