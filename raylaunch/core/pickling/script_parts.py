"""Pickles definitions of the script that a process may need later, without what can't be sent. See `main_module.py`."""

from __future__ import annotations

import contextlib
import io
import sys
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from types import FunctionType, ModuleType
from typing import Any, NoReturn

from raylaunch.core.pickling.definitions import Collecting, global_names

#: The persistent id of the dictionary of the script's global variables. Other persistent ids are tokens.
VARIABLES = "variables"
#: These can be pickled, but belong to their process.
_LOCAL = {"ActorHandle", "ObjectRef", "Connection"}
_HOOKS = {"__reduce__", "__reduce_ex__", "__getstate__"}
_PREDICTABLE = {*sys.stdlib_module_names, "numpy", "torch"}


@dataclass(frozen=True)
class ScriptPart:
    """Pickled definitions with their `Manifest`. They may refer to objects of the call and of earlier parts."""

    names: frozenset[str]
    data: bytes
    #: Pickles of a variable's name and value with their `Manifest`. One that doesn't load costs only that variable.
    optional: tuple[bytes, ...]


@dataclass
class Packer:
    """Makes parts. A definition that can't be sent is left out, and such a variable is replaced."""

    pickler: ModuleType
    variables: dict[str, Any]
    #: The most bytes of one definition or variable.
    limit: int
    #: Whether to refuse objects with their own way of pickling, whose cost and effects are unknown.
    cautious: bool
    tokens: dict[int, str]
    #: The tokens of the objects that the receiver has, by their ids, and the names of the variables that it has.
    known: dict[int, str] = field(default_factory=dict)
    sent: set[str] = field(default_factory=set)
    #: The variables that a rank has assigned, and the first values of those that were None or empty.
    assigned: Collection[str] = ()
    empty: dict[str, Any] = field(default_factory=dict)
    #: The objects in the parts, and the tokens that the parts refer to.
    objects: dict[str, Any] = field(default_factory=dict)
    referred: set[str] = field(default_factory=set)
    _postponed: list[str] = field(default_factory=list)
    _problems: dict[str, str] = field(default_factory=dict)

    def parts(self, definitions: Iterable[Any]) -> list[ScriptPart]:
        """Return the classes, and then the functions: these use more variables and modules, and are needed less."""
        sendable = [one for one in definitions if id(one) not in self.known and not self._problem(one)]
        parts = []
        for roots in ([one for one in sendable if issubclass(type(one), type)], sendable):
            with contextlib.suppress(Exception):  # a pickler may raise anything
                self._postponed = []
                data, names = self._dumps(None, roots)
                optional = [self._dumps({name: self.variables[name]})[0] for name in self._postponed]
                parts.append(ScriptPart(frozenset(names), data, tuple(optional)))
        return parts

    def variable(self, name: str, value: Any) -> Any:
        """Return what to send as a global variable."""
        if name not in self._problems:
            self._problems[name] = self._problem(value)
        if not (problem := self._problems[name]):
            if name not in self.assigned:
                return value
            if name not in self._postponed:  # it may need the rank in order to load, as a DDP model does
                self._postponed.append(name)
        return self.empty.get(name, Missing(name, problem or "it loads only in the rank"))

    def check(self, value: Any) -> None:
        """Raise if an object must not be pickled. A tensor would be copied before its bytes are counted."""
        kind = type(value)
        if kind.__name__ in _LOCAL and kind.__module__.startswith(("ray", "multiprocessing")):
            raise TypeError(f"the {kind.__name__} belongs to its process")
        if self.cautious and kind is not Missing and not issubclass(kind, type):
            hooks = {base.__module__.partition(".")[0] for base in kind.__mro__ if _HOOKS & vars(base).keys()}
            if not hooks <= _PREDICTABLE or (kind is io.TextIOWrapper and value.readable()):  # it would be read
                raise TypeError(f"{kind.__name__} has its own way of pickling")
        if self.cautious and kind is FunctionType and value.__globals__ is self.variables:
            for name in global_names(value.__code__) - self.sent:
                if _is_lazy(self.variables.get(name)):  # cloudpickle would look into it
                    raise TypeError(f"{name} is loaded on demand")
        size, is_array = None, any(base.__module__ in ("numpy", "torch") for base in kind.__mro__)
        with contextlib.suppress(Exception):  # a sparse tensor has no storage
            size = is_array and (value.untyped_storage().nbytes() if hasattr(kind, "untyped_storage") else value.nbytes)
        if isinstance(size, int):
            _Counter(self.limit).add(size)

    def _problem(self, value: Any) -> str:
        """Return why a value can't be sent, or "". The global variables of its functions are judged separately."""
        try:
            self._pickler(_Counter(self.limit), None).dump(value)
        except Exception as error:
            return str(error) or repr(error)
        return ""

    def _dumps(self, value: Any, roots: Iterable[Any] = ()) -> tuple[bytes, Iterable[str]]:
        pickler = self._pickler(file := io.BytesIO(), self.variable)
        pickler.tokens = self.tokens
        for root in roots:
            pickler.note(root)
        pickler.dump((value, roots, pickler.manifest))  # in this order: pickling the others fills the manifest
        self.objects.update(pickler.manifest.objects)  # which also keeps their ids valid
        if value is None:  # later pickles can't rely on an optional one
            self.known.update({id(one): token for token, one in pickler.manifest.objects.items()})
            self.sent |= pickler.sent
        return file.getvalue(), pickler.manifest.names

    def _pickler(self, file: Any, variable: Callable[[str, Any], Any] | None) -> Any:
        pickler = type("Pickler", (_Selecting, self.pickler.CloudPickler), {})(file)
        pickler.packer, pickler.variable, pickler.variables = self, variable, self.variables
        return pickler


def _is_lazy(value: Any) -> bool:
    """Return whether this is a module of `importlib.util.LazyLoader`, or a proxy."""
    kind = type(value)
    proxy = any("__class__" in vars(base) for base in kind.__mro__[:-1])
    return proxy or (kind.__module__, kind.__name__) == ("importlib.util", "_LazyModule")


class _Selecting(Collecting):
    packer: Packer
    #: Returns what to send as a variable. None: send no variables.
    variable: Callable[[str, Any], Any] | None

    def persistent_id(self, value: Any) -> str | None:
        if token := self.packer.known.get(id(value)):
            self.packer.referred.add(token)
        return VARIABLES if value is self.variables else token

    def reducer_override(self, value: Any) -> Any:
        self.packer.check(value)
        return super().reducer_override(value)

    def _reduce_function(self, reduced: Any) -> Any:
        make, (code, _, *others), state, *rest = reduced
        used = state[1]["__globals__"]
        new = [name for name in used if name not in self.packer.sent]
        state[1]["__globals__"] = {name: self.variable(name, used[name]) for name in new} if self.variable else {}
        return super()._reduce_function((make, (code, self.variables, *others), state, *rest))


class _Counter:
    """A file that raises when it gets too much."""

    def __init__(self, limit: int) -> None:
        self._limit, self._size = limit, 0

    def write(self, data: Any) -> None:
        self.add(memoryview(data).nbytes)

    def add(self, size: int) -> None:
        self._size += size
        if self._size > self._limit:
            raise ValueError(f"it has more than {self._limit:,} bytes")


class Missing:
    """Takes the place of a variable that wasn't sent. Raises `NameError` when it is used."""

    def __init__(self, name: str, reason: str) -> None:
        self._why = name, reason

    def __reduce__(self) -> tuple[Any, ...]:
        return Missing, self._why

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        name, reason = self._why
        raise NameError(
            f"{name}, a global variable of the driver's script, wasn't sent to this process: {reason}. Pass it as an"
            " argument, or move the code that uses it into a module"
        )

    __getattr__ = __getitem__ = __setitem__ = __call__ = __len__ = __enter__ = __exit__ = __str__ = _refuse
    __eq__ = __hash__ = _refuse
