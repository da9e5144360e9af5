"""Checks that each early import has seen the environment variables that the restarted program would have given it.

When the program reaches an import that the spare has already made, the rank compares the environment with the
environment of that import. Only the variables that the import may have read are compared. The working directory,
`sys.argv` and `sys.path` count as variables too. Python finds the module in `sys.modules` and runs no import hook, so
the rank needs other signs that the program has reached the import:

1. A *request*, which is an import statement or a call of `import_module`, names the module or a later import's module.
2. The program is about to repeat a write that followed the import in the previous generation.
3. The program makes its first step, or ends.

An import is *confirmed* once a request has named its own module. Without that request, the program has either skipped
the import, or has made the import unseen. For example, Transformers imports `transformers.trainer` *lazily*, at the
first use of the attribute `Trainer`, and makes no request if a later early import has already used that attribute.
A skipped import may still follow at any time. So if the program makes a write that the previous generation lacked,
that write counts as a difference for each unconfirmed import that may have read the variable. The rank recognizes a
write by its variable, by its value and by its *position*, which consists of the program's lines on the stack.

A variable that an early import has set exists from the start of the program, because a lazy import may pass unseen. If
the program looks that variable up before it reaches the import, that counts as a difference too.

After a difference, the rank waits until the coordinator has ended the generation. If the variable then has yet
another value at that import, the variable keeps changing, and the node's later records end before the import. After a
lookup, the records end there if the import still sets the variable.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from types import FrameType

from raylaunch._internal.core.protocol.agent_socket import ask_agent
from raylaunch._internal.core.rank.preload import EnvironReads, watch_environ
from raylaunch._internal.core.system.env import GENERATION_VARIABLES
from raylaunch._internal.plugins.early_imports import rank_effects as effects
from raylaunch._internal.plugins.early_imports.rank_effects import Owner
from raylaunch._internal.plugins.early_imports.rank_record import (
    Difference,
    Importer,
    Reached,
    RecordedImport,
    Write,
    add_difference,
)
from raylaunch._internal.plugins.early_imports.rank_watchers import (
    calling_frames,
    current_importer,
    module_of,
    watch_import_requests,
)

#: The request with which a rank asks its agent to emit a `VariableChanged` event.
VARIABLE_CHANGED = "variable_changed"
_PROGRAM_OWNERS = (Owner.USER, Owner.INSTALLED)


@dataclass(frozen=True, kw_only=True, eq=False)
class ObservedImport:
    """An import that this process has made as a spare, and the variables that the import has seen."""

    #: The module of `entry`, or a dependency of that module which the program imports earlier.
    module: str
    entry: RecordedImport
    #: The code that has requested the import in the previous generation.
    importer: Importer
    #: The variables before the import, together with the result of `effects.surroundings`.
    environ: Mapping[str, str]
    #: The keys of `environ` that the import has looked up or set.
    names_read: set[str]
    names_written: set[str]
    #: The import may also have read any variable that begins with one of these prefixes.
    prefixes_read: tuple[str, ...]

    def may_read(self, name: str) -> bool:
        has_prefix = name.startswith(self.prefixes_read) and name not in effects.SURROUNDINGS
        return name in self.names_read or has_prefix

    def is_sensitive(self, own_writes: Collection[str]) -> bool:
        """Return whether the time of this import matters to a program that sets the variables in `own_writes`."""
        reads_surroundings = not self.names_read.isdisjoint(effects.SURROUNDINGS)
        return bool(self.names_written) or reads_surroundings or any(map(self.may_read, own_writes))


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
        #: The imports whose own module no request has named yet.
        self._unconfirmed = set(imports)
        #: The imports that can't take place without a request.
        self._visible = {early for early in imports if early.importer.is_visible}
        own_writes = {write.name for write in previous_writes if write.is_own}
        self._sensitive = {early for early in imports if early.is_sensitive(own_writes)}
        own_imports = {early for early in self._visible if early.importer.module not in self._early_modules}
        #: The imports for whose requests the hooks stay in place.
        self._awaited = own_imports | self._sensitive
        self._request_hook = contextlib.ExitStack()
        if self._awaited:
            self._request_hook.enter_context(watch_import_requests(self._before_request))

        library_variables = {name for early in imports for name in early.names_written}
        self._lookups = _OwnLookups(library_variables, libraries=self._early_modules)
        self._lookup_hook = contextlib.ExitStack()
        if library_variables:
            self._lookup_hook.enter_context(watch_environ(self._lookups))

    def close(self) -> None:
        self._request_hook.close()
        self._lookup_hook.close()

    def finish(self) -> None:
        """Compare the remaining imports. The program has made its first step, or has ended."""
        self._compare(self._unchecked | self._expected())
        self._unconfirmed.clear()  # The request hook survives if the program has wrapped `__import__` itself.

    def _expected(self) -> set[ObservedImport]:
        """Return the imports that the program certainly hasn't requested yet."""
        return self._awaited & self._visible

    def _before_request(self, modules: Collection[str]) -> None:
        """Handle a request that names these modules."""
        for name in self._imports_by_name.keys() & modules:
            early = self._imports_by_name[name]
            if early in self._unconfirmed and os.getpid() == self._pid and self._is_sign(early):
                self._reach(early, is_confirmed=name == early.module)

    def _is_sign(self, early: ObservedImport) -> bool:
        # An untimely request by another library is no sign, because that library may import the module only if the
        # module is already loaded.
        requester = current_importer().module
        is_untimely = early in self._unchecked and requester != early.importer.module
        return requester not in self._early_modules or not is_untimely

    def _reach(self, early: ObservedImport, *, is_confirmed: bool) -> None:
        """Handle a request for an import's own module, which confirms the import, or for one of its dependencies."""
        passed = self._imports_before(self._order[early.module])
        # The program may have skipped a passed import, so an expected import is compared again at its own request.
        self._compare((passed & self._unchecked) | ({early} & (self._unchecked | self._expected())))
        self._awaited -= (passed | {early}) - (self._sensitive & self._visible)
        if is_confirmed:
            self._unconfirmed.discard(early)
            self._awaited.discard(early)

        # Remove the hooks as soon as possible, because torch.compile would trace their frames.
        if not self._awaited:
            self._request_hook.close()
        if not any(awaited.names_written for awaited in self._awaited):
            self._lookup_hook.close()

    def before_write(self, name: str, *, value: str | None) -> None:
        """Handle the imminent change of a variable. The value None means that the variable is removed."""
        program_frames = [frame for frame in calling_frames() if _owner_of_frame(frame) in _PROGRAM_OWNERS]
        position = tuple((frame.f_code.co_filename, frame.f_lineno) for frame in program_frames)
        is_own = _is_called_by_program()
        write = Write(
            position=position,
            name=name,
            repetition=self._write_counts[position, name],
            is_own=is_own,
            own_value=value if is_own else None,
        )
        self._write_counts[position, name] += 1

        if write in self._order:
            self._compare(self._imports_before(self._order[write]) & self._unchecked)
        readers = [early for early in self._imports_in_doubt(write) if early.may_read(name)]
        for early in readers:
            add_difference(self._directory, Difference(module=early.entry.module, name=name, value=value))
        if readers:
            self._report_difference(name)
        self._add_event(write)

    def _imports_in_doubt(self, write: Write) -> set[ObservedImport]:
        """Return the imports that may follow a write, although no later comparison would show that."""
        passed = self._unconfirmed - self._unchecked
        may_come_unseen = self._unchecked - self._expected()
        if not write.is_own:
            # Only a new variable counts, because a resumed program often calls a library from another line, and
            # Accelerate 1.15 then clears and restores the environment at a new position.
            return set() if write.name in self._known_names else may_come_unseen
        if write in self._order:
            # An invisible import is taken to have kept its place, because many programs set a constant variable below
            # `numpy.random.seed` or `torch._dynamo.config`.
            return passed & self._expected()
        # `mock.patch.dict` clears and restores all variables, including the new port and the libraries' variables.
        clears_or_restores = write.own_value in (None, self._initial_environ.get(write.name))
        if clears_or_restores and write.position in self._known_positions:
            return set()
        # The program may undo this write before an expected request, but a library may need the module meanwhile.
        saw_other_value = {early for early in self._unchecked if early.environ.get(write.name) != write.own_value}
        return passed | may_come_unseen | saw_other_value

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
            self._compare_import(early, values=environ, names=names)
            self._add_event(Reached(module=early.module, importer=early.importer))

    def _compare_import(self, early: ObservedImport, *, values: dict[str, str], names: set[str]) -> None:
        """Report a difference in the variables `names`, in the surroundings, or in the program's lookups."""
        surroundings_read = early.names_read & effects.SURROUNDINGS
        if surroundings_read:
            values = values | effects.surroundings(early.module)
        names_read = filter(early.may_read, names | surroundings_read)
        differing = {name for name in names_read if values.get(name) != early.environ.get(name)}
        seen_too_early = early.names_written & self._lookups.counts.keys()
        for name in sorted(differing | seen_too_early):
            is_lookup = name not in differing
            difference = Difference(module=early.entry.module, name=name, value=values.get(name), is_lookup=is_lookup)
            add_difference(self._directory, difference)
            self._report_difference(name)

    def _report_difference(self, name: str) -> None:
        fields = json.dumps({"generation": self._generation, "name": name})
        if ask_agent(self._directory, f"{VARIABLE_CHANGED} {fields}", seconds=None):
            threading.Event().wait()
        os._exit(1)  # Without an agent, this generation is over anyway.


class _OwnLookups(EnvironReads):
    """Counts how often the program looks up the variables in `names`. The modules in `libraries` aren't the program."""

    def __init__(self, names: Collection[str], *, libraries: Collection[str]) -> None:
        super().__init__()
        self._names = names
        self._libraries = libraries
        #: The strings that iterations have yielded, by their identity. A lookup with such a string only copies or logs
        #: the environment.
        self._yielded_names: dict[int, str] = {}

    def add_lookup(self, name: str | bytes) -> None:
        # raylaunch itself reads `os.environb` before each write, so bytes don't count.
        is_watched = isinstance(name, str) and name in self._names
        if is_watched and id(name) not in self._yielded_names and _is_called_by_program(libraries=self._libraries):
            super().add_lookup(name)

    def add_search(self, names: Sequence[str | bytes]) -> None:
        self._yielded_names.update((id(name), name) for name in names if isinstance(name, str) and name in self._names)


def _is_called_by_program(*, libraries: Collection[str] = ()) -> bool:
    """Return whether the program has triggered the current hook, directly or through a library for configuration.

    An installed package counts as a part of the program, except for the modules in `libraries`.
    """
    for frame in calling_frames():
        owner = _owner_of_frame(frame)
        if owner is not Owner.PYTHON:
            is_program = owner in _PROGRAM_OWNERS and module_of(frame) not in libraries
            return is_program or module_of(frame).startswith(effects.CONFIGURATION_LIBRARIES)
    return False


def _owner_of_frame(frame: FrameType) -> Owner:
    return effects.owner_of_file(frame.f_code.co_filename)
