"""Gives each exported class and function the name of its public module (ADR 64)."""

from __future__ import annotations

import contextlib
import inspect


def set_public_module(module: str, *exports: object) -> None:
    """Set `__module__`, which tracebacks, `help` and pickles show. Constants are skipped.

    A package calls this function for the names that it imports. If the package imports a name only on first use, the
    defining module makes the call, so that the result doesn't depend on how that module was imported.
    """
    for export in exports:
        if inspect.isclass(export):
            # `typing.get_type_hints` and msgspec would look up the names in the annotations in the public module.
            with contextlib.suppress(NameError):  # A name that only type checkers import can't be resolved anywhere.
                export.__annotations__ = inspect.get_annotations(export, eval_str=True)
        if inspect.isclass(export) or inspect.isfunction(export):
            export.__module__ = module
