"""Import hooks that observe how modules are executed, and change neither their specs nor the type of their loaders."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ExtensionFileLoader, ModuleSpec, SourceFileLoader, SourcelessFileLoader
from types import ModuleType
from typing import Any

Around = Callable[[], contextlib.AbstractContextManager[Any]]


class Observer:
    """A finder that shows `found` each spec that the finders after it return. It observes from its creation on."""

    def __init__(self, found: Callable[[ModuleSpec], None]) -> None:
        self._found = found
        sys.meta_path = [self, *sys.meta_path]  # a new list: another thread may be iterating over the old one

    def close(self) -> None:
        """Stop observing."""
        sys.meta_path = [finder for finder in sys.meta_path if finder is not self]

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        finders = list(sys.meta_path)
        for finder in finders[finders.index(self) + 1 :] if self in finders else ():
            if not hasattr(finder, "find_spec"):  # a finder of before Python 3.4, which importlib calls itself
                break
            if (spec := finder.find_spec(name, path, target)) is not None:
                self._found(spec)
                return spec
        return None


def load_within(spec: ModuleSpec, around: Around) -> None:
    """Have a module's code run within `around()`, if the module is imported. A spec may also be a mere query."""
    # These loaders are created for one module. Others, such as those of zip files and of PEP 302 hooks, are shared.
    if type(spec.loader) is ExtensionFileLoader:
        _wrap_once(spec.loader, "create_module", around)
    if type(spec.loader) in (SourceFileLoader, SourcelessFileLoader, ExtensionFileLoader):
        _wrap_once(spec.loader, "exec_module", around)


def _wrap_once(loader: Any, method: str, around: Around) -> None:
    original = getattr(loader, method)

    def wrapped(argument: Any) -> Any:
        vars(loader).pop(method, None)
        with around():
            return original(argument)

    setattr(loader, method, wrapped)


def when_imported(name: str, call: Callable[[], None]) -> None:
    """Call a function as soon as a module has been imported, or at once if it already is."""
    if name in sys.modules:
        call()
        return

    @contextlib.contextmanager
    def then_call() -> Iterator[None]:
        yield
        observer.close()
        call()

    observer = Observer(lambda spec: load_within(spec, then_call) if spec.name == name else None)
