"""Finds a script's preamble in the program's source files, without running them. `forkserver.py` runs the preamble.

The reader follows the program in the order in which Python would execute it, so it enters each of the user's modules at
the module's first import. It lists the statements that matter to a library as *actions*::

    load_dotenv()                   # an action, like an assignment of a literal to `os.environ`
    import torch                    # an action, because torch is a known library
    from model import GPT           # the reader continues in model.py, and then returns
    def train(): ...                # passed over, like classes, constants and missing optional packages
    setup()                         # the end of the preamble, because this call could do anything

The standard library, `FRAMEWORKS`, the packages that these have already imported and the modules in `preload` are
known. The reader treats any other package like the user's code.
"""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import os
import sys
import warnings
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.core.rank.hooks import source_hooks
from raylaunch._internal.workers.early_imports.rank_effects import Owner, owner_of

#: A module may assign the result of these functions to a name, because their calls can't affect a later import.
_HARMLESS_FUNCTIONS = frozenset(
    {"logging.getLogger", "typing.TypeVar", "collections.namedtuple", "re.compile", "os.getenv", "os.environ.get"}
)
_IMPORT_ERRORS = ("ModuleNotFoundError", "ImportError", "Exception")
#: These errors only end the preamble, because the rank reports them when it runs the file.
_ERRORS_OF_BAD_FILES = (OSError, ImportError, SyntaxError, ValueError, RecursionError)


@dataclass(frozen=True)
class Import:
    """An import statement that names a single known library."""

    package: str
    statement: str


@dataclass(frozen=True, kw_only=True)
class SetVariable:
    """An assignment to `os.environ`, or a call of its method `setdefault`."""

    name: str
    value: str
    overrides: bool


@dataclass(frozen=True, kw_only=True)
class LoadDotenv:
    """A call of python-dotenv's `load_dotenv`. The contents are empty if the file doesn't exist."""

    contents: str
    overrides: bool


Action = Import | SetVariable | LoadDotenv


class _EndOfPreambleError(Exception):
    """The reader can't tell how the current statement affects later imports."""


@dataclass(kw_only=True)
class _Module:
    """The script, or a module that the reader has entered."""

    path: str
    #: The package to which the module's relative imports refer.
    package: str = ""
    #: The directories of the submodules, if the module is a package.
    locations: list[str] = field(default_factory=list)
    #: The global names so far. The value is the full name of an imported object, such as "os.path", or else "".
    names: dict[str, str] = field(default_factory=dict)

    def full_name(self, node: ast.expr) -> str:
        """Return the full name of the imported object to which an expression refers, or ""."""
        if isinstance(node, ast.Attribute) and (owner := self.full_name(node.value)):
            return f"{owner}.{node.attr}"
        return self.names.get(node.id, "") if isinstance(node, ast.Name) else ""


class PreambleReader:
    """Reads the preamble of the script that a command runs."""

    def __init__(self, command: RankCommand, plugins: tuple[str, ...] = ()) -> None:
        self._sources = source_hooks(plugins)
        self._cwd = Path(os.path.realpath(command.cwd))  # `os.getcwd` has no links, so its parents may differ.
        self._script = os.path.join(self._cwd, command.target)
        self._is_run_path = command.entry is Entry.RUN_PATH
        #: The name that follows `-m`, or "".
        self._main_module = command.target if command.entry is Entry.MODULE else ""
        #: The entry that Python puts first on `sys.path`, or "".
        self.directory = script_directory(self._script) if command.entry is Entry.SCRIPT else ""
        if self._main_module and not getattr(sys.flags, "safe_path", False):
            self.directory = os.path.realpath(command.cwd)
        self._modules: dict[str, _Module] = {}
        #: The contents of each file that the actions so far depend on.
        self._contents: dict[str, bytes] = {}

    def actions(self) -> Iterator[Action]:
        """Yield the preamble's actions. If the caller performs an import at once, its dependencies become known too."""
        with contextlib.suppress(_EndOfPreambleError, *_ERRORS_OF_BAD_FILES):
            if not self._main_module:
                yield from self._read_module(_Module(path=self._script))
            # The forkserver would import a library's own main module, which must run only in the ranks.
            elif not self._is_known(self._main_module.partition(".")[0]):
                yield from self._read_main_module()

    def _read_main_module(self) -> Iterator[Action]:
        """Read the files that `python -m` runs: the parent packages, and the module or a package's `__main__`."""
        module = yield from self._enter(self._main_module, is_main=True)
        if module.locations:
            yield from self._enter(f"{self._main_module}.__main__", is_main=True)

    def has_changed_files(self) -> bool:
        """Return whether a file has been edited, created or deleted since this reader looked at it."""
        try:
            return any(self._read_file(path) != contents for path, contents in self._contents.items())
        except OSError:
            return True

    def _read(self, path: str) -> bytes:
        self._contents[path] = self._read_file(path)
        return self._contents[path]

    def _read_file(self, path: str) -> bytes:
        """Return a file's contents as a rank would see them. They are empty if the file doesn't exist."""
        if (text := self._sources.look_up(path)) is not None:
            return text
        if os.path.isfile(path):
            return Path(path).read_bytes()
        if os.path.exists(path) and not os.path.isdir(path):
            raise OSError(f"reading {path} would consume it")
        return b""

    def _read_module(self, module: _Module) -> Iterator[Action]:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            statements = ast.parse(self._read(module.path)).body
        for statement in statements:
            yield from self._read_statement(statement, module)

    def _read_statement(self, statement: ast.stmt, module: _Module) -> Iterator[Action]:
        match statement:
            case ast.Import(aliases):
                for alias in aliases:
                    yield from self._read_import(alias, module)
            case ast.ImportFrom():
                yield from self._read_import_from(statement, module)
            case ast.Assign([ast.Subscript(mapping, name)], value) if module.full_name(mapping) == "os.environ":
                yield _set_variable(name, value, overrides=True)
            case ast.Expr(ast.Call(function, [name, value])) if module.full_name(function) == "os.environ.setdefault":
                yield _set_variable(name, value, overrides=False)
            case ast.Expr(ast.Call(function) as call) if module.full_name(function) == "dotenv.load_dotenv":
                yield self._read_dotenv(call, module)
            case ast.Try([first, *_], [handler], _, []) if self._catches_missing_package(handler, first):
                for handling_statement in handler.body:
                    yield from self._read_statement(handling_statement, module)
            case ast.If(condition, _, []) if module.full_name(condition) == "typing.TYPE_CHECKING":
                pass
            case ast.If(condition, _, []) if ast.unparse(condition) == "__name__ == '__main__'":
                if module.path == self._script:
                    raise _EndOfPreambleError
            case _:
                module.names.update(dict.fromkeys(self._defined_names(statement, module), ""))

    def _defined_names(self, statement: ast.stmt, module: _Module, *, is_in_class: bool = False) -> list[str]:
        """Return the names that a statement defines. The preamble ends if the statement may do anything else."""
        match statement:
            case ast.Pass() | ast.Expr(ast.Constant()):
                return []
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                functions = [*statement.decorator_list, *_called_functions(*statement.decorator_list, statement.args)]
            case ast.ClassDef(name):
                functions = [*statement.decorator_list, *_called_functions(*statement.decorator_list, *statement.bases)]
                for member in statement.body:
                    self._defined_names(member, module, is_in_class=True)
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                functions = _called_functions(statement)
                if not is_in_class and not _HARMLESS_FUNCTIONS.issuperset(map(module.full_name, functions)):
                    raise _EndOfPreambleError
            case _:
                raise _EndOfPreambleError
        if not all(self._only_declares(function, module) for function in functions):
            raise _EndOfPreambleError
        return [name]

    def _only_declares(self, function: ast.expr, module: _Module) -> bool:
        """Return whether a decorator, a field or a default value comes from a library, and so configures nothing."""
        if module.full_name(function) in _HARMLESS_FUNCTIONS:
            return True
        while isinstance(function, (ast.Attribute, ast.Call)):
            function = function.value if isinstance(function, ast.Attribute) else function.func
        if not isinstance(function, ast.Name) or function.id not in module.names:  # Such as `property`.
            return True
        package = module.names[function.id].partition(".")[0]
        return package not in ("", "os", "sys", "dotenv") and self._is_known(package)

    def _catches_missing_package(self, handler: ast.ExceptHandler, statement: ast.stmt) -> bool:
        """Return whether a statement imports a package that isn't installed, and the handler catches that error."""
        match statement:
            case ast.Import([ast.alias(name), *_]) | ast.ImportFrom(str(name), _, 0):
                is_caught = handler.type is None or ast.unparse(handler.type) in _IMPORT_ERRORS
                return is_caught and self._find(name.partition(".")[0]) is None
        return False

    def _read_import(self, alias: ast.alias, module: _Module) -> Iterator[Action]:
        package = alias.name.partition(".")[0]
        if self._is_known(package):
            yield Import(package, f"import {alias.name}")
        else:
            yield from self._enter(alias.name)
        module.names[alias.asname or package] = alias.name if alias.asname else package

    def _read_import_from(self, statement: ast.ImportFrom, module: _Module) -> Iterator[Action]:
        source_name = importlib.util.resolve_name("." * statement.level + (statement.module or ""), module.package)
        package = source_name.partition(".")[0]
        if self._is_known(package):
            yield Import(package, ast.unparse(statement))
        else:
            source = yield from self._enter(source_name)
            for alias in statement.names:
                # Only a package can have submodules in its `__all__`. Any other missing name must be a submodule.
                takes_all_names = alias.name == "*" and not source.locations
                if alias.name not in source.names and not takes_all_names:
                    yield from self._enter(f"{source_name}.{alias.name}")
        for alias in statement.names:
            module.names[alias.asname or alias.name] = f"{source_name}.{alias.name}"

    def _enter(self, name: str, *, is_main: bool = False) -> Generator[Action, None, _Module]:
        """Read a module and its parent packages, unless the program has imported them before."""
        parent_name, _, last_name = name.rpartition(".")
        parent = (yield from self._enter(parent_name)) if parent_name else None
        if name not in self._modules:
            spec = self._find(name) if parent is None else PathFinder.find_spec(last_name, parent.locations)
            if spec is None or (spec.origin and not spec.origin.endswith(".py")):
                raise _EndOfPreambleError
            locations = list(spec.submodule_search_locations or ())
            module = _Module(path=spec.origin or "", package=name if locations else parent_name, locations=locations)
            self._modules[name] = module
            if is_main and not locations:
                self._script = module.path
            if module.path:  # A namespace package has no file.
                yield from self._read_module(module)
        return self._modules[name]

    def _find(self, package: str) -> ModuleSpec | None:
        """Find a top-level package as the script would. An installed package hides a directory without code."""
        local_spec = PathFinder.find_spec(package, [self.directory]) if self.directory else None
        if local_spec is not None and local_spec.has_location:
            return local_spec
        return importlib.util.find_spec(package) or local_spec

    def _is_known(self, package: str) -> bool:
        spec = None if package in self._modules else self._find(package)
        if spec is None:
            return False
        is_namespace_package = not spec.has_location and spec.submodule_search_locations is not None
        owner = Owner.INSTALLED if is_namespace_package else owner_of(spec)
        if owner is Owner.INSTALLED:
            return package in sys.modules
        return owner is not Owner.USER

    def _read_dotenv(self, call: ast.Call, module: _Module) -> LoadDotenv:
        """Read the file that a call of `load_dotenv` would read, as python-dotenv 1.2 does."""
        arguments = {keyword.arg: keyword.value for keyword in call.keywords}
        path_argument = call.args[0] if call.args else arguments.pop("dotenv_path", None)
        overrides = arguments.pop("override", ast.Constant(value=False))
        if arguments or len(call.args) > 1 or not isinstance(overrides, ast.Constant):
            raise _EndOfPreambleError

        if path_argument is None:
            contents = self._search_dotenv(Path(os.path.abspath(module.path)).parent)
            # python-dotenv 1.2 starts at the working directory instead if there is a trace function, or if `__main__`
            # has no `__file__`, as while `python -m` imports the parent packages. Then both searches must agree.
            may_start_at_cwd = bool(self._main_module) or sys.gettrace() is not None
            if may_start_at_cwd and self._search_dotenv(self._cwd) != contents:
                raise _EndOfPreambleError
        elif self._is_run_path:  # `runpy.run_path` leaves `__file__` relative, so it has fewer parents.
            raise _EndOfPreambleError
        else:
            contents = self._read(str(self._cwd / _evaluate_path(path_argument, module)))
        return LoadDotenv(contents=contents.decode(), overrides=bool(overrides.value))

    def _search_dotenv(self, start: Path) -> bytes:
        """Return the contents of the nearest `.env` file in a directory or above it."""
        for directory in (start, *start.parents):
            contents = self._read(str(directory / ".env"))
            if (directory / ".env").is_file():
                break
        return contents


def script_directory(path: str) -> str:
    """Return the directory that `python PATH` prepends to `sys.path`.

    The result is empty if PYTHONSAFEPATH (Python 3.11) turns this behavior off.
    """
    return "" if getattr(sys.flags, "safe_path", False) else os.path.dirname(os.path.realpath(path))


def _set_variable(name: ast.expr, value: ast.expr, *, overrides: bool) -> SetVariable:
    match name, value:
        case ast.Constant(str(name_text)), ast.Constant(str(text)) if name_text.isidentifier() and "\0" not in text:
            return SetVariable(name=name_text, value=text, overrides=overrides)
    raise _EndOfPreambleError


def _called_functions(*trees: ast.AST) -> list[ast.expr]:
    return [node.func for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call)]


def _evaluate_path(node: ast.expr, module: _Module) -> Path:
    """Return the value of a path written with literals, `__file__` and `pathlib`. Otherwise, end the preamble."""
    match node:
        case ast.Constant(str(text)):
            return Path(text)
        case ast.Name("__file__"):
            return Path(module.path)
        case ast.Call(function, [path], []) if module.full_name(function) == "pathlib.Path":
            return _evaluate_path(path, module)
        case ast.Attribute(path, "parent"):
            return _evaluate_path(path, module).parent
        case ast.BinOp(directory, ast.Div(), name):
            return _evaluate_path(directory, module) / _evaluate_path(name, module)
        case ast.Call(ast.Attribute(path, "with_name"), [ast.Constant(str(text))], []):
            return _evaluate_path(path, module).with_name(text)
    raise _EndOfPreambleError
