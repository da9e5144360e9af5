"""Gives a rank's `__main__` the classes and functions of the driver's, so that `pickle` finds them by their names.

cloudpickle sends them by value, and leaves them without a name in the rank. But `torch.save`, a DataLoader's queues and
the object collectives use `pickle`, which writes only `__main__.Net`. A rank can't import the driver's script instead,
as `multiprocessing` does: the script may be a notebook, be missing on the node, or lack a main guard.

The definitions that the call refers to are in its pickle. The script's others come with it as parts, which are loaded
when `__main__` is first asked for one of their names. A spawned process gets all of them as parts. On the way back to
the driver, a definition is only its token.
"""

from __future__ import annotations

import contextlib
import copy
import io
import pickle
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from multiprocessing import context, process, reduction
from types import ModuleType
from typing import Any

import cloudpickle

from raylaunch.core.pickling.definitions import ByValue, Manifest, has_state, is_definition
from raylaunch.core.pickling.script_parts import VARIABLES, Packer, ScriptPart

#: The most bytes of one definition or global variable that the call doesn't refer to, and of one that a spawned
#: process gets. Chosen values.
UNUSED_LIMIT = 1_000_000
SPAWN_LIMIT = 100_000_000
#: Before Python 3.12, a higher limit lets a deep object overflow the pickler's C stack. Then no parts are sent.
SAFE_RECURSION_LIMIT = 10_000

#: The definitions that this process has sent or received, by their tokens.
_DEFINITIONS: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()


def dump_with_script(pickler: Any, module: ModuleType, value: Any) -> dict[str, Any]:
    """Pickle a value, so that loading it also fills `__main__`. `pickler` is `Collecting`, and of this `module`.

    Returns the objects that were sent. Keep them until the ranks' values and exceptions have been loaded.
    """
    objects: dict[str, Any] = {}

    def script() -> tuple[Any, ...]:
        variables = pickler.variables or vars(sys.modules["__main__"])
        tokens, sent = pickler.tokens, pickler.manifest.objects
        packer = Packer(module, variables, UNUSED_LIMIT, True, tokens, dict(tokens), set(pickler.sent))
        safe = sys.version_info >= (3, 12) or sys.getrecursionlimit() <= SAFE_RECURSION_LIMIT
        parts = packer.parts([one for one in list(variables.values()) if safe and _is_of_script(one)])
        objects.update(sent | packer.objects)
        _remember(objects)
        needed = {token: one for token, one in sent.items() if is_definition(one) or token in packer.referred}
        return Script, (pickler.received, parts, Manifest(needed, pickler.manifest.names))

    pickler.dump(_Reduced(lambda: (_first, (value, _Reduced(script)))))
    pickler.clear_memo()  # ends a cycle, which would delay the release of Ray's references
    return objects


class Returning(ByValue):
    """A mixin for the pickler of a rank's value or exception. The driver gets its own definitions back.

    A function that reads variables is copied with them instead: the rank may have changed them.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        script = vars(sys.modules["__main__"]).get("__getattr__")
        objects = script.objects if isinstance(script, Script) else {}
        self._tokens = {id(one): token for token, one in objects.items() if is_definition(one)}

    def reducer_override(self, value: Any) -> Any:
        """See `pickle.Pickler`."""
        token = self._tokens.get(id(value))
        return (_definition, (token,)) if token and not has_state(value, set()) else super().reducer_override(value)


class Script:
    """The driver's script in a rank or a spawned process. It makes itself the `__getattr__` of `__main__`."""

    def __init__(self, variables: dict[str, Any], parts: list[ScriptPart], manifest: Manifest) -> None:
        self.objects: dict[str, Any] = {}
        self._names: dict[str, Any] = {}
        self._variables, self._parts = variables, parts
        self._first_ids: dict[str, int] = {}
        self._empty: dict[str, Any] = {}
        self._loading = threading.RLock()
        main = vars(sys.modules["__main__"])
        for name in self._unloaded():
            main.pop(name, None)  # Ray's own script may have it
        main["__getattr__"] = self
        self._define(manifest, set(variables))

    def __call__(self, name: str) -> Any:
        """Load parts until `__main__` has this name."""
        main = vars(sys.modules["__main__"])
        with self._loading:
            while name not in main and name in self._unloaded():
                try:
                    self._load(self._parts[0].data)
                except Exception as error:
                    if name in (outer := _top_level(self._names, set(self._names))):  # for its inner classes
                        return main.setdefault(name, outer[name])
                    raise pickle.UnpicklingError(
                        f"{name} of the driver's script doesn't load here ({error!r}): move it into a module"
                    ) from error
                for data in self._parts.pop(0).optional:
                    with contextlib.suppress(Exception):
                        self._variables.update(self._load(data))
        if name not in main:
            raise AttributeError(f"module '__main__' has no attribute {name!r}")
        return main[name]

    def _unloaded(self) -> set[str]:
        return {name.partition(".")[0] for part in self._parts for name in part.names}

    def _load(self, data: bytes) -> Any:
        objects = {**self.objects, VARIABLES: self._variables}

        class PartUnpickler(pickle.Unpickler):
            def persistent_load(self, token: Any) -> Any:
                return objects[token]

        before = set(self._variables)
        value, _, manifest = PartUnpickler(io.BytesIO(data)).load()
        self._define(manifest, self._variables.keys() - before)
        return value

    def _define(self, manifest: Manifest, new_variables: set[str]) -> None:
        """Put definitions into `__main__`, here and in children that `multiprocessing` spawns."""
        for name in new_variables:
            self._first_ids[name] = id(value := self._variables[name])
            if value is None or (type(value) in (dict, list, set) and not value):
                self._empty[name] = copy.copy(value)
        self.objects.update(manifest.objects)
        _remember(manifest.objects)
        new = {name: one for name, one in manifest.names.items() if name not in self._names}
        self._names |= new
        later = {name for part in self._parts for name in part.names}
        vars(sys.modules["__main__"]).update(_top_level(new, self._names.keys() | later))
        if self._names or later:
            own = [one for one in new.values() if isinstance(one, type) and issubclass(one, process.BaseProcess)]
            for kind in (context.Process, context.SpawnProcess, context.ForkServerProcess, *own):
                reduction.register(kind, self._reduce_process)

    def _reduce_process(self, spawned: Any) -> tuple[Any, ...]:
        """Pickle a process that is being spawned, so that it has a `Script` before it loads its class and target."""
        variables = self._variables
        assigned = {name for name, value in dict(variables).items() if id(value) != self._first_ids.get(name)}
        tokens = {id(one): token for token, one in self.objects.items()}
        packer = Packer(cloudpickle, variables, SPAWN_LIMIT, False, tokens, assigned=assigned, empty=self._empty)
        parts = packer.parts(self._roots())
        module = {name: variables[name] for name in ("__name__", "__package__", "__file__") if name in variables}
        make, arguments, *rest = spawned.__reduce_ex__(pickle.DEFAULT_PROTOCOL)
        script = _Reduced(lambda: (Script, (module, parts + self._parts, Manifest())))
        return _make_process, (script, make, arguments), *rest

    def _roots(self) -> Iterable[Any]:
        """Return the objects, without the methods and inner classes that come with their class."""
        for one in self.objects.values():
            if not is_definition(one) or one.__qualname__.rpartition(".")[0] not in self._names:
                yield one


class _Reduced:
    """Pickles as the result of a function, which is called when the pickler has come this far."""

    def __init__(self, reduce: Callable[[], tuple[Any, ...]]) -> None:
        self._reduce = reduce

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduce()


def _first(value: Any, _: Script) -> Any:
    return value


def _make_process(_: Script, make: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    return make(*arguments)


def _remember(objects: dict[str, Any]) -> None:
    _DEFINITIONS.update({token: one for token, one in objects.items() if is_definition(one)})


def _definition(token: str) -> Any:
    return _DEFINITIONS[token]


def _is_of_script(value: Any) -> bool:
    return is_definition(value) and value.__module__ == "__main__" and "<" not in value.__qualname__


def _top_level(definitions: dict[str, Any], available: set[str]) -> dict[str, Any]:
    """Return the definitions without a dot. An outer class that isn't available is replaced by an empty one."""
    known = dict(definitions)
    for name in definitions:
        inner = name
        while "." in inner and (outer := inner.rpartition(".")[0]) not in available:
            empty = type(outer.rpartition(".")[2], (), {"__module__": "__main__", "__qualname__": outer})
            setattr(known.setdefault(outer, empty), inner.rpartition(".")[2], known[inner])
            inner = outer
    return {name: definition for name, definition in known.items() if "." not in name}
