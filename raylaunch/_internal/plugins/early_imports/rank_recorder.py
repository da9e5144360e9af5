"""Records which frameworks a rank imports before its first step, so that a spare can import them too (`rank.py`).

`ImportRecorder` hooks into the import system. It records only outermost imports: if the program imports `transformers`,
which imports `torch`, the record has a single entry. An installed package that isn't in `FRAMEWORKS` counts as a part
of the program. Around each import of a framework, the recorder compares the state of the
process, to decide whether a spare would get the same result without running the user's code first. That is not the case
if, for example, the program has patched another library, or has seeded a generator from which the import draws.

The record ends before the first import that a spare couldn't repeat, since all later imports may depend on that import.
An error in the recorder also just ends the record, and never disturbs the program. Later imports are still timed, so
that the user learns when imports have slowed a restart.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import logging
import os
import pickle
import sys
import threading
from collections.abc import Generator, Iterator
from importlib.machinery import ModuleSpec
from pathlib import Path

from raylaunch._internal.core.protocol.agent_socket import show_message
from raylaunch._internal.core.rank import seeds
from raylaunch._internal.core.rank.import_hooks import SpecObserver, load_within
from raylaunch._internal.core.rank.preload import preload_readers, watch_environ
from raylaunch._internal.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch._internal.core.system.temporary_env import set_environment
from raylaunch._internal.plugins.early_imports import rank_effects as effects
from raylaunch._internal.plugins.early_imports.rank_effects import Owner, owner_of
from raylaunch._internal.plugins.early_imports.rank_record import (
    Reached,
    Record,
    RecordedImport,
    modified_at,
    read_differences,
    record_path,
)
from raylaunch._internal.plugins.early_imports.rank_timing import ImportTimer
from raylaunch._internal.plugins.early_imports.rank_variables import ObservedImport, VariableCheck
from raylaunch._internal.plugins.early_imports.rank_watchers import current_importer, watch_writes

#: The reasons why a record ends, each with its remedy. They continue "spares stop importing before MODULE, ...".
_CHANGING_VARIABLE = "which may read {name}. Give {name} a fixed value above all imports"
_EARLY_LOOKUP = "which sets {name}, a variable that the program reads. Set that variable before the launch"
_SEARCH = "because {name} searches all variables, including those of a generation. Import it last, or don't preload it"
_GENERATION_VARIABLE = "which reads {name}. Import the other libraries first"
_NATIVE_VARIABLE = "because {name} was set without os.environ. Set that variable before the launch"
_OVERWRITTEN_VARIABLE = "which overwrites the program's {name}. Set that variable before the launch"
_CHANGED_STATE = "which changes the state of {name}. Import it below the other libraries, and above any seed"
_USER_CODE = "which imports {name} from outside site-packages. If that module may run early, add it to preload"
_PATCH = "because the program has replaced {name}. Import the libraries above that replacement"


class ImportRecorder:
    """Records the imports of the main thread, from the construction of this object until `stop` is called.

    Args:
        directory: the node agent's directory.
        replayed: the record that this process has replayed as a spare. The new record begins with its imports.
        early_imports: the imports of that replay, with the variables that they have seen.
        script: the path of the program's main file, if it has one.
    """

    def __init__(self, directory: str, *, replayed: Record, early_imports: list[ObservedImport], script: str) -> None:
        self._pid = os.getpid()
        rank = os.environ.get("RANK", "")
        self._path = record_path(directory, rank, os.environ.get("RAYLAUNCH_GENERATION", ""))
        with contextlib.suppress(OSError):
            for old_record in Path(directory).glob(record_path("", rank, "*").name):
                old_record.unlink()
        self._is_cut_off = False
        self._timer = ImportTimer(directory, has_replayed=bool(replayed.rank_variables))
        self._differences = read_differences(directory)
        self._variable_check = VariableCheck(
            directory, imports=early_imports, order=replayed.order, add_event=functools.partial(self._write, "ab")
        )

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
        self._undo_hooks.enter_context(watch_writes(self._before_write))
        self._undo_hooks.callback(self._variable_check.close)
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
            self._variable_check.finish()

    def _is_active(self) -> bool:
        return not self._is_stopped and os.getpid() == self._pid

    def _before_write(self, name: str, value: str | None) -> None:
        if not self._is_active():
            return
        self._variable_check.before_write(name, value=value)
        if name in preload_readers and self._nested_specs is None:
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
                load_within(spec, functools.partial(self._observe_installed_import, spec))

    @contextlib.contextmanager
    def _observe_installed_import(self, spec: ModuleSpec) -> Iterator[None]:
        """Time the import of an unknown package. A spare imports the package too if a later library depends on it."""
        package = spec.name.partition(".")[0]
        with self._timer.measure(package, is_known=False):
            yield
        if self._is_active() and spec.name == package:
            self._write("ab", Reached(module=package, importer=current_importer()))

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
            recording.close()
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

    def _record(self, spec: ModuleSpec) -> Generator[None]:
        """Observe one import, which takes place at the `yield`.

        If a spare can repeat the import, append it to the record. Otherwise, end the record.
        """
        # Capture the conditions that the program has set up for this import.
        native_changes = effects.diff_environ(self._native_variables, effects.native_variables())
        state_before = effects.process_state()
        environ_before = effects.copy_environ()
        logging_configured = logging.root.hasHandlers()
        program_changes = effects.diff_environ(self._baseline_environ, environ_before)
        values_before = (environ_before | effects.surroundings(spec.name)) if self._differences else {}
        cwd = os.getcwd()
        path = tuple(sys.path)
        argv = tuple(sys.argv)
        self._unused_generators -= effects.changed_parts(self._state, state_before)
        self._patch = self._patch or effects.find_patch(self._bindings, effects.bindings())

        with watch_environ() as reads:
            yield

        # Decide whether a spare would get the same result.
        nested_specs = self._nested_specs or []
        loaded_modules = {nested.name for nested in nested_specs if nested.name in sys.modules}
        library_changes = effects.diff_environ(environ_before, effects.copy_environ())
        self._state = effects.process_state()
        user_modules = {nested.name for nested in nested_specs if owner_of(nested) is Owner.USER}
        new_packages = {nested.name for nested in nested_specs if "." not in nested.name and _is_library(nested)}
        differences = [difference for difference in self._differences if difference.module in loaded_modules]
        early_lookups = {difference.name for difference in differences if difference.is_lookup}
        reported_values = [(name, value) for _, name, value, is_lookup in differences if not is_lookup]
        changing_names = [name for name, value in reported_values if values_before.get(name) != value]
        culprits_by_obstacle = {
            _CHANGING_VARIABLE: changing_names,
            _EARLY_LOOKUP: early_lookups & library_changes.keys(),
            _SEARCH: effects.unknown_searchers(reads.searchers, packages=new_packages & loaded_modules),
            _GENERATION_VARIABLE: reads.names() & GENERATION_VARIABLES,
            _NATIVE_VARIABLE: native_changes.keys(),
            _OVERWRITTEN_VARIABLE: library_changes.keys() & program_changes.keys(),
            _CHANGED_STATE: effects.changed_parts(state_before, self._state) - self._unused_generators,
            _USER_CODE: user_modules & loaded_modules,
            _PATCH: [self._patch] if self._patch and new_packages else [],
        }
        for obstacle, culprits in culprits_by_obstacle.items():
            if culprits:
                self._is_cut_off = True
                reason = obstacle.format(name=min(culprits))
                self._timer.explanation = f"spares stop importing before {spec.name}, {reason}"
                return

        # A spare makes this import before it gets the rank's seed. The program must draw the same numbers either way.
        touched_generators = effects.changed_parts(self._state, state_before) & self._unused_generators
        if touched_generators:
            seeds.undo_draws(touched_generators)
            self._state = effects.process_state()

        # Update the baseline, so that the library's changes are not attributed to the program later.
        set_environment(library_changes, self._baseline_environ)
        self._native_variables = effects.native_variables()
        self._bindings = effects.bindings()

        new_sources = list(self._sources.items())[self._recorded_source_count :]
        self._recorded_source_count = len(self._sources)
        entry = RecordedImport(
            module=spec.name,
            packages=frozenset(new_packages & loaded_modules),
            cwd=cwd,
            path=path,
            argv=argv,
            env_changes=program_changes,
            logging_configured=logging_configured,
            source_mtimes=dict(new_sources),
        )
        self._write("ab", entry, Reached(module=spec.name, importer=current_importer()))

    def _write(self, mode: str, *entries: object) -> None:
        """Pickle entries into the record file. If writing fails, the record ends here."""
        try:
            with self._path.open(mode) as file:
                file.write(b"".join(map(pickle.dumps, entries)))
        except OSError:
            self._is_cut_off = True


def _is_library(spec: ModuleSpec) -> bool:
    return owner_of(spec) in (Owner.FRAMEWORK, Owner.INSTALLED)
