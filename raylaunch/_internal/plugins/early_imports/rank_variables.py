"""Checks that each early import has seen the environment variables that the restarted program would have given it.

When the program reaches an import that the spare has already made, the rank compares the environment with the
environment of that import. Only the variables that the import may have read are compared. Python finds the module in
`sys.modules` and runs no import hook, so the rank needs other signs that the program has reached the import:

1. One of the program's import statements names the module, or the module of a later import.
2. The program is about to repeat a write that followed the import in the previous generation.
3. The program makes its first step, or ends.

The last two signs serve the *lazy* imports, which a library makes on demand. For example, Transformers imports
`transformers.trainer` at the first use of `Trainer`. The rank recognizes a write by its variable and by its *position*,
which consists of the program's lines on the stack. A new write may or may not precede a lazy import, so it counts as a
difference if the import may have read the variable.

After a difference, the rank waits until the coordinator has ended the generation. If the variable then has yet
another value at that import, the variable keeps changing, and the node's later records end before the import.
"""

from __future__ import annotations

import builtins
import contextlib
import itertools
import json
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from traceback import walk_stack
from types import FrameType, ModuleType
from typing import Any

from raylaunch._internal.core.protocol.agent_socket import ask_agent
from raylaunch._internal.core.rank import import_hooks
from raylaunch._internal.core.system.env import GENERATION_VARIABLES
from raylaunch._internal.plugins.early_imports import rank_effects as effects
from raylaunch._internal.plugins.early_imports.rank_effects import Owner
from raylaunch._internal.plugins.early_imports.rank_record import (
    Difference,
    Reached,
    RecordedImport,
    Write,
    add_difference,
)

#: The request with which a rank asks its agent to emit a `VariableChanged` event.
VARIABLE_CHANGED = "variable_changed"
#: The prefixes of the modules whose frames lie between the program and the hooks of this plugin.
_HOOK_MODULES = ("contextlib", "importlib._bootstrap", import_hooks.__name__, __name__.rpartition(".")[0])


@dataclass(frozen=True, kw_only=True, eq=False)
class ObservedImport:
    """An import that this process has made as a spare, and the variables that the import has seen."""

    #: The module of `entry`, or a dependency of that module which the program imports earlier.
    module: str
    entry: RecordedImport
    #: The name of the module whose code has requested the import in the previous generation.
    importer: str
    environ: Mapping[str, str]
    #: The variables that the import has looked up or set.
    names_read: set[str]
    #: The import may also have read any variable that begins with one of these prefixes.
    prefixes_read: tuple[str, ...]

    def may_read(self, name: str) -> bool:
        return name in self.names_read or name.startswith(self.prefixes_read)


class VariableCheck:
    """Compares the environment with the environment of each early import, when the program reaches that import.

    Args:
        directory: The node agent's directory.
        imports: The early imports of this process.
        order: The indices of the events in the previous generation's record.
        add_event: Appends an event to this generation's record.
    """

    def __init__(
        self,
        directory: str,
        *,
        imports: Sequence[ObservedImport],
        order: Mapping[str | Write, int],
        add_event: Callable[[Reached | Write], None],
    ) -> None:
        self._directory = directory
        self._pid = os.getpid()
        self._generation = int(os.environ.get("RAYLAUNCH_GENERATION", "0"))
        self._order = order
        self._add_event = add_event
        self._initial_environ = effects.native_environ()
        self._early_modules = sys.modules.keys() - {"__main__"}
        previous_writes = [event for event in order if isinstance(event, Write)]
        self._known_positions = {write.position for write in previous_writes}
        self._known_names = {write.name for write in previous_writes} | self._initial_environ.keys()
        self._write_counts: Counter[tuple[object, str]] = Counter()

        self._imports = sorted(imports, key=lambda early: order[early.module])
        recorded = [early for early in imports if early.module == early.entry.module]
        self._imports_by_name = {package: early for early in recorded for package in early.entry.packages}
        self._imports_by_name.update((early.module, early) for early in imports)
        #: The imports that haven't been compared yet.
        self._unchecked = set(imports)
        #: The imports for which a statement of the program is still expected. The second sign assumes that an import
        #: hasn't moved, so these imports are compared at their statement even if they were compared before.
        self._awaited = {early for early in imports if early.importer not in self._early_modules}
        self._statement_hook = contextlib.ExitStack()
        if self._awaited:
            self._statement_hook.enter_context(_watch_statements(self._before_statement))

    def stop_watching_statements(self) -> None:
        self._statement_hook.close()

    def _before_statement(self, modules: Collection[str]) -> None:
        """Handle an import statement that names these modules."""
        for name in self._imports_by_name.keys() & modules:
            early = self._imports_by_name[name]
            is_open = early in self._unchecked or early in self._awaited
            # A library's statement is no sign, because the library may import the module only if it is already loaded.
            if is_open and os.getpid() == self._pid and current_importer() not in self._early_modules:
                reached = self._imports_before(self._order[early.module] + 1)
                self._compare(reached & (self._unchecked | self._awaited))
                self._awaited -= reached

        # Remove the hook as soon as possible, because torch.compile would trace its frames.
        if not self._awaited:
            self.stop_watching_statements()

    def before_write(self, name: str) -> None:
        """Handle the imminent change of a variable."""
        frames = [frame for frame in _calling_frames() if _owner_of_frame(frame) is not Owner.PYTHON]
        program_frames = [frame for frame in frames if _owner_of_frame(frame) is not Owner.FRAMEWORK]
        position = tuple((frame.f_code.co_filename, frame.f_lineno) for frame in program_frames)
        write = Write(position=position, name=name, repetition=self._write_counts[position, name])
        self._write_counts[position, name] += 1

        # A new position matters only for the program's own writes, because a resumed program often calls a library from
        # another line, and Accelerate 1.15 then clears and restores the environment at a new position.
        is_own_write = frames[:1] == program_frames[:1]
        is_new = name not in self._known_names or (is_own_write and position not in self._known_positions)
        if write in self._order:
            self._compare(self._imports_before(self._order[write]) & self._unchecked)
        elif is_new and any(early.may_read(name) for early in self._unchecked - self._awaited):
            self._report_difference(name)
        self._add_event(write)

    def finish(self) -> None:
        """Compare the remaining imports. The program has made its first step, or has ended."""
        self._compare(set(self._unchecked))

    def _imports_before(self, index: int) -> set[ObservedImport]:
        return {early for early in self._imports if self._order[early.module] < index}

    def _compare(self, imports: set[ObservedImport]) -> None:
        if not imports:
            return
        self._unchecked -= imports
        environ = effects.native_environ()
        changed_names = effects.diff_environ(self._initial_environ, environ).keys()
        for early in sorted(imports, key=self._imports.index):
            # Only the program's changes and the generation's variables are compared. The remaining variables may differ
            # for harmless reasons. For example, the variables that later imports have set exist from the start.
            names = changed_names | early.entry.env_changes.keys() | (early.names_read & GENERATION_VARIABLES)
            for name in sorted(names):
                if environ.get(name) != early.environ.get(name) and early.may_read(name):
                    difference = Difference(module=early.entry.module, name=name, value=environ.get(name))
                    add_difference(self._directory, difference)
                    self._report_difference(name)
            self._add_event(Reached(module=early.module, importer=early.importer))

    def _report_difference(self, name: str) -> None:
        fields = json.dumps({"generation": self._generation, "name": name})
        if ask_agent(self._directory, f"{VARIABLE_CHANGED} {fields}", seconds=None):
            threading.Event().wait()
        os._exit(1)  # Without an agent, this generation is over anyway.


def current_importer() -> str:
    """Return the name of the module whose code has requested the current import."""
    return next((_module_name(frame) for frame in _calling_frames()), "")


def _calling_frames() -> Iterator[FrameType]:
    """Yield the frames of the current thread from the innermost frame on, without the frames of import hooks."""
    for frame, _ in walk_stack(sys._getframe()):  # noqa: SLF001 - a documented function
        if not _module_name(frame).startswith(_HOOK_MODULES):
            yield frame


def _module_name(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _owner_of_frame(frame: FrameType) -> Owner:
    return effects.owner_of_file(frame.f_code.co_filename)


@contextlib.contextmanager
def _watch_statements(callback: Callable[[set[str]], None]) -> Iterator[None]:
    """Call `callback` before each absolute import statement, with the modules that the statement may name (ADR 22)."""
    original = builtins.__import__

    # Callers may use the keywords of `__import__`.
    def import_statement(
        name: str,
        globals: Any = None,  # noqa: A002
        locals: Any = None,  # noqa: A002
        fromlist: Sequence[str] | None = (),
        level: int = 0,
    ) -> ModuleType:
        if level == 0 and isinstance(name, str):
            parents = itertools.accumulate(name.split("."), "{}.{}".format)
            items = fromlist if isinstance(fromlist, (tuple, list)) else ()
            callback({*parents, *(f"{name}.{item}" for item in items)})
        return original(name, globals, locals, fromlist, level)

    builtins.__import__ = import_statement
    yield
    if builtins.__import__ is import_statement:  # Otherwise the program's own wrapper would be lost.
        builtins.__import__ = original


def watch_writes(callback: Callable[[str], None], *, undo: contextlib.ExitStack) -> None:
    """Call `callback` with the name of each variable that is about to change, until `undo` is closed (ADR 22).

    `os.environ` calls the two functions that are wrapped here. An audit hook would see the same calls, but can't be
    removed, and would slow down the whole training run.
    """

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def write(name: Any, *values: Any) -> None:
            value = os.fsencode(values[0]) if values else None
            if value != os.environb.get(os.fsencode(name)):
                callback(os.fsdecode(name))
            original(name, *values)

        return write

    for function_name in ("putenv", "unsetenv"):
        undo.callback(setattr, os, function_name, getattr(os, function_name))
        setattr(os, function_name, wrap(getattr(os, function_name)))
