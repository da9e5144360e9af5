"""Pickles classes and functions that the receiver can't import. Read `main_module.py` first for the terms.

`ByValueMixin` and `ManifestMixin` are mixins for cloudpickle's pickler, or for Ray's copy of it. They let cloudpickle
reduce an object, and then edit the resulting *reduce tuple* (see `object.__reduce__`). For a class or a function,
cloudpickle 3 returns::

    (constructor, arguments, state, None, None, set_state)

The receiver first calls `constructor(*arguments)` to create an empty skeleton, and later `set_state(skeleton, state)`
to fill it in. These two steps allow definitions to refer to each other.

- For a class, `state[0]` contains the attributes.
- For a function, `arguments[1]` is the dictionary that becomes its `__globals__` in the receiver, and
  `state[1]["__globals__"]` contains the global variables that `set_state` adds to that dictionary.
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
_LOAD_OPNAMES = ("LOAD_GLOBAL", "LOAD_NAME", _LOAD_IN_ANNOTATION)
#: The length of a reduce tuple that includes `set_state`.
_FULL_REDUCE_LENGTH = 6


def is_definition(value: Any) -> bool:
    """Return whether this is a class, or a function that `pickle` would save by its name."""
    if type(value) in (FunctionType, _CachedFunction):
        # The names of lambdas and local functions contain "<lambda>" or "<locals>".
        return hasattr(value, "__qualname__") and "<" not in value.__qualname__
    return issubclass(type(value), type)


def is_reachable_by_name(definition: Any) -> bool:
    """Return whether looking up the definition's qualified name in its module yields this very object."""
    outer_name, *inner_names = definition.__qualname__.split(".")
    # Use the module's dictionary, because `getattr` could load a script part on demand.
    namespace = getattr(sys.modules.get(definition.__module__), "__dict__", {})
    target = namespace.get(outer_name)
    for name in inner_names:
        target = getattr(target, name, None)
    return target is definition


def global_names(code: CodeType, opnames: tuple[str, ...] = _LOAD_OPNAMES) -> set[str]:
    """Return the names of the global variables that a code object reads, including in nested functions and classes."""
    names = {instruction.argval for instruction in dis.get_instructions(code) if instruction.opname in opnames}
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names |= global_names(constant, opnames)
    return names


def reads_variables(definition: Any, visited_ids: set[int]) -> bool:
    """Return whether a definition is a function that reads data from a closure or from a global variable.

    Modules, classes and functions don't count as data, but the functions of the same module are searched recursively.
    `visited_ids` contains the ids of the functions that have already been visited.
    """
    function = definition.__wrapped__ if type(definition) is _CachedFunction else definition
    if type(function) is not FunctionType or id(function) in visited_ids:
        return False
    visited_ids.add(id(function))
    variables = function.__globals__
    global_values = [variables[name] for name in global_names(function.__code__) if name in variables]
    if function.__closure__:
        return True
    for value in global_values:
        if is_definition(value):
            if value.__module__ == function.__module__ and reads_variables(value, visited_ids):
                return True
        elif not issubclass(type(value), (ModuleType, BuiltinFunctionType)):
            return True
    return False


def pickled_globals(reduce_tuple: Any) -> dict[str, Any]:
    """Return the global variables that are sent with a function, given the function's reduce tuple."""
    state = reduce_tuple[2]
    variables: dict[str, Any] = state[1]["__globals__"]
    return variables


class ByValueMixin:
    """A pickler mixin that fixes gaps in the way cloudpickle 3.1 pickles definitions by value.

    It adds support for `functools.cache`, `functools.cached_property`, `typing.NewType` and deferred annotations. It
    also leaves a class unchanged if the receiver already has that class. cloudpickle would replace the class's methods
    with copies that use the sender's global variables.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        #: An empty list for each pickled class, by class id. In the receiver, the list acts as a shared flag:
        #: `_make_class` appends the class if it is new there, and `_fill_class` does nothing if the list is still
        #: empty. A class is reduced twice if its base class refers to it, and both reductions must use the same list.
        self._new_class_lists: dict[int, list[type]] = {}

    def reducer_override(self, value: Any) -> Any:
        """Return the reduce tuple for `value`, or NotImplemented to use pickle's default behaviour."""
        value_type: Any = type(value)
        if annotation_reduction := deferred_annotations.reduce_annotation_object(value):
            return annotation_reduction
        if value_type is CodeType:
            constructor, arguments = self.dispatch_table[value_type](value)  # type: ignore[attr-defined]
            return _make_code, (constructor, arguments, value.co_filename)
        if value_type is FunctionType:
            return self._reduce_any_function(value)
        if value_type is _CachedFunction:
            is_importable = is_definition(value) and value.__module__ != "__main__" and is_reachable_by_name(value)
            if is_importable:
                return NotImplemented
            return _make_cached_function, (value.__wrapped__, value.cache_parameters()), vars(value)
        if value_type is functools.cached_property:  # contains an unpicklable lock before Python 3.12
            return value_type, (value.func,), {"attrname": value.attrname}
        if value_type is typing.NewType and value.__module__ == "__main__":
            return value_type, (value.__name__, value.__supertype__), vars(value)
        reduce_tuple = super().reducer_override(value)  # type: ignore[misc]
        if reduce_tuple is NotImplemented:
            return reduce_tuple
        is_class_by_value = issubclass(value_type, type) and len(reduce_tuple) >= _FULL_REDUCE_LENGTH
        return self._wrap_class_reduction(value, reduce_tuple) if is_class_by_value else reduce_tuple

    def _wrap_class_reduction(self, cls: type, reduce_tuple: Any) -> Any:
        """Edit the reduce tuple of a class, so that the receiver fills in the class only if it is new there."""
        constructor, arguments, state, _, _, set_state = reduce_tuple
        deferred_annotations.add_class_annotations(cls, attributes=state[0])
        new_classes = self._new_class_lists.setdefault(id(cls), [])
        make_arguments = (new_classes, cls.__base__, cls.__qualname__, constructor, arguments)
        fill_arguments = (new_classes, set_state, state)
        return _make_class, make_arguments, fill_arguments, None, None, _fill_class

    def _reduce_any_function(self, function: FunctionType) -> Any:
        """Reduce a function as cloudpickle does, but with support for deferred annotations."""
        reduce = super().reducer_override  # type: ignore[misc]
        try:
            reduce_tuple = reduce(function)
        except Exception:  # cloudpickle has read the annotations, which may raise anything.
            readable_function = deferred_annotations.with_readable_annotations(function)
            if readable_function is function:
                raise
            reduce_tuple = reduce(readable_function)
        if deferred_annotations.DEFERRED and reduce_tuple is not NotImplemented:
            # cloudpickle 3.1 overlooks the variables in the annotations of classes that the function defines.
            variables = function.__globals__
            names = global_names(function.__code__, opnames=(_LOAD_IN_ANNOTATION,))
            pickled_globals(reduce_tuple).update({name: variables[name] for name in names if name in variables})
        return reduce_tuple


def _make_code(constructor: Callable[..., CodeType], arguments: tuple[Any, ...], filename: str) -> CodeType:
    """Rebuild a code object with its original file name, which tracebacks need and cloudpickle 3.1.3 replaces."""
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


def _fill_class(cls: type, fill_arguments: tuple[list[type], Callable[..., Any], Any]) -> None:
    """Set the attributes of a class, unless the class existed before this pickle was loaded."""
    new_classes, set_state, state = fill_arguments
    if new_classes:
        set_state(cls, state)


@dataclass
class ScriptManifest:
    """Lists the objects of the driver's script that a pickle contains."""

    #: The definitions and the values of global variables, by token.
    objects: dict[str, Any] = field(default_factory=dict)
    #: The definitions of `__main__`, by their qualified names.
    names: dict[str, Any] = field(default_factory=dict)


class ManifestMixin(ByValueMixin):
    """A pickler mixin that records which definitions and global variables it pickles by value."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.manifest = ScriptManifest()
        #: The tokens that have been assigned so far, by object id.
        self.tokens: dict[int, str] = {}
        #: The script's global namespace, taken from the first of its functions that is pickled. If the sender is a Ray
        #: task or a rank, this is not the namespace of `__main__`.
        self.script_globals: dict[str, Any] | None = None
        #: The dictionary that becomes the script's global namespace in the receiver.
        self.receiver_globals: dict[str, Any] = {"__name__": "__main__"}
        #: The names of the script's global variables that have been pickled.
        self.sent_names: set[str] = set()

    def reducer_override(self, value: Any) -> Any:
        """Reduce `value`, and add it to the manifest if it is a definition that is pickled by value."""
        reduce_tuple = super().reducer_override(value)
        if reduce_tuple is NotImplemented or deferred_annotations.is_annotate_function(value):
            return reduce_tuple
        if is_definition(value):
            self.add_to_manifest(value)
            self._record_name(value)
        if type(value) is FunctionType and value.__globals__.get("__name__") == "__main__":
            if self.script_globals is None:
                arguments = reduce_tuple[1]
                self.script_globals = value.__globals__
                self.receiver_globals = arguments[1]
            if value.__globals__ is self.script_globals:
                return self._reduce_script_function(reduce_tuple)
        return reduce_tuple

    def _record_name(self, definition: Any) -> None:
        """Add a definition to the manifest's names, if the script defines it outside of any function."""
        name = definition.__qualname__
        if definition.__module__ != "__main__" or "<" in name:
            return
        # Several objects can have the same name, such as a function and its decorator's wrapper, or the classes from
        # two executions of a notebook cell. Prefer the object to which the name currently refers.
        if name not in self.manifest.names or is_reachable_by_name(definition):
            self.manifest.names[name] = definition

    def _reduce_script_function(self, reduce_tuple: Any) -> Any:
        """Record the global variables that are sent with a function of the script, and return its reduce tuple."""
        for name, value in pickled_globals(reduce_tuple).items():
            self.sent_names.add(name)
            self.add_to_manifest(value)
        return reduce_tuple

    def add_to_manifest(self, value: Any) -> None:
        """Add an object to the manifest, and assign it a token if it has none."""
        token = self.tokens.setdefault(id(value), uuid.uuid4().hex)
        self.manifest.objects[token] = value
