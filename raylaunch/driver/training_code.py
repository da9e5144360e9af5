"""Finds out whether a function may train a model. If it can't, its nodes don't import `torch._dynamo` (ADR 19).

Code that can't be inspected may train. A wrong answer costs about a second, and changes no result.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterator
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

#: Packages whose code isn't inspected: a function trains with them only if it uses one of `_SIGNS`.
_KNOWN = frozenset({*sys.stdlib_module_names, "numpy", "ray", "raylaunch", "torch"})
_SIGNS = frozenset(
    {
        *("backward", "train", "optim", "parallel", "fsdp", "checkpoint", "compile", "export", "_dynamo"),
        *("importlib", "__import__", "runpy", "exec", "eval", "load", "loads"),  # these can run any code
    }
)


def may_train(value: Any, seen: set[FunctionType]) -> bool:
    """Return whether using a value may train a model. `seen`: the functions that were inspected before."""
    try:
        if isinstance(value, ModuleType):
            return _is_unknown(value.__name__)
        if isinstance(value, (type, FunctionType, BuiltinFunctionType)):
            if not _is_unknown(value.__module__ or ""):
                return False
            return not isinstance(value, FunctionType) or _inspect(value, seen)
        return not (value is None or isinstance(value, (str, bytes, int, float)))
    except Exception:  # a proxy may raise anything, and a closure's variable may have no value
        return True


def _inspect(function: FunctionType, seen: set[FunctionType]) -> bool:
    """Return whether a function's code, or a value that it refers to, may train."""
    if function in seen:
        return False
    seen.add(function)
    used = [cell.cell_contents for cell in function.__closure__ or ()]
    used += [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for code in _with_nested(function.__code__):
        imports = (one.argval for one in dis.get_instructions(code) if one.opname == "IMPORT_NAME")
        if not _SIGNS.isdisjoint(code.co_names) or any(map(_is_unknown, imports)):
            return True
        used += map(function.__globals__.get, code.co_names)
    return any(may_train(value, seen) for value in used)


def _is_unknown(module: str) -> bool:
    parts = module.split(".")
    return parts[0] not in _KNOWN or not _SIGNS.isdisjoint(parts)


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_nested(constant)
