"""Runs the head of a script in the script forkserver, so that all ranks on a node share the head's imports.

The head is the longest sequence of statements at the top of the script that only import known libraries, or assign
string literals to `os.environ`. The standard library, `FRAMEWORKS`, the packages that these have already imported and
the modules in `preload` are known. For example::

    import os
    os.environ["HF_HOME"] = "/data"
    import torch                         # the last statement of the head
    import my_model                      # the user's own code, which never runs early

Each rank later runs the whole script, including the head, and finds the modules already in `sys.modules`.

An import can be shared only if it would do the same in every rank. So `ScriptHead.run` watches each import. It raises
`UnshareableError` if the import reads a variable such as RANK, or runs the user's code. By then the forkserver is
contaminated, so it is replaced by a new forkserver whose head stops before that import
(`workers/forks/forkserver.py`).
"""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib.util
import os
import random
import sys
import warnings
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from typing import Any

from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.core.rank.import_hooks import SpecObserver, load_within
from raylaunch._internal.core.rank.preload import EnvironReads, shadowed_modules, watch_environ
from raylaunch._internal.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch._internal.plugins.early_imports.rank import EarlyImports
from raylaunch._internal.plugins.early_imports.rank_effects import (
    FRAMEWORKS,
    EnvChanges,
    Owner,
    owner_of,
    treat_as_frameworks,
    unknown_searchers,
)

#: These libraries import torch and then read the rank, so the head takes only torch from them, and ends.
_RANK_READERS = frozenset({"lightning", "lightning_fabric", "pytorch_lightning", "torchmetrics", "deepspeed"})
#: Any import of these packages imports torch.
_TORCH_PACKAGES = _RANK_READERS | {"torch", "torchvision", "torchaudio", "timm", "accelerate", "peft"}
_IMPORT_STATEMENTS = (ast.Import, ast.ImportFrom)


class UnshareableError(BaseException):
    """Forks can't share the current import.

    This is not a subclass of `Exception`, because the library that is being imported might catch it.
    """


class ScriptHead:
    """Finds and runs the head of a script.

    Args:
        config: the command line of the ranks, their working directory and `preload`.
        early_imports: collects the output and the environment changes of the imports.
    """

    def __init__(self, config: WorkerConfig, early_imports: EarlyImports) -> None:
        command = config.command
        self._path = os.path.join(command.cwd, command.target)
        self._script_directory = script_directory(self._path) if command.entry is Entry.SCRIPT else ""
        self._is_module = command.entry is Entry.MODULE
        self._cwd = command.cwd
        self._argv = [command.target, *command.args]
        self._early_imports = early_imports
        treat_as_frameworks(config.preload)
        #: The `ast.dump` of each statement of the head so far.
        self._statement_dumps: list[str] = []
        #: The environment variables to which the head has assigned literals so far.
        self._assigned_variables: EnvChanges = {}
        #: The variables that the current import must not read, because a rank has other values.
        self._unknown_variables = set(GENERATION_VARIABLES.union(RANK_VARIABLES))
        if not config.use_gpu:
            self._unknown_variables.discard("CUDA_VISIBLE_DEVICES")  # Without GPUs, it is empty in all ranks.
        #: The random generators that libraries have created without a fixed seed. Each fork must reseed them.
        self.random_generators: set[random.Random] = set()

    def statements(self, max_imports: int) -> Iterator[ast.stmt]:
        """Yield the head's import statements. The caller must `run` each statement before requesting the next.

        The head ends after `max_imports` statements, because an earlier forkserver couldn't share the next import.
        """
        if self._is_module or shadowed_modules(self._script_directory):
            return

        import_count = 0
        for statement in parse(self._path):
            if isinstance(statement, _IMPORT_STATEMENTS):
                if import_count == max_imports or not self._imports_only_libraries(statement):
                    break
                import_count += 1
                if _RANK_READERS.intersection(imported_packages(statement)):
                    self._statement_dumps.append(ast.dump(statement))
                    yield ast.parse("import torch").body[0]
                    break
                yield statement
            else:
                assigned = self._literal_assignments(statement)
                if assigned is None:
                    break
                self._assigned_variables.update(assigned)
            self._statement_dumps.append(ast.dump(statement))

    def require_modules(self, names: Sequence[str]) -> None:
        """Raise `ModuleNotFoundError` if the package of one of these modules doesn't exist. Nothing is imported."""
        with self.import_context():
            for name in names:
                package = name.partition(".")[0]
                if not (importlib.util.find_spec(package) or PathFinder.find_spec(package, [self._cwd])):
                    raise ModuleNotFoundError(f"No module named {package!r}")

    def _search_path(self) -> list[str]:
        return [self._script_directory, *sys.path] if self._script_directory else list(sys.path)

    def run(self, statement: ast.stmt) -> None:
        """Run an import statement. Raises `UnshareableError`, or whatever the import raises."""
        code = compile(ast.Module([statement], []), self._path, "exec", dont_inherit=True)
        changes_before = dict(self._early_imports.env_changes)
        with (
            self.import_context(),
            watch_environ() as reads,
            contextlib.closing(SpecObserver(functools.partial(self._on_module_found, reads))),
            self._watch_seeds(),
        ):
            exec(code, {"__name__": "__main__", "__file__": self._path})  # noqa: S102 - an import statement
            self._check_environ_reads(reads)
        if unknown_searchers(reads.searchers, packages=imported_packages(statement)):
            raise UnshareableError

        # If the library has overwritten a variable that the head assigns, each rank would undo the library's change
        # when it repeats the assignment.
        new_changes = dict(self._early_imports.env_changes.items() - changes_before.items())
        if self._assigned_variables.keys() & new_changes:
            raise UnshareableError

    def is_outdated(self) -> bool:
        """Return whether the user has edited the program in a way that may invalidate the imports."""
        if not self._statement_dumps:
            return False
        leading_statements = parse(self._path)[: len(self._statement_dumps)]
        return [ast.dump(statement) for statement in leading_statements] != self._statement_dumps

    def _check_environ_reads(self, reads: EnvironReads) -> None:
        """Raise `UnshareableError` if the import has read a variable whose value is known only in a rank."""
        if any(map(reads.includes, self._unknown_variables)):
            raise UnshareableError

    def _on_module_found(self, reads: EnvironReads, spec: ModuleSpec) -> None:
        """Check the import before each nested module is loaded, and abort it as soon as it proves unshareable."""
        self._check_environ_reads(reads)
        if owner_of(spec) is Owner.USER:
            load_within(spec, _reject_user_code)

    @contextlib.contextmanager
    def _watch_seeds(self) -> Iterator[None]:
        """Temporarily patch `Random.seed` to fill `random_generators` (ADR 22)."""
        original_seed = random.Random.seed

        def seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            if a is None:  # `a` is the name of the seed in `random.Random.seed`
                self.random_generators.add(generator)
            else:
                self.random_generators.discard(generator)
            original_seed(generator, a, version)

        random.Random.seed = seed  # type: ignore[assignment]
        try:
            yield
        finally:
            random.Random.seed = original_seed  # type: ignore[method-assign]

    def import_context(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager in which imports behave as they would at this point of the script."""
        return self._early_imports.import_context(
            cwd=self._cwd, path=self._search_path(), argv=self._argv, env_changes=self._assigned_variables
        )

    def _imports_only_libraries(self, statement: ast.Import | ast.ImportFrom) -> bool:
        """Return whether the statement names only known libraries."""
        with self.import_context(), contextlib.suppress(ImportError, ValueError):
            packages = imported_packages(statement)
            return bool(packages) and all(map(self._is_known, packages))
        return False

    def _is_known(self, package: str) -> bool:
        spec = importlib.util.find_spec(package)
        if spec is None:
            return False
        is_namespace_package = not spec.has_location and spec.submodule_search_locations is not None
        owner = Owner.INSTALLED if is_namespace_package else owner_of(spec)
        if owner is Owner.INSTALLED:
            return package in sys.modules
        return owner is not Owner.USER

    def _literal_assignments(self, statement: ast.stmt) -> EnvChanges | None:
        """Return the environment variables that a statement sets to literals, or None if it has other effects."""
        is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
        if is_docstring or isinstance(statement, ast.Pass):
            return {}
        constants = literal_assignments(statement)
        if not constants:
            return None

        is_setdefault = isinstance(statement, ast.Expr)
        if not is_setdefault:
            return dict(constants)
        existing_names = (*os.environ, *self._assigned_variables, *RANK_VARIABLES, *GENERATION_VARIABLES)
        return {name: value for name, value in constants.items() if name not in existing_names}


def head_imports_torch(command: RankCommand) -> bool:
    """Return whether a script imports torch before any package that might end its head."""
    statements = [] if command.entry is Entry.MODULE else parse(os.path.join(command.cwd, command.target))
    for statement in statements:
        packages = set(imported_packages(statement))
        is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
        has_only_known_packages = bool(packages) and packages <= FRAMEWORKS | sys.stdlib_module_names
        if not (has_only_known_packages or is_docstring or literal_assignments(statement)):
            return False
        if packages & _TORCH_PACKAGES:
            return True
    return False


def script_directory(path: str) -> str:
    """Return the directory that `python PATH` prepends to `sys.path`.

    The result is empty if PYTHONSAFEPATH (Python 3.11) turns this behavior off.
    """
    return "" if getattr(sys.flags, "safe_path", False) else os.path.dirname(os.path.realpath(path))


def _reject_user_code() -> contextlib.AbstractContextManager[None]:
    """Abort the import when one of the user's modules is about to be executed."""
    raise UnshareableError


def imported_packages(statement: ast.stmt) -> list[str]:
    """Return the top-level packages that an import statement names. A relative import names none."""
    if isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
        return [statement.module.partition(".")[0]]
    if isinstance(statement, ast.Import):
        return [alias.name.partition(".")[0] for alias in statement.names]
    return []


def parse(path: str) -> list[ast.stmt]:
    """Return a file's top-level statements, or an empty list if the file can't be read or parsed.

    Errors are ignored here, because the rank reports them when it runs the file.
    """
    with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if os.path.isfile(path):  # reading a pipe would consume it
            return ast.parse(SourceFileLoader("__main__", path).get_data(path)).body
    return []


def literal_assignments(statement: ast.stmt) -> dict[str, str]:
    """Return the names and values of the environment variables to which a statement assigns a literal.

    This recognizes `os.environ["NAME"] = "literal"` and `os.environ.setdefault("NAME", "literal")`. For any other
    statement, the result is empty.
    """
    match statement:
        case ast.Assign(targets, ast.Constant(str(value))) if "\0" not in value:
            names = [_variable_name(target) for target in targets]
            valid_names = [name for name in names if name is not None and name.isidentifier()]
            if len(valid_names) == len(targets):
                return dict.fromkeys(valid_names, value)
        case ast.Expr(ast.Call(function, [ast.Constant(str(name)), ast.Constant(str(value))], [])):
            is_setdefault = ast.unparse(function) == "os.environ.setdefault"
            if is_setdefault and name.isidentifier() and "\0" not in value:
                return {name: value}
    return {}


def _variable_name(target: ast.expr) -> str | None:
    """Return NAME if `target` has the form `os.environ["NAME"]`, and otherwise None."""
    match target:
        case ast.Subscript(value, ast.Constant(str(name))) if ast.unparse(value) == "os.environ":
            return name
    return None
