"""Fixes gaps in the way cloudpickle 3.1, or Ray's copy of it, pickles classes and functions by value.

cloudpickle reduces a class or a function to a tuple of this form (see `object.__reduce__`)::

    (constructor, arguments, state, None, None, set_state)

The receiver first calls `constructor(*arguments)` to create an empty skeleton, and later `set_state(skeleton, state)`
to fill it in. This module wraps those two calls, and never looks inside `arguments` or `state`.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import linecache
import sys
import typing
from collections.abc import Callable
from types import CodeType, FunctionType, ModuleType
from typing import Any

from raylaunch._internal.core.pickling import deferred_annotations

CachedFunction = type(functools.cache(len))
#: The length of a reduce tuple that includes `set_state`.
_FULL_REDUCE_LENGTH = 6


class Call:
    """An object that is unpickled as the result of `function(*arguments)`."""

    def __init__(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        self._reduce_tuple = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduce_tuple


def look_up_name(definition: Any) -> Any:
    """Return the object to which the qualified name of a class or function currently refers, or None."""
    outer_name, *inner_names = getattr(definition, "__qualname__", "").split(".")
    namespace = getattr(sys.modules.get(definition.__module__), "__dict__", {})
    target = namespace.get(outer_name)
    for name in inner_names:
        target = getattr(target, name, None)
    return target


class ByValueMixin:
    """A pickler mixin that adds support for `functools`' caches, deferred annotations and some other objects.

    The mixin also leaves a class unchanged if the receiver already has that class. cloudpickle would replace the
    class's methods with copies that use the sender's global variables.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        #: An empty list for each pickled class, by class id. In the receiver, the list acts as a shared flag:
        #: `_make_class` appends the class if it is new there, and `_fill_class` does nothing if the list is still
        #: empty. A class is reduced twice if its base class refers to it, and both reductions must use the same list.
        self._new_class_lists: dict[int, list[type]] = {}

    def reducer_override(self, value: Any) -> Any:
        """Return the reduce tuple for `value`, or NotImplemented to use pickle's default behavior."""
        value_type: Any = type(value)
        reduce = super().reducer_override  # type: ignore[misc]
        if annotation_reduction := deferred_annotations.reduce_annotation_object(value):
            return annotation_reduction
        if value_type is CodeType:
            constructor, arguments = self.dispatch_table[value_type](value)  # type: ignore[attr-defined]
            return _make_code, (constructor, arguments, value.co_filename, linecache.getlines(value.co_filename))
        if value_type is FunctionType:
            return deferred_annotations.reduce_function(value, reduce)
        if value_type is CachedFunction and (value.__module__ == "__main__" or look_up_name(value) is not value):
            return _make_cached_function, (value.__wrapped__, value.cache_parameters()), vars(value)
        if value_type is functools.cached_property:  # contains an unpicklable lock before Python 3.12
            return value_type, (value.func,), {"attrname": value.attrname}
        if value_type is typing.NewType and value.__module__ == "__main__":
            return value_type, (value.__name__, value.__supertype__), vars(value)
        if value is dataclasses.MISSING:  # A copy would become the default value of a dataclass's fields.
            return getattr, (dataclasses, "MISSING")
        if _is_custom_module(value):  # cloudpickle rejects such a module
            return importlib.import_module, (value.__name__,)

        reduce_tuple = reduce(value)
        is_reduced_class = issubclass(value_type, type) and reduce_tuple is not NotImplemented
        if not is_reduced_class or len(reduce_tuple) < _FULL_REDUCE_LENGTH:
            return reduce_tuple
        constructor, arguments, state, _, _, set_state = reduce_tuple
        new_classes = self._new_class_lists.setdefault(id(value), [])
        make_arguments = (new_classes, value.__base__, value.__qualname__, constructor, arguments)
        fill_arguments = (new_classes, set_state, state, deferred_annotations.of_class(value))
        return _make_class, make_arguments, fill_arguments, None, None, _fill_class


def _is_custom_module(value: Any) -> bool:
    """Return whether `value` is an imported module with a class of its own, such as `torch.backends.cudnn`."""
    has_own_class = issubclass(type(value), ModuleType) and type(value) is not ModuleType
    return has_own_class and sys.modules.get(value.__name__) is value


def _make_code(
    constructor: Callable[..., CodeType], arguments: tuple[Any, ...], filename: str, source_lines: list[str]
) -> CodeType:
    """Rebuild a code object with its original file name, which tracebacks need and cloudpickle 3.1.3 replaces.

    Tracebacks and TorchScript use `source_lines`, because a notebook's cell has no file, another node may lack the
    driver's script, and the user may edit the script.
    """
    if source_lines:
        # Without a modification time, `linecache.checkcache` keeps the entry. IPython stores its cells in the same way.
        linecache.cache.setdefault(filename, (0, None, source_lines, filename))
    return constructor(*arguments).replace(co_filename=filename)


def _make_cached_function(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    """Rebuild a `functools.lru_cache` function in the receiver, with an empty cache."""
    return functools.lru_cache(**parameters)(function)


def _make_class(
    new_classes: list[type], base: type, name: str, constructor: Callable[..., type], arguments: tuple[Any, ...]
) -> type:
    """Create a class skeleton with cloudpickle's constructor, which returns the existing class if there is one.

    If the class is new in this process, it is appended to `new_classes`.
    """
    # If the class was reduced twice, don't create a second skeleton, which the base's `__init_subclass__` would see.
    if new_classes:
        return new_classes[0]
    existing_classes: list[type] = type.__subclasses__(base)
    cls = constructor(*arguments)
    if not any(cls is existing_class for existing_class in existing_classes):
        cls.__qualname__ = name  # cloudpickle 3.1 turns Outer.Inner into Inner
        new_classes.append(cls)
    return cls


def _fill_class(cls: type, fill_arguments: tuple[Any, ...]) -> None:
    """Set the attributes of a class, unless the class existed before this pickle was loaded."""
    new_classes, set_state, state, annotations = fill_arguments
    if new_classes:
        set_state(cls, state)
        if annotations:
            cls.__annotations__ = annotations
