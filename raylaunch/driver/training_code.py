"""Finds out whether a function may train a model. If it can't, its nodes don't import `torch._dynamo` (ADR 19).

Code that can't be inspected may train. A wrong answer costs about a second, and changes no result.
"""

from __future__ import annotations

import dis
import sys
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

#: Packages whose code isn't inspected: a function trains with them only if it uses one of `_SIGNS`.
_KNOWN = frozenset({*sys.stdlib_module_names, "numpy", "ray", "raylaunch", "torch"})
#: Names of attributes, functions and submodules that suggest training.
_SIGNS = frozenset(
    {
        *("backward", "train", "optim", "parallel", "fsdp", "pipelining", "_composable", "func", "checkpoint"),
        *("compile", "export", "_dynamo", "rllib"),
        *("importlib", "__import__", "runpy", "exec", "eval", "getattr", "load", "loads"),  # these can reach any code
    }
)
#: How much bytecode is inspected for one call, in bytes. Upper limit; keeps the inspection short.
_MOST_BYTES = 50_000


class TrainingCheck:
    """Inspects the values of one call. It uses `type`, not `isinstance`, which would resolve lazy proxies."""

    def __init__(self) -> None:
        self._seen: set[FunctionType] = set()
        self._bytes = 0

    def may_train(self, value: Any) -> bool:
        """Return whether using a value may train a model."""
        kind = type(value)
        try:
            if kind is ModuleType:
                return not _never_trains(value.__name__)
            if kind is FunctionType:
                return not _never_trains(value.__module__) and self._function_may_train(value)
            if issubclass(kind, (type, BuiltinFunctionType)):
                return not _never_trains(value.__module__)
        except (AttributeError, ValueError, RecursionError):  # ValueError: a closure's variable has no value
            return True
        return not (value is None or issubclass(kind, (str, bytes, int, float)))

    def _function_may_train(self, function: FunctionType) -> bool:
        if function in self._seen:
            return False
        self._seen.add(function)
        used = [cell.cell_contents for cell in function.__closure__ or ()]
        used += [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values(), *vars(function).values()]
        codes = [function.__code__]
        for code in codes:  # nested functions are appended below
            self._bytes += len(code.co_code)
            if self._bytes > _MOST_BYTES or not _SIGNS.isdisjoint(code.co_names) or not _imports_never_train(code):
                return True
            codes += [constant for constant in code.co_consts if type(constant) is CodeType]
            used += map(function.__globals__.get, code.co_names)
        return any(map(self.may_train, used))


def _never_trains(module: str) -> bool:
    """Return whether a module is in a known package, and its name has no sign of training."""
    parts = module.split(".")
    return parts[0] in _KNOWN and _SIGNS.isdisjoint(parts)


def _imports_never_train(code: CodeType) -> bool:
    """Return whether all imports in this code are absolute, and of modules that never train."""
    steps = list(dis.get_instructions(code))
    imports = [(steps[at - 2].argval, step.argval) for at, step in enumerate(steps) if step.opname == "IMPORT_NAME"]
    return all(level == 0 and _never_trains(name) for level, name in imports)
