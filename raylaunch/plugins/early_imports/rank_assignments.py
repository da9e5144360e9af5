"""Finds the statements in the user's code that change environment variables.

A record shows what one generation has set. Only the code shows whether the next may set something else.
"""

from __future__ import annotations

import ast
import contextlib
import os
import warnings
from collections.abc import Iterator
from importlib.machinery import SourceFileLoader
from typing import NamedTuple

_CHANGING_CALLS = ("environ.setdefault", "environ.pop", "environ.update", "putenv", "unsetenv")


class VariableWrite(NamedTuple):
    """A statement that may change a variable."""

    name: str
    line: int
    #: The literal that it assigns whenever its module runs. None: it is computed, or it depends on a condition.
    constant: str | None


def parse(path: str) -> list[ast.stmt]:
    """Return a file's statements, or none if it can't be read. The ranks report the reason."""
    with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if os.path.isfile(path):  # reading a pipe would consume it
            return ast.parse(SourceFileLoader("__main__", path).get_data(path)).body
    return []


def assignments_in(path: str) -> list[VariableWrite]:
    """Return a file's assignments to variables whose names are literals."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path) and b"env" in SourceFileLoader("__main__", path).get_data(path):
            return list(_assignments(parse(path)))
    return []


def constants_of(statement: ast.stmt) -> dict[str, str]:
    """Return the variables of `os.environ["NAME"] = "literal"` or of such a `setdefault`; otherwise nothing."""
    match statement:
        case ast.Assign(targets, ast.Constant(str(value))) if "\0" not in value:
            names = [_name_in(target) for target in targets]
            return dict.fromkeys(names, value) if all(name.isidentifier() for name in names) else {}
        case ast.Expr(ast.Call(function, [ast.Constant(str(name)), ast.Constant(str(value))], [])):
            if ast.unparse(function) == "os.environ.setdefault" and name.isidentifier() and "\0" not in value:
                return {name: value}
    return {}


def _assignments(statements: list[ast.stmt]) -> Iterator[VariableWrite]:
    for statement in statements:
        if constants := constants_of(statement):
            yield from (VariableWrite(name, statement.lineno, value) for name, value in constants.items())
        else:
            yield from (
                VariableWrite(name, statement.lineno, None)
                for node in ast.walk(statement)
                for name in _changed_by(node)
            )


def _changed_by(node: ast.AST) -> list[str]:
    if isinstance(node, ast.Subscript) and not isinstance(node.ctx, ast.Load):
        return [name] if (name := _name_in(node, "environ")) else []
    if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(_CHANGING_CALLS):
        texts = [inner.value for inner in ast.walk(node) if isinstance(inner, ast.Constant)]
        return [name for name in (*texts, *(keyword.arg for keyword in node.keywords)) if isinstance(name, str)]
    return []


def _name_in(target: ast.expr, mapping: str = "os.environ") -> str:
    """Return the name in `os.environ["NAME"]`, or ""."""
    match target:
        case ast.Subscript(value, ast.Constant(str(name))) if ast.unparse(value).endswith(mapping):
            return name
    return ""
