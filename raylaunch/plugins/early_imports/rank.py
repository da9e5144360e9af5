"""Imports libraries in a process whose program hasn't started, and keeps what they did until it starts."""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from raylaunch.core.rank.hooks import RankHooks
from raylaunch.core.rank.preload import gc_paused
from raylaunch.core.rank.progress import after_each_step
from raylaunch.core.system import cuda_driver
from raylaunch.core.system.env import RANK_VARIABLES
from raylaunch.core.system.linux import open_memory_file
from raylaunch.errors import Ending, EndKind, ending_of
from raylaunch.plugins.early_imports import rank_effects as effects
from raylaunch.plugins.early_imports.rank_advice import Cutoff
from raylaunch.plugins.early_imports.rank_effects import Changes
from raylaunch.plugins.early_imports.rank_record import Import, Recorder, modified_at, read_record


def hooks() -> RankHooks:
    """Return the hooks for a function's worker. A script's fork uses the forkserver's `EarlyImports` directly."""
    early = EarlyImports()

    def record_until_first_step(directory: str) -> None:
        recorder = early.start_program(directory)
        after_each_step(recorder.stop)

    return RankHooks(import_early=early.replay, before_function_loads=record_until_first_step)


class EarlyImports:
    """What has been imported in this process, or in the forkserver from which it was forked, before its program."""

    def __init__(self) -> None:
        #: The variables that libraries have changed.
        self.variables: Changes = {}
        #: Why the script's head has ended, or None if this process has run no head.
        self.head_cutoff: Cutoff | None = None
        self._replayed: list[Import] = []
        #: What libraries have written to stdout and stderr.
        self._output = {1: b"", 2: b""}

    @contextlib.contextmanager
    def importing(self, cwd: str, path: Sequence[str], argv: Sequence[str], changed: Changes) -> Iterator[None]:
        """Give the block the program's working directory, `sys.path`, arguments and variables, and keep its output.

        Afterwards only the block's own changes remain.
        """
        own_cwd, own_path, own_argv, own_environ = os.getcwd(), list(sys.path), sys.argv, effects.environ()
        os.chdir(cwd)
        sys.path[:], sys.argv = path, list(argv)
        effects.apply(changed)
        given = effects.environ()
        try:
            with self._keeping_output(1), self._keeping_output(2):
                yield
        finally:
            by_library = effects.difference(given, effects.environ())
            self.variables.update(by_library)
            effects.apply({name: own_environ.get(name) for name in changed.keys() - by_library.keys()})
            added = [entry for entry in sys.path if entry not in (*path, *own_path)]
            sys.path[:] = [*added, *own_path] if sys.path[:1] == added[:1] else [*own_path, *added]
            sys.argv = own_argv
            os.chdir(own_cwd)

    def replay(self, record: Path) -> tuple[str, ...] | Ending:
        """Import what a rank of this node has recorded. Returns `WorkerReady.pinned`, or why this process is spoilt."""
        own, imports = read_record(record)
        pinned: set[str] = set()
        packages, had_driver = _packages(), cuda_driver.device_count()
        with gc_paused():
            for one in imports:
                if one.module not in sys.modules and (problem := self._import(one, own)):
                    return problem
                self._replayed.append(one)
                pinned.update(*(RANK_VARIABLES[name] for name in one.depends_on))
        if cuda_driver.device_count() != had_driver:  # CUDA reads its mask only once
            pinned.update(RANK_VARIABLES["CUDA_VISIBLE_DEVICES"])
        if _packages() - packages or any(one.uses_changed for one in self._replayed):
            pinned.add("run")
        return tuple(sorted(pinned))

    def is_outdated(self) -> bool:
        """Return whether the user has edited a file that ran before one of the replayed imports."""
        return any(modified_at(path) != at for one in self._replayed for path, at in one.sources.items())

    def start_program(self, directory: str, script: str = "") -> Recorder:
        """Show the libraries' changes and output in this process, which has become a rank. Record further imports."""
        effects.apply(self.variables)
        for number, output in self._output.items():
            with contextlib.suppress(OSError), open(number, "wb", closefd=False) as file:  # the disk may be full
                file.write(output)
        return Recorder(directory, self._replayed, script, self.head_cutoff)

    def _import(self, one: Import, rank_variables: Mapping[str, str]) -> Ending | None:
        handler = logging.NullHandler()
        if one.logging_configured:
            logging.root.addHandler(handler)
        try:
            with self.importing(one.cwd, one.path, one.argv, {**rank_variables, **one.changed}):
                importlib.import_module(one.module)
        except BaseException as error:  # a module may raise anything, also SystemExit
            message = f"importing {one.module} raised {type(error).__name__}: {error}"
            return Ending(EndKind.CANNOT_WORK, message=message, traceback=ending_of(error).traceback)
        finally:
            logging.root.removeHandler(handler)
        # The record can't show this if the program had initialised CUDA before.
        if "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized():
            return Ending(EndKind.CANNOT_WORK, message=f"importing {one.module} initialises CUDA")
        return None

    @contextlib.contextmanager
    def _keeping_output(self, number: int) -> Iterator[None]:
        own = os.dup(number)
        with open(open_memory_file("raylaunch-output"), "r+b") as kept:
            os.dup2(kept.fileno(), number)
            try:
                yield
            finally:
                os.dup2(own, number)
                os.close(own)
                kept.seek(0)
                self._output[number] += kept.read()


def _packages() -> set[str]:
    """Return the imported top-level packages, without the standard library."""
    return {name for name in sys.modules.copy() if "." not in name} - sys.stdlib_module_names
