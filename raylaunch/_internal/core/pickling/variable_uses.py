"""Reads from a function's source which variables the function uses, and how, for `changed_objects.py`.

Nothing is executed or imported. A name is looked up in the live modules, so `config.cfg.optimizer.lr = 0.5` becomes an
assignment to the variable `cfg` of the module `config`, with the path `("optimizer", "lr")`.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import functools
import linecache
import sys
import warnings
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib.util import resolve_name
from types import ModuleType
from typing import Any

from raylaunch._garbage import parse_source

Scope = Mapping[str, Any]
#: The values of `Use.action`. If a variable is passed to a function, the action is that function's name instead.
READ = "<read>"
ASSIGN = "<assign>"
UPDATE = "<update>"
CALL = "<call>"
IMPORT = "<import>"
#: Takes the place of a function's first line, and stands for the top level of a file.
TOP_LEVEL = 0

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
#: These built-in functions neither change their arguments nor give access to their attributes.
_HARMLESS_FUNCTIONS = set(vars(builtins)) - {"getattr", "setattr", "vars"}
_ACCESSES = (ast.Attribute, ast.Subscript)


@dataclass(frozen=True)
class Use:
    """An expression that begins with a variable."""

    scope: Scope
    name: str
    value: Any
    #: The attributes and subscripts that follow the variable.
    path: tuple[str, ...]
    action: str
    #: The file and the line.
    place: str
    #: Whether the variable is written as an attribute of its module, as in `config.cfg`.
    is_attribute: bool
    #: Whether the function has its own import statement for the first name of the expression.
    is_imported: bool
    #: Whether each pass of a `for` loop around the frame's current line performs the statement, with a computed value.
    is_in_running_loop: bool = False


def find_uses(
    file: str, first_line: int, variables: Scope, frame: Scope | None = None, *, current_line: int = 0
) -> Iterator[Use]:
    """Yield a function's uses. Given the local variables of its `frame`, omit the functions that it defines."""
    nodes = list(_trees_by_line("".join(linecache.getlines(file)))[first_line])
    for index, node in enumerate(nodes):
        nodes += ast.iter_child_nodes(node) if frame is None or index == 0 or not isinstance(node, _FUNCTIONS) else []

    local_names = {node.arg for node in nodes if isinstance(node, ast.arg)} | set(frame or ())
    local_names |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    local_names -= {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
    imports = dict(_imports(nodes, package=variables.get("__package__")))
    actions = dict(_actions(nodes))
    loop_lines = _lines_of_loops(nodes, around=current_line)
    for scope, name in imports.values():
        yield Use(
            scope, name, scope.get(name), path=(), action=IMPORT, place=file, is_attribute=False, is_imported=True
        )

    inner_nodes = {node.value for node in nodes if isinstance(node, _ACCESSES)}
    for node in (node for node in nodes if isinstance(node, (ast.Name, *_ACCESSES)) and node not in inner_nodes):
        root, *path = _split(node)
        first_scope, name = imports.get(root, ((frame or {}) if root in local_names else variables, root))
        scope = first_scope
        # `isinstance` would ask a proxy, and `vars` would execute a lazily imported module.
        while path and issubclass(type(scope.get(name)), ModuleType):
            scope = object.__getattribute__(scope[name], "__dict__")
            name = path.pop(0)
        if name in scope:
            action = actions.get(node, READ if isinstance(node.ctx, ast.Load) else ASSIGN)
            flags = {
                "is_attribute": scope is not first_scope,
                "is_imported": root in imports,
                "is_in_running_loop": node.lineno in loop_lines,
            }
            yield Use(scope, name, scope[name], path=tuple(path), action=action, place=f"{file}:{node.lineno}", **flags)


@functools.lru_cache(maxsize=32)
def _trees_by_line(source: str) -> dict[int, list[ast.AST]]:
    trees: dict[int, list[ast.AST]] = defaultdict(list)
    # The file may have been edited, and Python has already shown the warnings about its syntax.
    with contextlib.suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        trees[TOP_LEVEL] = [parse_source(source)]
        for node in (node for node in ast.walk(trees[TOP_LEVEL][0]) if isinstance(node, _FUNCTIONS)):
            trees[min(part.lineno for part in [node, *getattr(node, "decorator_list", ())])].append(node)
    return trees


def _lines_of_loops(nodes: list[ast.AST], *, around: int) -> set[int]:
    """Return the lines of the `for` loops around a line that assign or compute a value, other than a constant."""
    loops = [node for node in nodes if isinstance(node, ast.For) and node.lineno <= around <= (node.end_lineno or 0)]
    values = [(statement.lineno, getattr(statement, "value", None)) for loop in loops for statement in loop.body]
    return {line for line, value in values if value is not None and not isinstance(value, ast.Constant)}


def _split(node: ast.expr) -> list[str]:
    """Turn `a.b["c"]` into ["a", "b", "['c']"]. The first name is empty if the expression begins with no variable."""
    if isinstance(node, _ACCESSES):
        return [*_split(node.value), node.attr if isinstance(node, ast.Attribute) else f"[{ast.unparse(node.slice)}]"]
    return [getattr(node, "id", "")]


def _imports(nodes: list[ast.AST], *, package: str | None) -> Iterator[tuple[str, tuple[Scope, str]]]:
    """Yield each name that an import statement binds, with the scope and the name of its origin."""
    for node, alias in ((n, alias) for n in nodes if isinstance(n, (ast.Import, ast.ImportFrom)) for alias in n.names):
        if isinstance(node, ast.Import):
            name = alias.name if alias.asname else alias.name.partition(".")[0]
            yield alias.asname or name, (sys.modules, name)
        else:
            with contextlib.suppress(ImportError, KeyError, AttributeError):  # The statement hasn't run.
                module = sys.modules[resolve_name("." * node.level + (node.module or ""), package)]
                yield alias.asname or alias.name, (object.__getattribute__(module, "__dict__"), alias.name)


def _actions(nodes: list[ast.AST]) -> Iterator[tuple[ast.AST, str]]:
    """Yield the expressions that are neither just read nor just assigned, with their actions."""
    for node in nodes:
        if isinstance(node, ast.AugAssign):
            yield node.target, UPDATE
        elif isinstance(node, ast.Call):
            yield node.func, CALL
            name = _split(node.func)[-1]
            if name not in _HARMLESS_FUNCTIONS:
                arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
                yield from ((argument, UPDATE if name == "setattr" else name) for argument in arguments)
