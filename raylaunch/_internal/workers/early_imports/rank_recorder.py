"""Records a rank's imports of frameworks until its first step, so that a spare can repeat these imports (`rank.py`).

`ImportRecorder` hooks into the import system. It records only outermost imports: if the program imports `transformers`,
which imports `torch`, the record has a single entry. An installed package that isn't in `FRAMEWORKS` counts as a part
of the program. Around each import of a framework, the recorder compares the state of the
process, to decide whether a spare would get the same result without running the user's code first. That is not the case
if, for example, the program has patched another library, or has seeded a generator from which the import draws.

The record ends before the first import that a spare couldn't repeat, since all later imports may depend on that import.
An error in the recorder also just ends the record, and never disturbs the program. Later imports are still timed, so
that the user learns when imports have slowed a restart.

A library keeps the values that it has read in the spare. The user may have edited a `.env` file since then, and may
expect a restart to notice. So at its first step, a restarted rank compares the variables that its early imports have
read by name with the previous generation's values. After a difference, the record ends before that import.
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
from collections.abc import Generator, Iterable, Iterator, Mapping
from dataclasses import replace
from importlib.machinery import ModuleSpec
from pathlib import Path

from raylaunch._internal.core.protocol.agent_socket import show_message
from raylaunch._internal.core.rank import seeds
from raylaunch._internal.core.rank.preload import preload_readers
from raylaunch._internal.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch._internal.core.system.environ_reads import watch_environ
from raylaunch._internal.core.system.import_hooks import SpecObserver, load_within
from raylaunch._internal.core.system.paths import import_record_path
from raylaunch._internal.core.system.temporary_env import set_environment
from raylaunch._internal.workers.early_imports import rank_effects as effects
from raylaunch._internal.workers.early_imports.rank_effects import EnvChanges, Owner, owner_of
from raylaunch._internal.workers.early_imports.rank_record import (
    FirstStep,
    Record,
    RecordedImport,
    modified_at,
    read_record,
)
from raylaunch._internal.workers.early_imports.rank_timing import ImportTimer, explain_missing_spare

#: The reasons why a record ends, each with its remedy. They continue "spares stop importing before MODULE, ...".
_CHANGED_VARIABLE = "which reads {name}, a variable that has changed. If it keeps its value, later restarts are fast"
_SEARCH = "because {name} searches all variables, including those of a generation. Import it last, or don't preload it"
_GENERATION_VARIABLE = "which reads {name}. Import the other libraries first"
_DOTENV = "which calls load_dotenv. Import the other libraries first"
_NATIVE_VARIABLE = "because {name} was set without os.environ. Set that variable before the launch"
_OVERWRITTEN_VARIABLE = "which overwrites the program's {name}. Set that variable before the launch"
_CHANGED_STATE = "which changes the state of {name}. Import it below the other libraries, and above any seed"
_USER_CODE = "which imports {name} from outside site-packages. If that module may run early, add it to preload"
_PATCH = "because {name}"


class ImportRecorder:
    """Records the imports of the main thread, from the construction of this object until `stop` is called.

    Args:
        directory: the node agent's directory.
        replayed: the record that this process has replayed as a spare. The new record begins with its imports.
        names_read: the variables that each import of that replay has read by name, by the import's module.
        library_changes: the changes that the early imports have made to the environment.
        explanation: why the replay lacks some of the previous rank's imports, or an empty string.
        script: the path of the program's main file. It is empty for a module, and None for a function.
    """

    def __init__(
        self,
        directory: str,
        *,
        replayed: Record,
        names_read: Mapping[str, set[str]],
        library_changes: EnvChanges,
        explanation: str,
        script: str | None,
    ) -> None:
        self._pid = os.getpid()
        rank = os.environ.get("RANK", "")
        self._path = import_record_path(directory, rank=rank, generation=os.environ.get("RAYLAUNCH_GENERATION", ""))
        record_pattern = import_record_path(directory, rank=rank, generation="*").name
        with contextlib.suppress(OSError):
            if not replayed.rank_variables:
                earlier_paths = Path(directory).glob(record_pattern)
                explanation = explain_missing_spare([read_record(path) for path in earlier_paths])
            for old_file in Path(directory).glob(f"{record_pattern}*"):  # records and their markers
                old_file.unlink()
        self._is_cut_off = False
        self._timer = ImportTimer(
            directory, has_replayed=bool(replayed.rank_variables), explanation=explanation, is_function=script is None
        )
        self._replayed = replayed
        self._names_read = names_read
        self._library_changes = library_changes

        self._initial_environ = effects.copy_environ()
        #: The environment as it would be without the program's own changes.
        self._baseline_environ = dict(self._initial_environ)
        self._native_variables = effects.native_variables()
        self._bindings = effects.bindings(submodules=sys.modules)
        #: The unknown installed package whose import is running, or an empty string for the rest of the program.
        self._running_package = ""
        #: The monkey patches so far, each with the value of `_running_package` when the patch was first seen.
        self._patch_authors: dict[effects.Patch, str] = {}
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
        self._observer = SpecObserver(self._on_module_found)
        atexit.register(self.stop)

        names = (*RANK_VARIABLES, *GENERATION_VARIABLES)
        self._rank_variables = {name: self._initial_environ[name] for name in names if name in self._initial_environ}
        self._write("wb", self._rank_variables, *replayed.imports)

    def after_step(self) -> None:
        """Complete the record. This is called after every step, but only the first call acts."""
        if not self._is_active():
            return
        self.stop()

        environ = effects.copy_environ()
        # The next rank may not meet the obstacle again, but its spare still stops there.
        first_step = FirstStep(
            env_changes=effects.diff_environ(self._initial_environ, environ),
            explanation=self._timer.explanation if self._is_cut_off else "",
        )
        changed_names = self._changed_since_previous_generation(environ)
        for index, entry in enumerate(self._replayed.imports):
            if stale_names := changed_names & self._names_read[entry.module]:
                names = " and ".join(sorted(stale_names))
                self._warn(
                    f"{names} has changed since the previous generation, but {entry.module} was imported in advance,"
                    f" and keeps the earlier value. The next restart is slower, because it imports {entry.module} and"
                    " all later libraries afresh"
                )
                explanation = f"spares stop importing before {entry.module}, {_CHANGED_VARIABLE.format(name=names)}"
                first_step = replace(first_step, explanation=explanation)
                self._write("wb", self._rank_variables, *self._replayed.imports[:index])
                break
        self._write("ab", first_step)

    def _changed_since_previous_generation(self, environ: Mapping[str, str]) -> set[str]:
        """Return the variables to which the program has given another value than at the previous first step."""
        if self._replayed.first_step is None:
            return set()
        previous_environ = dict(self._initial_environ)
        set_environment(self._replayed.first_step.env_changes, previous_environ)
        # A library may set a variable of its own to a new value in each process, as MLflow does with its session id.
        changes = effects.diff_environ(previous_environ, environ).items() - self._library_changes.items()
        return {name for name, _ in changes} - GENERATION_VARIABLES - RANK_VARIABLES.keys()

    def stop(self) -> None:
        """Stop recording. This is called at the first step and at the exit, but only the first call acts."""
        if not self._is_active():
            return
        self._is_stopped = True
        self._timer.is_active = False
        self._observer.close()
        self._bindings = {}

        program_changes = effects.diff_environ(self._baseline_environ, effects.copy_environ())
        for name in sorted(program_changes.keys() & preload_readers.keys()):
            self._warn(
                f"preload: {preload_readers[name]} has read {name} before the function has set that variable. Pass the"
                " variable in env, or remove the module from preload"
            )

    def _is_active(self) -> bool:
        return not self._is_stopped and os.getpid() == self._pid

    def _warn(self, text: str) -> None:
        show_message(str(self._path.parent), text, topic=text)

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
        outer_package = self._running_package
        self._switch_to(package)
        try:
            with self._timer.measure(package, is_known=False):
                yield
        finally:
            self._switch_to(outer_package)

    def _switch_to(self, package: str) -> None:
        """Note that the code of another package runs from now on, so that each patch is attributed to its author."""
        if package != self._running_package and self._is_active() and not self._is_cut_off:
            with contextlib.suppress(Exception):  # an error in the recorder must not disturb the program
                self._note_patches(submodules=())  # A search of the submodules would slow each restart.
        self._running_package = package

    def _note_patches(self, *, submodules: Iterable[str]) -> None:
        """Note the monkey patches since the last import of a library."""
        for patch in effects.find_patches(self._bindings, effects.bindings(submodules=submodules)):
            self._patch_authors.setdefault(patch, self._running_package)

    def _describe_patch(self, patch: effects.Patch) -> str:
        if patch.name.count(".") > 1:  # `_switch_to` doesn't see the patches of submodules.
            return (
                f"{patch.name} was replaced. Import the libraries above that replacement, unless they need it. If an"
                " installed package makes the replacement, add that package to preload"
            )
        if author := self._patch_authors[patch]:
            return f"{author} has replaced {patch.name}. {self._timer.preload_advice(author)}"
        return f"the program has replaced {patch.name}. Import the libraries above that line, unless they need it"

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
            # If a compiled function causes the import, torch 2.13 would spend minutes on tracing the recorder.
            if hasattr(sys.modules.get("torch._dynamo"), "disable"):
                sys.modules["torch"].compiler.disable(next)(recording, None)
            else:
                next(recording, None)
        except Exception as error:  # an error in the recorder must not disturb the program
            self._is_cut_off = True
            self._timer.explanation = f"spares stop at an import that raylaunch couldn't record: {error!r}"

    def _record(self, spec: ModuleSpec) -> Generator[None]:
        """Observe one import, which takes place at the `yield`.

        If a spare can repeat the import, append it to the record. Otherwise, end the record.
        """
        # Capture the conditions that the program has set up for this import.
        listing = effects.current_listing()
        is_configuration = not listing and effects.is_model_configuration(spec.name)
        if listing and listing.environ:
            native_changes = {}
            state_before = self._state
            environ_before = listing.environ
            listing.environ = None
        else:
            native_changes = dict(effects.native_variables().items() - self._native_variables.items())
            state_before = effects.process_state()
            environ_before = effects.copy_environ()
            self._unused_generators -= effects.changed_parts(self._state, state_before)
            self._note_patches(submodules=() if is_configuration else sys.modules)
        logging_configured = logging.root.hasHandlers()
        program_changes = effects.diff_environ(self._baseline_environ, environ_before)
        cwd = os.getcwd()
        path = tuple(sys.path)
        argv = tuple(sys.argv)

        with watch_environ() as reads:
            yield

        # Decide whether a spare would get the same result.
        nested_specs = self._nested_specs or []
        loaded_modules = {nested.name for nested in nested_specs if nested.name in sys.modules}
        environ_after = effects.copy_environ()
        library_changes = effects.diff_environ(environ_before, environ_after)
        self._state = effects.process_state()
        user_modules = {nested.name for nested in nested_specs if owner_of(nested) is Owner.USER}
        new_packages = {nested.name for nested in nested_specs if "." not in nested.name and _is_library(nested)}
        culprits_by_obstacle = {
            _SEARCH: effects.unknown_searchers(reads.searchers, packages=new_packages & loaded_modules),
            _GENERATION_VARIABLE: reads.names() & GENERATION_VARIABLES,
            _DOTENV: reads.names() & {effects.DOTENV_SWITCH},
            _NATIVE_VARIABLE: native_changes.keys(),
            _OVERWRITTEN_VARIABLE: library_changes.keys() & program_changes.keys(),
            _CHANGED_STATE: effects.changed_parts(state_before, self._state) - self._unused_generators,
            _USER_CODE: user_modules & loaded_modules,
            _PATCH: [
                self._describe_patch(patch)
                for patch in self._patch_authors
                if patch.may_affect(nested_specs, has_new_package=bool(new_packages))
            ],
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
        if listing:
            listing.environ = environ_after
        # Transformers' models patch no other module, but the packages that they import might.
        if listing and all(name.startswith("transformers.models.") for name in loaded_modules):
            self._bindings |= {name: effects.attributes_of(name).copy() for name in loaded_modules}
        else:
            self._bindings |= effects.bindings(submodules=loaded_modules if is_configuration else sys.modules)
        effects.expect_binding(self._bindings, module=spec.name)

        new_sources = list(self._sources.items())[self._recorded_source_count :]
        self._recorded_source_count = len(self._sources)
        entry = RecordedImport(
            module=spec.name,
            cwd=cwd,
            path=path,
            argv=argv,
            env_changes=program_changes,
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


def _is_library(spec: ModuleSpec) -> bool:
    return owner_of(spec) in (Owner.FRAMEWORK, Owner.INSTALLED)
