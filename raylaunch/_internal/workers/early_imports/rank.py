"""Imports libraries in a spare or a forkserver, before the user's program starts.

Each import runs with the working directory, `sys.path`, `sys.argv` and environment that the program would have given
it. A library may print a warning or set an environment variable, but the rank's log files and environment don't exist
yet. So `EarlyImports` saves these effects, and applies them when the process becomes a rank.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from raylaunch._internal.core.rank.hooks import source_hooks
from raylaunch._internal.core.rank.preload import gc_paused
from raylaunch._internal.core.rank.progress import after_each_step
from raylaunch._internal.core.rank.step_loop import step_listeners
from raylaunch._internal.core.system import cuda_driver
from raylaunch._internal.core.system.descriptors import open_memory_file
from raylaunch._internal.core.system.env import RANK_VARIABLES
from raylaunch._internal.core.system.environ_reads import watch_environ
from raylaunch._internal.core.system.import_hooks import when_imported
from raylaunch._internal.core.system.temporary_env import set_environment
from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.workers.early_imports import rank_effects as effects
from raylaunch._internal.workers.early_imports.rank_effects import EnvChanges
from raylaunch._internal.workers.early_imports.rank_record import (
    Record,
    RecordedImport,
    modified_at,
    read_record,
)
from raylaunch._internal.workers.early_imports.rank_recorder import ImportRecorder


class _Markers:
    """The files through which a spare tells later spares that it couldn't repeat the import of a module.

    The first file exists during the import, so it remains after an exception, a crash or a hang. The next generation
    tries again, because the cause may be an outage. An import that initializes CUDA is never tried again on the node.
    """

    def __init__(self, record: Path, module: str) -> None:
        self._unfinished = record.with_name(f"{record.name}.{module}")
        self._initializes_cuda = record.with_name(f"initializes-cuda.{module}")

    def begin_import(self) -> str | None:
        """Return the reason why this spare must not try the import, or None."""
        if self._initializes_cuda.exists():
            return "which initializes CUDA. Import it below the other libraries"
        try:
            self._unfinished.touch(exist_ok=False)
        except FileExistsError:
            return "whose import has failed in a spare. Import it below the other libraries"
        except OSError as error:
            return f"because {self._unfinished.parent} can't be written: {error.strerror}"
        return None

    def end_import(self, *, initializes_cuda: bool) -> None:
        with contextlib.suppress(OSError):
            if initializes_cuda:
                self._unfinished.rename(self._initializes_cuda)
            else:
                self._unfinished.unlink()


class EarlyImports:
    """Performs the early imports of a process, and remembers their effects. Forks inherit this object."""

    def __init__(self) -> None:
        #: The changes that the imported libraries have made to the environment.
        self.env_changes: EnvChanges = {}
        self._replayed = Record()
        #: The variables that each replayed import has read by name, by the import's module.
        self._names_read: dict[str, set[str]] = {}
        #: Why the replay has stopped before the end of the record, if it has.
        self._explanation = ""
        #: The output of the imports to stdout and stderr, by file descriptor.
        self._output = {1: b"", 2: b""}

    @contextlib.contextmanager
    def import_context(
        self, cwd: str, path: Sequence[str], argv: Sequence[str], env_changes: EnvChanges
    ) -> Iterator[None]:
        """Run a block with the program's working directory, `sys.path`, `sys.argv` and environment changes.

        Afterwards, these settings are restored, except for environment variables that the block has changed and entries
        that it has added to `sys.path`. The block's output is saved for `start_program`.
        """
        saved_cwd = os.getcwd()
        saved_path = list(sys.path)
        saved_argv = sys.argv
        saved_environ = effects.copy_environ()

        os.chdir(cwd)
        sys.path[:] = path
        sys.argv = list(argv)
        set_environment(env_changes)
        program_environ = effects.copy_environ()
        try:
            with self._capture_output(1), self._capture_output(2):
                yield
        finally:
            library_changes = effects.diff_environ(program_environ, effects.copy_environ())
            self.env_changes.update(library_changes)
            names_to_restore = env_changes.keys() - library_changes.keys()
            set_environment({name: saved_environ.get(name) for name in names_to_restore})

            new_entries = [entry for entry in sys.path if entry not in (*path, *saved_path)]
            were_prepended = sys.path[:1] == new_entries[:1]
            sys.path[:] = [*new_entries, *saved_path] if were_prepended else [*saved_path, *new_entries]
            sys.argv = saved_argv
            os.chdir(saved_cwd)

    def replay(self, record: Path) -> tuple[str, ...] | Ending:
        """Import the libraries in a rank's import record, and return the fields to which this spare is pinned.

        If a library reads a variable such as LOCAL_RANK during its import, the spare can only become a rank with the
        same value. The result names the `Assignment` fields that determine such variables (see `WorkerReady.pinned`).

        If an import fails, the result is an `Ending`, and this process must not become a rank. The slot's next spare
        stops before that import.
        """
        recorded = read_record(record)
        self._replayed = replace(recorded, imports=[])
        self._explanation = recorded.first_step.explanation if recorded.first_step else ""
        device_count_before = cuda_driver.device_count()

        with gc_paused():
            for entry in recorded.imports:
                markers = _Markers(record, entry.module)
                if obstacle := markers.begin_import():
                    self._explanation = f"spares stop importing before {entry.module}, {obstacle}"
                    break
                try:
                    self._import(entry, recorded.rank_variables)
                except BaseException as error:  # a module may raise anything, even SystemExit
                    message = f"importing {entry.module} raised {type(error).__name__}: {error}"
                    return Ending(EndKind.CANNOT_WORK, message=message, traceback=ending_of(error).traceback)

                # The record normally ends before an import that initializes CUDA. But the recorder misses such an
                # import if the program has already initialized CUDA.
                initializes_cuda = "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized()
                markers.end_import(initializes_cuda=initializes_cuda)
                if initializes_cuda:
                    return Ending(EndKind.CANNOT_WORK, message=f"importing {entry.module} initializes CUDA")
                self._replayed.imports.append(entry)

        names_read = set().union(*self._names_read.values())
        # The CUDA driver reads CUDA_VISIBLE_DEVICES only once, when it is initialized.
        if cuda_driver.device_count() != device_count_before:
            names_read.add("CUDA_VISIBLE_DEVICES")
        pinned = {field for name in names_read for field in RANK_VARIABLES.get(name, ())}
        return tuple(sorted(pinned))

    def is_outdated(self, plugins: tuple[str, ...]) -> bool:
        """Return whether the user has edited a file that ran before a replayed import, and that isn't kept."""
        for entry in self._replayed.imports:
            for path, recorded_mtime in entry.source_mtimes.items():
                if modified_at(path) != recorded_mtime and source_hooks(plugins).look_up(path) is None:
                    return True
        return False

    def start_program(self, directory: str, script: str | None = None) -> None:
        """Apply the saved environment changes, print the saved output, and record the imports until the first step.

        Call this when the process has become a rank. `directory` is the node agent's directory, and `script` is the
        path of the program's main file. It is empty for a module, and None for a function.
        """
        set_environment(self.env_changes)
        for fd, output in self._output.items():
            with contextlib.suppress(OSError), open(fd, "wb", closefd=False) as file:  # the disk may be full
                file.write(output)
        recorder = ImportRecorder(
            directory,
            replayed=self._replayed,
            names_read=self._names_read,
            library_changes=self.env_changes,
            explanation=self._explanation,
            script=script,
        )
        when_imported("torch", lambda: after_each_step(recorder.after_step))
        step_listeners.append(recorder.after_step)

    def _import(self, entry: RecordedImport, rank_variables: Mapping[str, str]) -> None:
        """Import one library under the recorded conditions, and note the variables that the import reads."""
        handler = logging.NullHandler()
        if entry.logging_configured:  # keep the library from adding a handler of its own
            logging.root.addHandler(handler)
        try:
            env_changes = {**rank_variables, **entry.env_changes}
            with (
                self.import_context(cwd=entry.cwd, path=entry.path, argv=entry.argv, env_changes=env_changes),
                watch_environ() as reads,
            ):
                importlib.import_module(entry.module)
            # An extension module has two entries, and only the first one imports anything.
            self._names_read.setdefault(entry.module, reads.names())
        finally:
            logging.root.removeHandler(handler)

    @contextlib.contextmanager
    def _capture_output(self, fd: int) -> Iterator[None]:
        """Save everything that the block writes to a file descriptor, including the output of C code."""
        saved_fd = os.dup(fd)
        with open(open_memory_file("raylaunch-output"), "r+b") as capture_file:
            os.dup2(capture_file.fileno(), fd)
            try:
                yield
            finally:
                os.dup2(saved_fd, fd)
                os.close(saved_fd)
                capture_file.seek(0)
                self._output[fd] += capture_file.read()
