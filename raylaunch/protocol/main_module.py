"""Gives a rank's `__main__` the classes and functions of the driver's, so that `pickle` finds them by their names.

cloudpickle sends them by value, and leaves them without a name in the rank. But `torch.save`, a DataLoader's queues and
the object collectives use `pickle`, which writes only `__main__.Net`. A rank can't import the driver's script instead,
as `multiprocessing` does: the script may be a notebook, be missing on the node, or lack a main guard.
"""

from __future__ import annotations

import functools
import io
import pickle
import sys
from collections.abc import Callable
from multiprocessing import context, reduction
from types import FunctionType
from typing import Any

import cloudpickle

#: Classes and functions by their qualified names.
Definitions = dict[str, Any]
#: The longest pickle of definitions that a spawned process gets, in bytes. It has the global variables that they use.
SPAWN_LIMIT = 100_000_000


class WithDefinitions:
    """Pickles as `value`. Loading it also puts the definitions that were noted meanwhile into `__main__`."""

    def __init__(self, value: Any) -> None:
        self._value = value
        self._definitions: Definitions = {}

    def note(self, found: Any) -> None:
        """Note an object that the pickler has found in the value, if it was defined in `__main__`."""
        if not issubclass(type(found), (type, FunctionType)) or getattr(found, "__module__", None) != "__main__":
            return
        name = found.__qualname__
        # A name can have several objects: a decorated function, or a class whose notebook cell was run twice.
        if "<" not in name and (name not in self._definitions or _find(name) is found):
            self._definitions[name] = found

    def __reduce__(self) -> tuple[Any, ...]:
        return _define, (self._value, self._definitions)  # in this order: pickling the value fills the dictionary


def _find(name: str) -> Any:
    found: Any = sys.modules["__main__"]
    for part in name.split("."):
        found = getattr(found, part, None)
    return found


def _define(value: Any, definitions: Definitions) -> Any:
    """Put definitions into `__main__`, here and in children that `multiprocessing` spawns. Returns `value`."""
    if definitions:
        top = _top_level(definitions)
        vars(sys.modules["__main__"]).update(top)
        for kind in (context.Process, context.SpawnProcess, context.ForkServerProcess):
            reduction.register(kind, functools.partial(_reduce_process, tuple(top), definitions))
    return value


def _top_level(definitions: Definitions) -> Definitions:
    """Return the definitions without a dot. An outer class that wasn't sent is replaced by an empty one."""
    known = dict(definitions)
    for name, definition in definitions.items():
        if definition.__qualname__ != name:
            definition.__qualname__ = name  # cloudpickle 3.1 turns Outer.Inner into Inner
        inner = name
        while "." in inner and (outer := inner.rpartition(".")[0]) not in definitions:
            empty = type(outer.rpartition(".")[2], (), {"__module__": "__main__", "__qualname__": outer})
            setattr(known.setdefault(outer, empty), inner.rpartition(".")[2], known[inner])
            inner = outer
    return {name: definition for name, definition in known.items() if "." not in name}


def _reduce_process(names: tuple[str, ...], definitions: Definitions, process: Any) -> tuple[Any, ...]:
    """Pickle a process that is being spawned, so that it can find the definitions when it loads its target."""
    load: Callable[[], Definitions]
    try:
        cloudpickle.dump(definitions, file := _LimitedFile())
        load = functools.partial(pickle.loads, file.getvalue())
    except Exception as error:  # a global variable has become a lock, for example. The child may not need it.
        load = functools.partial(_refuse, repr(error))
    return _new_process, (type(process), names, load), vars(process)


class _LimitedFile(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > SPAWN_LIMIT:
            raise ValueError(f"with their global variables they have more than {SPAWN_LIMIT:,} bytes")
        return super().write(data)


def _new_process(kind: type, names: tuple[str, ...], load: Callable[[], Definitions]) -> Any:
    """Return an empty process object. The definitions are loaded when the child first asks for one."""
    main = vars(sys.modules["__main__"])

    def load_on_demand(name: str) -> Any:
        if name not in names:
            raise AttributeError(f"module '__main__' has no attribute {name!r}")
        _define(None, load())
        return main[name]

    for name in names:
        main.pop(name, None)
    main["__getattr__"] = load_on_demand
    return object.__new__(kind)


def _refuse(reason: str) -> Definitions:
    raise pickle.UnpicklingError(
        f"the classes and functions of the driver's script can't be sent to a spawned process ({reason}): move them"
        " into a module"
    )
