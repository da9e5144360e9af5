"""Pickles classes and functions that can't be imported, such as those of the driver's script. See `main_module.py`.

The classes here are mixins for cloudpickle's pickler, or for Ray's copy of it. They edit what cloudpickle 3 reduces a
class or a function to: `(make, arguments, state, None, None, set_state)`.
"""

from __future__ import annotations

import dis
import functools
import sys
import typing
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

from raylaunch.core.pickling import deferred_annotations

_CachedFunction = type(functools.cache(len))
#: The instruction with which an annotation in a class loads a global variable, since Python 3.14.
_LOAD_IN_ANNOTATION = "LOAD_FROM_DICT_OR_GLOBALS"
_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", _LOAD_IN_ANNOTATION)


def is_definition(value: Any) -> bool:
    """Return whether this is a class, or a function that `pickle` would save by its name."""
    if type(value) in (FunctionType, _CachedFunction):
        return "<" not in getattr(value, "__qualname__", "<")
    return issubclass(type(value), type)


def has_its_name(definition: Any) -> bool:
    """Return whether the definition's name refers to it. This loads nothing on demand."""
    first, *others = definition.__qualname__.split(".")
    found = getattr(sys.modules.get(definition.__module__), "__dict__", {}).get(first)
    return functools.reduce(lambda outer, name: getattr(outer, name, None), others, found) is definition


def global_names(code: CodeType, loads: tuple[str, ...] = _LOADS) -> set[str]:
    """Return the names of the global variables that this code, or a function or class within it, loads."""
    names = {instruction.argval for instruction in dis.get_instructions(code) if instruction.opname in loads}
    return names.union(*(global_names(inner, loads) for inner in code.co_consts if isinstance(inner, CodeType)))


def has_state(definition: Any, seen: set[int]) -> bool:
    """Return whether this is a function that reads a variable, itself or through other functions of its module."""
    function = definition.__wrapped__ if type(definition) is _CachedFunction else definition
    if type(function) is not FunctionType or id(function) in seen:
        return False
    seen.add(id(function))
    variables = function.__globals__
    used = [variables[name] for name in global_names(function.__code__) if name in variables]
    return bool(function.__closure__) or any(
        one.__module__ == function.__module__ and has_state(one, seen)
        if is_definition(one)
        else not issubclass(type(one), (ModuleType, BuiltinFunctionType))
        for one in used
    )


class ByValue:
    """Also pickles what cloudpickle 3.1 can't, and leaves a class unchanged if the receiver has it already.

    cloudpickle would replace its methods by copies, which have the sender's global variables.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        #: By the id of a class, a list that the receiver fills. A class that its base refers to is reduced twice.
        self._new: dict[int, list[type]] = {}

    def reducer_override(self, value: Any) -> Any:
        """See `pickle.Pickler`."""
        kind: Any = type(value)
        if annotation_object := deferred_annotations.reduce_annotation_object(value):
            return annotation_object
        if kind is CodeType:
            make, arguments = self.dispatch_table[kind](value)  # type: ignore[attr-defined]
            return _make_code, (make, arguments, value.co_filename)
        if kind is FunctionType:
            return self._reduce_any_function(value)
        if kind is _CachedFunction and is_definition(value) and value.__module__ != "__main__" and has_its_name(value):
            return NotImplemented
        if kind is _CachedFunction:
            return _cached, (value.__wrapped__, value.cache_parameters()), vars(value)
        if kind is functools.cached_property:  # has a lock before Python 3.12
            return kind, (value.func,), {"attrname": value.attrname}
        if kind is typing.NewType and value.__module__ == "__main__":
            return kind, (value.__name__, value.__supertype__), vars(value)
        reduced = super().reducer_override(value)  # type: ignore[misc]
        if reduced is NotImplemented or not issubclass(kind, type) or len(reduced) < 6:
            return reduced
        make, arguments, state, _, _, set_state = reduced
        deferred_annotations.add_class_annotations(value, attributes=state[0])
        new = self._new.setdefault(id(value), [])
        making = new, value.__base__, value.__qualname__, make, arguments
        return _make_class, making, (new, set_state, state), None, None, _fill_class

    def _reduce_any_function(self, function: FunctionType) -> Any:
        """Reduce a function as cloudpickle does, with what its deferred annotations need."""
        reduce = super().reducer_override  # type: ignore[misc]
        try:
            reduced = reduce(function)
        except Exception:  # cloudpickle has read the annotations, which may raise anything.
            readable = deferred_annotations.with_readable_annotations(function)
            if readable is function:
                raise
            reduced = reduce(readable)
        if deferred_annotations.DEFERRED and reduced is not NotImplemented:
            # cloudpickle 3.1 overlooks the variables in the annotations of classes that the function defines.
            variables = function.__globals__
            annotated = global_names(function.__code__, loads=(_LOAD_IN_ANNOTATION,))
            reduced[2][1]["__globals__"].update({name: variables[name] for name in annotated if name in variables})
        return reduced


def _make_code(make: Callable[..., CodeType], arguments: tuple[Any, ...], filename: str) -> CodeType:
    """Return a code object with its file name, which tracebacks need. cloudpickle 3.1.3 replaces that name."""
    return make(*arguments).replace(co_filename=filename)


def _cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _make_class(new: list[type], base: type, name: str, make: Callable[..., type], arguments: tuple[Any, ...]) -> type:
    """Return cloudpickle's class, and append it to `new` if it didn't exist."""
    if new:  # the base's `__init_subclass__` would see a second class, which stays empty
        return new[0]
    before: list[type] = type.__subclasses__(base)
    made = make(*arguments)
    if not any(made is old for old in before):
        made.__qualname__ = name  # cloudpickle 3.1 turns Outer.Inner into Inner
        new.append(made)
    return made


def _fill_class(made: type, filling: tuple[list[type], Callable[..., Any], Any]) -> None:
    new, set_state, state = filling
    if new:
        set_state(made, state)


@dataclass
class Manifest:
    """What a pickle contains of the script."""

    #: Definitions and the values of global variables, by tokens that are the same in all processes of a run.
    objects: dict[str, Any] = field(default_factory=dict)
    #: The definitions of `__main__`, by their qualified names.
    names: dict[str, Any] = field(default_factory=dict)


class Collecting(ByValue):
    """Notes what it pickles by value."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.manifest = Manifest()
        #: The tokens that objects have already, by their ids.
        self.tokens: dict[int, str] = {}
        #: The script's global variables. In a Ray task or a rank they aren't those of `__main__`.
        self.variables: dict[str, Any] | None = None
        #: The dictionary that becomes `variables` in the receiver, and the names that it will have.
        self.received: dict[str, Any] = {"__name__": "__main__"}
        self.sent: set[str] = set()

    def reducer_override(self, value: Any) -> Any:
        """See `pickle.Pickler`."""
        reduced = super().reducer_override(value)
        if reduced is NotImplemented or deferred_annotations.is_annotate_function(value):
            return reduced
        if is_definition(value):
            self.note(value)
            name, names = value.__qualname__, self.manifest.names
            # A name can have several objects: a decorated function, or a class whose notebook cell was run twice.
            if value.__module__ == "__main__" and "<" not in name and (name not in names or has_its_name(value)):
                names[name] = value
        if type(value) is FunctionType and value.__globals__.get("__name__") == "__main__":
            if self.variables is None:
                self.variables, self.received = value.__globals__, reduced[1][1]
            if value.__globals__ is self.variables:
                return self._reduce_function(reduced)
        return reduced

    def _reduce_function(self, reduced: Any) -> Any:
        """Note the global variables of a function of the script."""
        for name, value in reduced[2][1]["__globals__"].items():
            self.sent.add(name)
            self.note(value)
        return reduced

    def note(self, value: Any) -> None:
        """Add an object to the manifest."""
        self.manifest.objects[self.tokens.setdefault(id(value), uuid.uuid4().hex)] = value
