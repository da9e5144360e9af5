"""Reports the calls for which Python has no hook, and tells who has made such a call. ADR 22 lists these patches."""

from __future__ import annotations

import builtins
import contextlib
import importlib.util
import itertools
import os
import sys
from collections.abc import Callable, Iterator
from traceback import walk_stack
from types import FrameType
from typing import Any

from raylaunch._internal.core.rank import import_hooks, preload
from raylaunch._internal.plugins.early_imports.rank_effects import WORKING_DIRECTORY
from raylaunch._internal.plugins.early_imports.rank_record import Importer

#: The prefixes of the modules whose frames lie between a caller and the hooks of this plugin.
_HOOK_MODULES = ("contextlib", "importlib", import_hooks.__name__, preload.__name__, __name__.rpartition(".")[0])


def calling_frames() -> Iterator[FrameType]:
    """Yield the frames of the current thread from the innermost frame on, without the frames of hooks."""
    for frame, _ in walk_stack(sys._getframe()):  # noqa: SLF001 - a documented function
        if not module_of(frame).startswith(_HOOK_MODULES):
            yield frame


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def current_importer() -> Importer:
    """Return the code that has requested the current import."""
    frames = list(calling_frames())
    is_for_attribute = any(frame.f_code.co_name == "__getattr__" for frame in frames)
    return Importer(module=module_of(frames[0]), is_visible=not is_for_attribute) if frames else Importer()


@contextlib.contextmanager
def watch_writes(callback: Callable[[str, str | None], None]) -> Iterator[None]:
    """Call `callback` with the name and the new value of each variable that is about to change.

    The working directory counts as a variable. `os.environ` calls `putenv` and `unsetenv`, so these functions are
    wrapped. An audit hook would see the same calls, but can't be removed, and would slow down the whole training run.
    """

    def before_write(name: Any, value: Any = None) -> None:
        new_value = None if value is None else os.fsencode(value)
        if new_value != os.environb.get(os.fsencode(name)):
            callback(os.fsdecode(name), None if value is None else os.fsdecode(value))

    def before_chdir(path: Any) -> None:
        with contextlib.suppress(OSError, TypeError, ValueError):  # `os.chdir` reports an invalid path itself.
            directory = f"/proc/self/fd/{path}" if isinstance(path, int) else os.fsdecode(path)
            callback(WORKING_DIRECTORY, os.path.realpath(directory))

    with (
        _before_calls(os, "putenv", before_write),
        _before_calls(os, "unsetenv", before_write),
        _before_calls(os, "chdir", before_chdir),
    ):
        yield


@contextlib.contextmanager
def watch_import_requests(callback: Callable[[set[str]], None]) -> Iterator[None]:
    """Call `callback` before each import statement and each call of `import_module`, with the modules that it names."""

    def before_request(name: Any, package: Any = None, level: Any = 0, fromlist: Any = ()) -> None:
        try:
            module = importlib.util.resolve_name("." * level + name, package)
        except (ImportError, TypeError):  # Python reports the invalid request.
            return
        parents = itertools.accumulate(module.split("."), "{}.{}".format)
        items = fromlist if isinstance(fromlist, (tuple, list)) else ()
        callback({*parents, *(f"{module}.{item}" for item in items)})

    # Callers may use the keywords of `__import__`.
    def before_statement(
        name: Any,
        globals: Any = None,  # noqa: A002
        locals: Any = None,  # noqa: A002, ARG001
        fromlist: Any = (),
        level: Any = 0,
    ) -> None:
        package = globals.get("__package__") if isinstance(globals, dict) else None
        before_request(name, package=package, level=level, fromlist=fromlist)

    # Many libraries have their own reference to `import_module`, which calls `_gcd_import` (Python 3.10 to 3.13).
    with (
        _before_calls(builtins, "__import__", before_statement),
        _before_calls(sys.modules["importlib._bootstrap"], "_gcd_import", before_request),
    ):
        yield


@contextlib.contextmanager
def watch_getcwd() -> Iterator[set[str]]:
    """Collect the names of the modules that ask for the working directory, or that make a relative path absolute."""
    modules: set[str] = set()

    def before_getcwd() -> None:
        callers = map(module_of, calling_frames())
        modules.add(next((module for module in callers if not module.startswith(("posixpath", "pathlib"))), ""))

    with _before_calls(os, "getcwd", before_getcwd):
        yield modules


@contextlib.contextmanager
def _before_calls(module: object, name: str, callback: Callable[..., None]) -> Iterator[None]:
    """Wrap a module's function during the block, so that `callback` first gets the arguments of each call."""
    original: Any = getattr(module, name, None)  # If a later Python lacks the function, nothing calls the wrapper.

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        callback(*args, **kwargs)
        return original(*args, **kwargs)

    setattr(module, name, wrapper)
    try:
        yield
    finally:
        if getattr(module, name) is wrapper:  # Otherwise the program's own wrapper would be lost.
            setattr(module, name, original)
