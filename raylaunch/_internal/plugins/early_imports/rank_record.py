"""Records which frameworks a rank imports before its first step, so that a spare can import them too (`rank.py`).

`ImportRecorder` hooks into the import system. It records only outermost imports: if the program imports `transformers`,
which imports `torch`, the record has a single entry. An installed package that isn't in `FRAMEWORKS` counts as a part
of the program. Around each import of a framework, the recorder compares the state of the
process, to decide whether a spare would get the same result without running the user's code first. That is not the case
if, for example, the program has patched another library, or has seeded a generator from which the import draws.

The record ends before the first import that a spare couldn't repeat, since all later imports may depend on that import.
An error in the recorder also just ends the record, and never disturbs the program. Later imports are still timed, so
that the user learns when imports have slowed a restart.

The record is a file of consecutive pickles: first a dictionary of the rank's variables, such as RANK, and then one
`RecordedImport` per library, and the name of a variable for each write of the program (see `rank_variables.py`).
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import itertools
import logging
import os
import pickle
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path

from raylaunch._internal.core.protocol.agent_socket import show_message
from raylaunch._internal.core.rank import seeds
from raylaunch._internal.core.rank.import_hooks import SpecObserver, load_within
from raylaunch._internal.core.rank.preload import preload_readers, watch_environ
from raylaunch._internal.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch._internal.core.system.shared_folders import opener
from raylaunch._internal.core.system.temporary_env import set_environment
from raylaunch._internal.plugins.early_imports import rank_effects as effects
from raylaunch._internal.plugins.early_imports.rank_effects import EnvChanges, Owner, owner_of
from raylaunch._internal.plugins.early_imports.rank_timing import ImportTimer
from raylaunch._internal.plugins.early_imports.rank_variables import (
    VariablesSeen,
    WriteCheck,
    unstable_variables,
    watch_writes,
)

#: The reasons why a record ends, each with its remedy. They continue the sentence "spares stop before MODULE, ...".
_CHANGING_VARIABLE = "which may read {name}. Give that variable the same value in each generation"
_GENERATION_VARIABLE = "which reads {name}. Import the other libraries first"
_NATIVE_VARIABLE = "because {name} was set without os.environ. Set that variable before the launch"
_OVERWRITTEN_VARIABLE = "which overwrites the program's {name}. Set that variable before the launch"
_CHANGED_STATE = "which changes the state of {name}. Import it below the other libraries, and above any seed"
_USER_CODE = "which imports {name} from outside site-packages. If that module may run early, add it to preload"
_PATCH = "because the program has replaced {name}. Import the libraries above that replacement"


@dataclass(frozen=True)
class RecordedImport:
    """An outermost import of a library, and the conditions under which it ran."""

    module: str
    cwd: str
    path: tuple[str, ...]
    argv: tuple[str, ...]
    #: The changes that the program had made to the environment before the import.
    env_changes: EnvChanges
    variables: VariablesSeen
    #: Whether the root logger had a handler. Lightning 2.6 and `logging.basicConfig` add a handler only if there is
    #: none.
    logging_configured: bool
    #: The user's source files that have run since the previous entry, with their modification times in nanoseconds.
    source_mtimes: dict[str, int | None]


@dataclass
class Record:
    """The contents of an import record."""

    rank_variables: dict[str, str] = field(default_factory=dict)
    imports: list[RecordedImport] = field(default_factory=list)
    write_counts: Counter[str] = field(default_factory=Counter)


def record_path(directory: str, rank: int | str, generation: int | str) -> Path:
    """Return the path of a rank's import record. Only the record of the rank's latest generation is kept."""
    return Path(directory, f"imports-{rank}-{generation}.pickle")


def read_record(path: Path) -> Record:
    """Read a record up to the first import of an unstable variable. The file may be missing or incomplete."""
    entries = []
    with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError), open(path, "rb", opener=opener) as file:
        while True:
            entries.append(pickle.load(file))  # noqa: S301 - written by a rank of this run
    if not entries:
        return Record()

    unstable_names = unstable_variables(path.parent)
    imports = [entry for entry in entries if isinstance(entry, RecordedImport)]
    stable_imports = itertools.takewhile(lambda entry: not any(map(entry.variables.includes, unstable_names)), imports)
    write_counts = Counter(entry for entry in entries if isinstance(entry, str))
    return Record(rank_variables=entries[0], imports=list(stable_imports), write_counts=write_counts)


def modified_at(path: str) -> int | None:
    """Return when a file was last modified, in nanoseconds, or None if it doesn't exist.

    The result is 0 for an empty file, because evaluate 0.4 touches an empty `__init__.py` in each process.
    """
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns if status.st_size else 0


class ImportRecorder:
    """Records the imports of the main thread, from the construction of this object until `stop` is called.

    Args:
        directory: the node agent's directory.
        replayed: the record that this process has replayed as a spare. The new record begins with its imports.
        script: the path of the program's main file, if it has one.
        library_variables: the variables that the early imports have set.
    """

    def __init__(self, directory: str, *, replayed: Record, script: str, library_variables: EnvChanges) -> None:
        self._pid = os.getpid()
        rank = os.environ.get("RANK", "")
        self._path = record_path(directory, rank, os.environ.get("RAYLAUNCH_GENERATION", ""))
        with contextlib.suppress(OSError):
            for old_record in Path(directory).glob(record_path("", rank, "*").name):
                old_record.unlink()
        self._is_cut_off = False
        self._timer = ImportTimer(directory, has_replayed=bool(replayed.rank_variables))
        self._unstable_variables = unstable_variables(directory)
        early_variables = [entry.variables for entry in replayed.imports]
        self._write_check = WriteCheck(directory, imports=early_variables, previous_counts=replayed.write_counts)
        #: The variables that imports have set and the program hasn't changed, with their values.
        self._library_variables = dict(library_variables)
        #: The library variables whose deletion hasn't been counted yet. A value is true if the program has cleared the
        #: whole environment, in which case restoring the variable cancels its deletion.
        self._pending_deletions: dict[str, bool] = {}

        #: The environment as it would be without the program's own changes.
        self._baseline_environ = effects.copy_environ()
        self._native_variables = effects.native_variables()
        self._bindings = effects.bindings()
        #: A name that the program has monkey-patched, if any. Libraries that are imported later may see the patch.
        self._patch: str | None = None
        self._state = effects.process_state()
        #: The random generators that the program has neither seeded nor used. An import may use them, as Lightning 2.6
        #: does.
        self._unused_generators = effects.GENERATORS
        #: The program's source files that have run, including installed files, with their modification times.
        self._sources = {script: modified_at(script)} if script else {}
        #: How many of these files have been written to the record.
        self._recorded_source_count = 0
        #: The modules found during the current outermost import, or None if no library is being imported.
        self._nested_specs: list[ModuleSpec] | None = None
        self._is_stopped = False
        self._undo_hooks = contextlib.ExitStack()
        self._undo_hooks.callback(SpecObserver(self._on_module_found).close)
        watch_writes(self._on_write, undo=self._undo_hooks)
        atexit.register(self.stop)

        names = (*RANK_VARIABLES, *GENERATION_VARIABLES)
        rank_variables = {name: self._baseline_environ[name] for name in names if name in self._baseline_environ}
        self._write("wb", rank_variables, *replayed.imports)

    def stop(self, *, has_failed: bool = False) -> None:
        """Stop recording. This is called after every step and at the exit, but only the first call acts."""
        if not self._is_active():
            return
        self._is_stopped = True
        self._timer.is_active = False
        self._undo_hooks.close()
        self._bindings = {}
        if not has_failed:  # A program that has failed may not have reached its writes.
            self._count_pending_deletions()
            self._write_check.finish()

    def _is_active(self) -> bool:
        return not self._is_stopped and os.getpid() == self._pid

    def _on_write(self, name: str, value: str | None) -> None:
        """Handle the change of an environment variable, unless the import of a library has made the change."""
        if not self._is_active() or self._nested_specs is not None:
            return

        # Accelerate 1.15 repeatedly clears and restores the environment. After early imports, a library's variable
        # exists sooner than before, so it is restored more often. These pairs of writes therefore don't count.
        if name in self._library_variables and value is None:
            self._pending_deletions[name] = False
        elif self._pending_deletions.get(name) and value == self._library_variables[name]:
            del self._pending_deletions[name]
        else:
            self._count_write(name, value)

        deletes_last_variable = value is None and len(os.environb) == 1
        if deletes_last_variable:
            self._pending_deletions = dict.fromkeys(self._pending_deletions, True)

    def _count_pending_deletions(self) -> None:
        for name in sorted(self._pending_deletions):
            self._count_write(name, None)

    def _count_write(self, name: str, value: str | None) -> None:
        self._pending_deletions.pop(name, None)
        self._library_variables.pop(name, None)
        self._write("ab", name)
        self._write_check.add(name, value)
        if name in preload_readers:
            warning = (
                f"preload: {preload_readers[name]} has read {name} before the function has set that variable. Pass the"
                " variable in env, or remove the module from preload"
            )
            show_message(str(self._path.parent), warning, topic=warning)

    def _on_module_found(self, spec: ModuleSpec) -> None:
        """Handle a module that the import system has found, but has not executed yet."""
        if threading.current_thread() is not threading.main_thread():
            return
        if self._nested_specs is not None:
            self._nested_specs.append(spec)
            return
        owner = owner_of(spec)
        if owner is Owner.FRAMEWORK:
            load_within(spec, functools.partial(self._observe_import, spec))
        elif owner is not Owner.PYTHON and spec.origin:
            self._sources[spec.origin] = modified_at(spec.origin)
            if owner is Owner.INSTALLED:
                package = spec.name.partition(".")[0]
                load_within(spec, functools.partial(self._timer.measure, package, is_known=False))

    @contextlib.contextmanager
    def _observe_import(self, spec: ModuleSpec) -> Iterator[None]:
        """Wrap the execution of a library's module, in order to record and time the import."""
        # A lazy loader may execute the module long after it was found, so check again whether to record it.
        if not self._is_active() or self._nested_specs is not None:
            yield
            return

        recording = self._record(spec)
        self._nested_specs = [spec]
        # An import creates many objects and little garbage, so collections would only slow it down.
        collects_garbage = gc.isenabled()
        gc.disable()
        try:
            with self._timer.measure(spec.name, is_known=True):
                self._advance(recording)
                yield
                self._advance(recording)
        finally:
            self._nested_specs = None
            watch_environ(False)
            if collects_garbage:
                gc.enable()

    def _advance(self, recording: Iterator[None]) -> None:
        """Resume `recording`, a generator from `_record`. This is called once before the import, and once after it."""
        if self._is_cut_off:
            return
        try:
            next(recording, None)
        except Exception:  # an error in the recorder must not disturb the program
            self._is_cut_off = True

    def _record(self, spec: ModuleSpec) -> Iterator[None]:
        """Observe one import, which takes place at the `yield`.

        If a spare can repeat the import, append it to the record. Otherwise, end the record.
        """
        # Capture the conditions that the program has set up for this import.
        self._count_pending_deletions()
        native_changes = effects.diff_environ(self._native_variables, effects.native_variables())
        state_before = effects.process_state()
        environ_before = effects.copy_environ()
        logging_configured = logging.root.hasHandlers()
        program_changes = effects.diff_environ(self._baseline_environ, environ_before)
        cwd = os.getcwd()
        path = tuple(sys.path)
        argv = tuple(sys.argv)
        self._unused_generators -= effects.changed_parts(self._state, state_before)
        self._patch = self._patch or effects.find_patch(self._bindings, effects.bindings())

        watch_environ(True)
        yield
        names_read = watch_environ(False)

        # Decide whether a spare would get the same result.
        nested_specs = self._nested_specs or []
        library_changes = effects.diff_environ(environ_before, effects.copy_environ())
        extensions = filter(_is_library_extension, nested_specs)
        variables = VariablesSeen(
            names=frozenset(names_read),
            compiled_packages=frozenset(extension.name.partition(".")[0] for extension in extensions),
            earlier_writes=self._write_check.writes,
        )
        self._state = effects.process_state()
        user_modules = [nested.name for nested in nested_specs if owner_of(nested) is Owner.USER]
        has_new_package = any("." not in nested.name and _is_library(nested) for nested in nested_specs)
        culprits_by_obstacle = {
            _CHANGING_VARIABLE: [name for name in self._unstable_variables if variables.includes(name)],
            _GENERATION_VARIABLE: names_read & GENERATION_VARIABLES,
            _NATIVE_VARIABLE: native_changes.keys(),
            _OVERWRITTEN_VARIABLE: library_changes.keys() & program_changes.keys(),
            _CHANGED_STATE: effects.changed_parts(state_before, self._state) - self._unused_generators,
            _USER_CODE: [name for name in user_modules if name in sys.modules],
            _PATCH: [self._patch] if self._patch and has_new_package else [],
        }
        for obstacle, culprits in culprits_by_obstacle.items():
            if culprits:
                self._is_cut_off = True
                self._timer.explanation = f"spares stop before {spec.name}, {obstacle.format(name=min(culprits))}"
                return

        # A spare makes this import before it gets the rank's seed. The program must draw the same numbers either way.
        touched_generators = effects.changed_parts(self._state, state_before) & self._unused_generators
        if touched_generators:
            seeds.undo_draws(touched_generators)
            self._state = effects.process_state()

        # Update the baseline, so that the library's changes are not attributed to the program later.
        set_environment(library_changes, self._baseline_environ)
        self._library_variables.update(library_changes)
        self._native_variables = effects.native_variables()
        self._bindings = effects.bindings()

        new_sources = list(self._sources.items())[self._recorded_source_count :]
        self._recorded_source_count = len(self._sources)
        entry = RecordedImport(
            module=spec.name,
            cwd=cwd,
            path=path,
            argv=argv,
            env_changes=program_changes,
            variables=variables,
            logging_configured=logging_configured,
            source_mtimes=dict(new_sources),
        )
        self._write("ab", entry)

    def _write(self, mode: str, *entries: object) -> None:
        """Pickle entries into the record file. If writing fails, the record ends here."""
        try:
            with self._path.open(mode) as file:
                file.write(b"".join(map(pickle.dumps, entries)))
        except OSError:
            self._is_cut_off = True


def _is_library_extension(spec: ModuleSpec) -> bool:
    return isinstance(spec.loader, ExtensionFileLoader) and _is_library(spec)


def _is_library(spec: ModuleSpec) -> bool:
    return owner_of(spec) in (Owner.FRAMEWORK, Owner.INSTALLED)
