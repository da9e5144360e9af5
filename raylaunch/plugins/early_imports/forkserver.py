"""Runs the head of a script in a forkserver, so that its forks share the imports.

The head is the leading statements that import Python's modules or installed libraries, or assign literals to
`os.environ`. Each rank later runs the whole script, the head too, and finds these modules in `sys.modules`.
"""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import os
import random
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

from raylaunch.core.protocol.command import Entry, RankCommand
from raylaunch.core.rank.import_hooks import SpecObserver, load_within
from raylaunch.core.rank.preload import watch_environ
from raylaunch.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch.plugins.early_imports.rank import EarlyImports
from raylaunch.plugins.early_imports.rank_advice import Cutoff
from raylaunch.plugins.early_imports.rank_assignments import constants_of, parse
from raylaunch.plugins.early_imports.rank_effects import Changes, Owner, changed_parts, owner_of, process_state

_IMPORTS = (ast.Import, ast.ImportFrom)
_NO_SCRIPT = Cutoff(
    reason="only the leading imports of a script file are shared, not those of a module or an archive",
    remedy="Name the libraries in --preload, unless the program sets variables for them",
)


class UnshareableError(BaseException):
    """Forks can't share what a statement has begun to import. Not an `Exception`, which libraries may catch."""


class Head:
    """The head of a command's script. `cwd`: the ranks' working directory."""

    def __init__(self, command: RankCommand, cwd: str, early: EarlyImports, *, use_gpu: bool) -> None:
        self._path = os.path.join(cwd, command.target)
        self._folder = script_folder(self._path) if command.entry is Entry.SCRIPT else ""
        self._is_module = command.entry is Entry.MODULE
        self._cwd, self._argv = cwd, [command.target, *command.args]
        self._early, self._use_gpu = early, use_gpu
        self._done: list[str] = []
        self._constants: Changes = {}
        self._state: dict[str, Any] = {}
        #: The libraries' own generators that have a random seed. Each fork needs another one.
        self.generators: set[random.Random] = set()

    def statements(self, limit: int, problem: str) -> Iterator[ast.stmt]:
        """Yield the statements that `run` is to import with. Each must have been run before the next is requested.

        The head ends after `limit` imports, because an earlier forkserver has met `problem` in the next import. The
        reason for the end is left in `EarlyImports.head_cutoff`.
        """
        statements = [] if self._is_module else parse(self._path)
        if not statements:
            self._early.head_cutoff = _NO_SCRIPT
            return
        if shadowed := shadowed_modules(self._folder):
            reason = f"{min(shadowed)} in {self._folder} hides a module of the same name that raylaunch uses"
            self._early.head_cutoff = Cutoff(reason, "Rename that file or folder")
            return
        imports = 0
        for statement in statements:
            if isinstance(statement, _IMPORTS):
                if not self._imports_only_libraries(statement):
                    self._end_before(statement, "imports a module that is not in site-packages")
                    return
                if imports == limit:
                    self._end_before(statement, f"has an import that {problem}", unshareable=_packages_in(statement))
                    return
                imports += 1
                yield statement
            elif (assigned := self._assignments(statement)) is not None:
                self._constants.update(assigned)
            else:
                self._end_before(statement, "is not an import")
                return
            self._done.append(ast.dump(statement))

    def _end_before(self, statement: ast.stmt, why: str, unshareable: Iterable[str] = ()) -> None:
        line = f"line {statement.lineno} of {os.path.basename(self._path)}"
        self._early.head_cutoff = Cutoff(
            reason=f"only a script's leading imports are shared, and {line} {why}",
            remedy="Import the libraries above that line, unless they depend on it",
            unshareable=frozenset(unshareable),
        )

    def run(self, statement: ast.stmt) -> None:
        """Run an import statement. Raises `UnshareableError`, or whatever the import raises."""
        code = compile(ast.Module([statement], []), self._path, "exec", dont_inherit=True)
        self._state, before = process_state(), dict(self._early.variables)
        with self.importing(), contextlib.closing(SpecObserver(self._check)), self._watching():
            exec(code, {"__name__": "__main__", "__file__": self._path})  # noqa: S102 - an import statement
            self._check(None)
        overwritten = self._constants.keys() & dict(self._early.variables.items() - before.items())
        if changed := changed_parts(self._state, process_state()) | overwritten:
            raise UnshareableError(f"changes {min(changed)}")

    def is_outdated(self) -> bool:
        """Return whether the script no longer begins with the statements that have been run."""
        return bool(self._done) and list(map(ast.dump, parse(self._path)[: len(self._done)])) != self._done

    def _check(self, spec: ModuleSpec | None) -> None:
        """Give up as early as possible: the time for the rest of the import would be wasted."""
        unknown = watch_environ(True) & GENERATION_VARIABLES.union(RANK_VARIABLES)
        if not self._use_gpu:
            unknown.discard("CUDA_VISIBLE_DEVICES")  # it is empty in all ranks
        if unknown:
            raise UnshareableError(f"reads {min(unknown)}")
        if spec is not None and owner_of(spec) is Owner.USER:
            load_within(spec, _refuse)
        elif spec is not None and spec.name in ("numpy.random", "torch"):
            load_within(spec, self._adding_generator)

    @contextlib.contextmanager
    def _adding_generator(self) -> Iterator[None]:
        """Note the state of a module's generator before the library that imports the module can seed it."""
        yield
        self._state = {**process_state(), **self._state}

    @contextlib.contextmanager
    def _watching(self) -> Iterator[None]:
        """Count reads of variables, and collect `generators`. These are patches (ADR 22)."""
        original = random.Random.seed

        def seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            (self.generators.add if a is None else self.generators.discard)(generator)
            original(generator, a, version)

        watch_environ(True)
        random.Random.seed = seed  # type: ignore[assignment]
        try:
            yield
        finally:
            random.Random.seed = original  # type: ignore[method-assign]
            watch_environ(False)

    def importing(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which imports work as they would after the statements so far."""
        path = [self._folder, *sys.path] if self._folder else list(sys.path)
        return self._early.importing(self._cwd, path, self._argv, self._constants)

    def _imports_only_libraries(self, statement: ast.Import | ast.ImportFrom) -> bool:
        with self.importing(), contextlib.suppress(ImportError, ValueError):
            specs = [importlib.util.find_spec(package) for package in _packages_in(statement)]
            return bool(specs) and all(spec is not None and not _is_users(spec) for spec in specs)
        return False

    def _assignments(self, statement: ast.stmt) -> Changes | None:
        """Return the variables that a statement sets to literals, or None if it does anything else."""
        if isinstance(statement, ast.Pass) or (
            isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
        ):
            return {}
        if not (constants := constants_of(statement)):
            return None
        is_default = isinstance(statement, ast.Expr)
        known = (*os.environ, *self._constants, *RANK_VARIABLES, *GENERATION_VARIABLES) if is_default else ()
        return {name: value for name, value in constants.items() if name not in known}


def script_folder(path: str) -> str:
    """Return what `python PATH` puts in front of `sys.path`, or "" with PYTHONSAFEPATH (Python 3.11)."""
    return "" if getattr(sys.flags, "safe_path", False) else os.path.dirname(os.path.realpath(path))


def shadowed_modules(folder: str) -> list[str]:
    """Return the imported modules for which a new interpreter would find a file in this folder instead."""
    try:
        names = {entry.partition(".")[0] for entry in os.listdir(folder)} & sys.modules.keys() - {"__main__"}
    except OSError:
        return []
    shadowed = []
    for name in names:
        found, loaded = PathFinder.find_spec(name, [folder]), getattr(sys.modules[name], "__spec__", None)
        if found and loaded and found.has_location and loaded.has_location and found.origin != loaded.origin:
            shadowed.append(name)
    return shadowed


def _packages_in(statement: ast.Import | ast.ImportFrom) -> list[str]:
    """Return the top-level packages that an import statement names. A relative import names none."""
    if isinstance(statement, ast.ImportFrom):
        names = [] if statement.level else [statement.module or ""]
    else:
        names = [alias.name for alias in statement.names]
    return [name.partition(".")[0] for name in names]


def _is_users(spec: ModuleSpec) -> bool:
    """Return whether a top-level module is the user's. That includes folders without `__init__.py`."""
    if spec.has_location or spec.submodule_search_locations is None:
        return owner_of(spec) is Owner.USER
    return not any("-packages" in folder for folder in spec.submodule_search_locations)


def _refuse() -> contextlib.AbstractContextManager[None]:
    raise UnshareableError("runs code from outside of site-packages")
