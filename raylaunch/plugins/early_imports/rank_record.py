"""Records which libraries a rank's program imports until its first step, for the spare in its slot (`rank.py`).

The record is a file in the agent's folder, with one pickled `Import` after the other. It ends before the first import
that a spare could not repeat with the same result. Whatever goes wrong here only ends the record. The imports after
the end are still timed, so that the user can be told what the end costs (`rank_advice.py`).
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
import time
import traceback
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path

from raylaunch.core.rank.import_hooks import SpecObserver, load_within
from raylaunch.core.rank.preload import watch_environ
from raylaunch.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch.core.system.shared_folders import opener
from raylaunch.plugins.early_imports import rank_effects as effects
from raylaunch.plugins.early_imports.rank_advice import Cutoff, ImportAdvisor
from raylaunch.plugins.early_imports.rank_assignments import assignments_in
from raylaunch.plugins.early_imports.rank_effects import Changes, Owner, owner_of, owner_of_file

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
#: The frames in these files belong to raylaunch, not to the program.
_OWN_FOLDER = f"{Path(__file__).parents[2]}{os.sep}"
_IMPORT_OTHERS_FIRST = "Import the other libraries before it"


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


def _step_marker(directory: str, rank: str) -> Path:
    """Return the file that exists from the start of a rank until its first step."""
    return Path(directory, f"imports-{rank}.no-step")


class Recorder:
    """Records the imports of this process's main thread, from its creation until `stop`.

    Args:
        directory: the folder of the node's agent.
        replayed: the imports that happened early. The record begins with them.
        script: the program's file, if it has one.
        head_cutoff: why the script's head has ended, if this process is a fork of the head.
    """

    def __init__(
        self, directory: str, replayed: Sequence[Import], script: str = "", head_cutoff: Cutoff | None = None
    ) -> None:
        self._pid = os.getpid()
        rank = os.environ.get("RANK", "")
        self._path = record_path(directory, rank, os.environ.get("RAYLAUNCH_GENERATION", ""))
        self._step_marker = _step_marker(directory, rank)
        no_step_before = False
        with contextlib.suppress(OSError):
            for earlier in Path(directory).glob(record_path("", rank, "*").name):
                earlier.unlink()
            no_step_before = self._step_marker.exists() and not replayed
            self._step_marker.touch()
        self._advisor = ImportAdvisor(directory, head_cutoff=head_cutoff, no_step_before=no_step_before)
        #: The environment as it would be without the program's own changes.
        self._environ = effects.environ()
        self._native = effects.native_variables()
        self._bindings = effects.bindings()
        #: A name that the program has replaced in a library, or "". Another library could see that at its import.
        self._patched = ""
        self._state = effects.process_state()
        #: The random generators that the program hasn't used. Libraries may use those, as Lightning 2.6 does.
        self._unused = effects.GENERATORS
        self._assignments_in = functools.cache(assignments_in)
        #: The user's files that have run, and the number of them that the record has.
        self._sources, self._recorded_sources = {script: modified_at(script)} if script else {}, 0
        #: The modules that were found during the current import of a library. None: there is none.
        self._nested: list[ModuleSpec] | None = None
        self._observer: SpecObserver | None = SpecObserver(self._found)
        own = {name: self._environ[name] for name in (*RANK_VARIABLES, *GENERATION_VARIABLES) if name in self._environ}
        self._write("wb", own, *replayed)

    def stop(self) -> None:
        """End the record at the first step, remove the hooks, and report imports that should have been early."""
        if self._observer is None:
            return
        self._observer.close()
        self._observer = None
        if os.getpid() == self._pid:
            with contextlib.suppress(OSError):
                self._step_marker.unlink()
            self._advisor.report()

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
        is_forked_child = os.getpid() != self._pid
        if self._observer is None or self._nested is not None or is_forked_child:  # a lazy loader may run at any time
            yield
            return
        had_torch = "torch" in sys.modules and spec.name != "torch"
        started = time.monotonic()
        recording = self._record(spec)
        self._nested = [spec]
        self._advance(recording, spec)
        try:
            yield
            self._advance(recording, spec)
        finally:
            self._nested = None
            watch_environ(False)
        self._advisor.add(
            spec.name,
            time.monotonic() - started,
            by_user=not _is_called_by_library(),
            imported_torch=not had_torch and "torch" in sys.modules,
        )

    def _advance(self, recording: Generator[None, None, Cutoff | None], spec: ModuleSpec) -> None:
        if self._advisor.record_cutoff is not None:
            return
        try:
            next(recording)
        except StopIteration as end:
            self._advisor.record_cutoff = self._advisor.record_cutoff or end.value
        except Exception as error:
            reason = f"raylaunch could not observe the import of {spec.name} ({type(error).__name__}: {error})"
            self._advisor.record_cutoff = Cutoff(reason, _IMPORT_OTHERS_FIRST)

    def _record(self, spec: ModuleSpec) -> Generator[None, None, Cutoff | None]:
        """Record an import, which takes place at the `yield`. Returns why a spare can't repeat the import, or None."""
        if hidden := effects.difference(self._native, effects.native_variables()):
            return Cutoff(
                reason=f"the program sets {_listed(hidden)} with os.putenv or in C code before it imports {spec.name}",
                remedy="Assign to os.environ instead, or import the libraries first",
            )
        state, before, configured = effects.process_state(), effects.environ(), logging.root.hasHandlers()
        changed, place = effects.difference(self._environ, before), (os.getcwd(), tuple(sys.path), tuple(sys.argv))
        self._unused -= effects.changed_parts(self._state, state)
        self._patched = self._patched or effects.rebound(self._bindings, effects.bindings())
        watch_environ(True)
        yield
        read = watch_environ(False)
        nested = self._nested or []
        by_library = effects.difference(before, effects.environ())
        # An extension module may read any variable with getenv, which is not counted.
        native = any(isinstance(one.loader, ExtensionFileLoader) and owner_of(one) is Owner.LIBRARY for one in nested)
        used = {name: value for name, value in changed.items() if native or name in read}
        self._state = effects.process_state()
        cutoff = (
            self._check_modules(spec.name, nested)
            or _check_overwritten(spec.name, by_library.keys() & changed.keys())
            or _check_state(spec.name, effects.changed_parts(state, self._state) - self._unused)
            or self._check_variables(spec.name, used, read, native=native)
        )
        if cutoff is not None:
            return cutoff
        effects.apply(by_library, self._environ)
        self._native, self._bindings = effects.native_variables(), effects.bindings()
        ranked, sources = (
            frozenset(read & RANK_VARIABLES.keys()),
            dict(list(self._sources.items())[self._recorded_sources :]),
        )
        self._recorded_sources = len(self._sources)
        self._write("ab", Import(spec.name, *place, changed, bool(used), ranked, configured, sources))
        return None

    def _check_modules(self, library: str, nested: list[ModuleSpec]) -> Cutoff | None:
        """Return a cutoff if the import has run the user's code, or if a new package may have seen a patch."""
        for spec in nested:
            if owner_of(spec) is Owner.USER and spec.name in sys.modules:
                reason = f"{library} imports {spec.name}, which is not in site-packages and so never runs early"
                return Cutoff(reason, f"Install {spec.name} as a regular package, or import the other libraries first")
        has_new_package = any("." not in spec.name and owner_of(spec) is Owner.LIBRARY for spec in nested)
        if self._patched and has_new_package:
            reason = f"the program replaces {self._patched} before it imports {library}"
            return Cutoff(reason, f"Import {library} and the other libraries before that")
        return None

    def _check_variables(self, library: str, used: Changes, read: set[str], *, native: bool) -> Cutoff | None:
        """Return a cutoff if the next generation may give this import other variables."""
        if per_generation := read & GENERATION_VARIABLES:
            reason = f"{library} reads {_listed(per_generation)}, which changes with each generation"
            return Cutoff(reason, _IMPORT_OTHERS_FIRST)
        lines: dict[str, float] = dict.fromkeys(self._sources, math.inf)
        for frame, line in traceback.walk_stack(inspect.currentframe()):
            if owner_of_file(path := frame.f_code.co_filename) is Owner.USER:
                # The rest of a module hasn't run yet. The outermost frame of a file is last.
                lines[path] = line if frame.f_code.co_name == "<module>" else math.inf
        earlier = [one for path, line in lines.items() for one in self._assignments_in(path) if one.line <= line]
        constants = {(one.name, one.constant) for one in earlier if one.constant is not None}
        uncertain = {one.name for one in earlier if one.constant is None}
        may_differ = uncertain & (read | used.keys())
        may_differ |= {name for name in uncertain if native and name.startswith(_READ_BY_C)}
        may_differ |= {name for name, _ in used.items() - constants}
        if not may_differ:
            return None
        return Cutoff(
            reason=f"the program sets {_listed(may_differ)} at run time before it imports {library}, for example in"
            " a function such as load_dotenv(), so the value may differ after a restart",
            remedy="Set such variables in the launcher's environment instead, or assign literals to os.environ at"
            f" the top of the file. If {library} doesn't need them, import it before they are set",
        )

    def _write(self, mode: str, *entries: object) -> None:
        try:
            with self._path.open(mode) as file:
                file.write(b"".join(map(pickle.dumps, entries)))
        except OSError as error:
            reason = f"the list of imports can't be written to {self._path.parent} ({error.strerror})"
            self._advisor.record_cutoff = Cutoff(reason, "Free some space on that disk")


def _check_overwritten(library: str, variables: set[str]) -> Cutoff | None:
    """Return a cutoff if a library has changed variables that the program had set."""
    if not variables:
        return None
    reason = f"{library} changes {_listed(variables)}, which the program has set"
    return Cutoff(reason, f"Import {library} before the program sets such variables")


def _check_state(library: str, parts: set[str]) -> Cutoff | None:
    """Return a cutoff if a library has changed these parts of `effects.process_state`."""
    if others := parts - effects.GENERATORS:
        return Cutoff(f"importing {library} changes {min(others)}", _IMPORT_OTHERS_FIRST)
    if parts:
        reason = f"{library} uses the generator of {min(parts)} after the program has seeded or used it"
        return Cutoff(reason, f"Import {library} before that")
    return None


def _is_called_by_library() -> bool:
    """Return whether the current call comes from a library, as when an optimizer imports `torch._dynamo`."""
    files = (frame.f_code.co_filename for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return any(owner_of_file(path) is Owner.LIBRARY and not path.startswith(_OWN_FOLDER) for path in files)


def _listed(variables: Iterable[str]) -> str:
    """Return the names of the first variables. Messages never show values, which may be secrets."""
    names = sorted(variables)
    return ", ".join(names[:3]) + (" and more" if names[3:] else "")
