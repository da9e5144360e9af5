"""Import hooks that run code around the import of a module.

A rank uses these hooks to set up step counting as soon as the program imports torch, and `workers/early_imports/`
uses them to record a program's imports. Libraries inspect module specs, so the hooks neither replace a spec nor change
the type of its loader.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ExtensionFileLoader, ModuleSpec, SourceFileLoader, SourcelessFileLoader
from types import ModuleType
from typing import Any

ContextFactory = Callable[[], contextlib.AbstractContextManager[Any]]


class SpecObserver:
    """A meta path finder that calls `on_spec` with every module spec that the remaining finders produce.

    The constructor installs the finder at the front of `sys.meta_path`.
    """

    def __init__(self, on_spec: Callable[[ModuleSpec], None]) -> None:
        self._on_spec = on_spec
        # Build a new list, because another thread may be iterating over the current list.
        sys.meta_path = [self, *sys.meta_path]

    def close(self) -> None:
        sys.meta_path = [finder for finder in sys.meta_path if finder is not self]

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the module spec that the remaining finders produce, or None."""
        finders = list(sys.meta_path)
        if self not in finders:
            return None

        remaining_finders = finders[finders.index(self) + 1 :]
        for finder in remaining_finders:
            if not hasattr(finder, "find_spec"):  # Leave a legacy finder (from before Python 3.4) to importlib.
                break
            spec = finder.find_spec(name, path, target)
            if spec is not None:
                self._on_spec(spec)
                return spec
        return None


def load_within(spec: ModuleSpec, make_context: ContextFactory) -> None:
    """Arrange for a module's code to be executed inside a `with make_context():` block.

    Nothing happens if the spec is never loaded, as when a program only checks whether the module exists.
    """
    # Only these loaders can be patched safely, because each instance serves a single module. Other loaders, such as
    # those for zip files and PEP 302 hooks, are shared between modules.
    if type(spec.loader) is ExtensionFileLoader:
        _wrap_once(spec.loader, "create_module", make_context)
    if type(spec.loader) in (SourceFileLoader, SourcelessFileLoader, ExtensionFileLoader):
        _wrap_once(spec.loader, "exec_module", make_context)


def _wrap_once(loader: Any, method: str, make_context: ContextFactory) -> None:
    """Patch a method of a loader so that its next call, and only that call, runs inside `make_context()`."""
    original = getattr(loader, method)

    def wrapped(argument: Any) -> Any:
        vars(loader).pop(method, None)
        with make_context():
            return original(argument)

    setattr(loader, method, wrapped)


def when_imported(name: str, callback: Callable[[], None]) -> None:
    """Call `callback` right after the named module is imported, or immediately if it has already been imported."""
    if name in sys.modules:
        callback()
        return

    @contextlib.contextmanager
    def call_afterwards() -> Iterator[None]:
        yield
        observer.close()
        callback()

    def on_spec(spec: ModuleSpec) -> None:
        if spec.name == name:
            load_within(spec, call_afterwards)

    observer = SpecObserver(on_spec)
