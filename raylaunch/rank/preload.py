"""Helpers for importing `preload`: in the node's forkserver, or in a worker that has a new interpreter."""

from __future__ import annotations

import contextlib
import gc
import importlib
import inspect
import os
import sys
from collections.abc import Iterator, Sequence
from typing import Any

#: The module that the first DDP model or optimizer of a process imports (torch 2.15).
DDP_MODULE = "torch._dynamo"


@contextlib.contextmanager
def fast_imports() -> Iterator[None]:
    """In the block, skip two costs of imports: garbage collection, and the search for a stack frame's module.

    torch 2.13 inspects the caller of each custom operator. For that, `inspect` resolves the paths of all modules.
    """
    search = inspect.getmodule

    def getmodule(object: Any, _filename: str | None = None) -> Any:  # noqa: A002 - the original's name
        if inspect.isframe(object):
            module = sys.modules.get(object.f_globals.get("__name__", ""))
            if getattr(module, "__file__", None) == object.f_code.co_filename:
                return module
        return search(object, _filename)

    gc.disable()
    vars(inspect)["getmodule"] = getmodule
    try:
        yield
    finally:
        if inspect.getmodule is getmodule:  # otherwise a module has replaced it too
            inspect.getmodule = search
        gc.freeze()  # otherwise the garbage collector of each fork would copy every page
        gc.enable()


def add_code_path(paths: Sequence[str]) -> None:
    """Append the driver's import paths to sys.path, if they exist on this node."""
    sys.path += [path for path in paths if path not in sys.path and os.path.isdir(path)]


def import_ddp_module() -> None:
    """Import what DDP and optimizers need, if torch is imported (ADR 15). Ignore errors."""
    if "torch" in sys.modules:
        with contextlib.suppress(BaseException):
            importlib.import_module(DDP_MODULE)


def cannot_import(preload: Sequence[str], error: BaseException) -> str:
    """Return the message for a failed import."""
    return f"preload={list(preload)!r} can't be imported there: {type(error).__name__}: {error}"
