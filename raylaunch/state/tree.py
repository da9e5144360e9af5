"""The saved form of a State's entries: a tree that has everything except the values of the tensors.

In the tree, a `Leaf` replaces each tensor, a `SavedContainer` each container and dataclass, and a `SavedObject` each
object that has a `state_dict`. Immutable values, sets, arrays and random generators are in the tree as they are.
`capture.py` builds the tree, and `restore.py` applies it to the program's objects.

The tree is pickled. Unlike cloudpickle, `dumps` refers to the classes of the user's script by their names. A class that
was pickled by value would be another class after loading, and its instances would be unequal to those of the program.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import datetime as dt
import decimal
import enum
import fractions
import functools
import importlib
import io
import pathlib
import pickle
import sys
import types
import uuid
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import cloudpickle
import torch

from raylaunch.errors import StateError
from raylaunch.state.tensors import Leaf

#: The most common immutable types. A container that has only these is copied without a look at each item.
SCALAR_TYPES = frozenset({type(None), bool, int, float, complex, str, bytes, range})
_IMMUTABLE_TYPES = (
    *SCALAR_TYPES,
    enum.Enum,
    decimal.Decimal,
    fractions.Fraction,
    pathlib.PurePath,
    uuid.UUID,
    dt.date,
    dt.time,
    dt.timedelta,
    torch.device,
    torch.dtype,
    torch.Size,
)
#: Classes and functions by their module and qualified name.
Definitions = Mapping[tuple[str, str], Any]


class Property(NamedTuple):
    """Names a fact about an object, such as the "class" of "optimizer"."""

    name: str
    key: str


@dataclass(eq=False)
class SavedContainer:
    """A dict, list, tuple, deque or dataclass, or an instance of a subclass."""

    cls: type
    items: dict[Any, Any] | list[Any]
    attributes: dict[str, Any]
    #: The `maxlen` of a deque, or the `default_factory` of a defaultdict.
    option: Any
    #: The key that the container had when the State was created, or None if the program has added it since.
    origin: str | None
    #: See `is_own_namespace`.
    is_own_namespace: bool = False


@dataclass(eq=False)
class SavedValue:
    """A set, an array or a random generator. The pickled copy provides the contents of the program's own object."""

    copy: Any
    #: See `SavedContainer.origin`.
    origin: str | None


@dataclass(eq=False)
class SavedObject:
    """An object that has `state_dict` and `load_state_dict`."""

    key: str
    #: The tree of the state dict.
    state: Any
    #: For an optimizer, the parameters of each group. A leaf's key is empty if its parameter has no known name.
    parameters: list[list[Leaf]] | None = None


@dataclass(kw_only=True)
class Structure:
    """Everything that one rank saves, except the values of the tensors."""

    step: int
    world_size: int
    entries: dict[str, Any]
    per_rank: dict[str, Any]
    #: The keys of the objects that have a `state_dict`.
    object_keys: frozenset[str]
    #: The states of the global random generators.
    generators: dict[str, Any]
    #: When the last checkpoint was written, or else when training began, in seconds since the epoch.
    saved_at: float
    #: The position of the training loop. Only `State` interprets it.
    position: Any
    #: The plain values with which the training began, such as the initial learning rate.
    settings: dict[str, Any]
    #: The facts about the objects that a state dict doesn't restore, such as `requires_grad`.
    properties: dict[Property, str]
    #: The checksums of the frozen parameters that were left out.
    frozen: dict[str, int]


def is_immutable(value: Any) -> bool:
    """Return whether a copy of a value is as good as the value itself. Tuples count as containers instead."""
    numpy = sys.modules.get("numpy")
    is_numpy_scalar = numpy is not None and isinstance(value, (numpy.number, numpy.bool_, numpy.dtype))
    return isinstance(value, _IMMUTABLE_TYPES) or is_numpy_scalar


def is_container(value: Any) -> bool:
    """Return whether a value is saved as a `SavedContainer`."""
    if isinstance(value, (dict, list, tuple, collections.deque, collections.UserDict, collections.UserList)):
        return not isinstance(value, torch.Size)
    return dataclasses.is_dataclass(value) and not isinstance(value, type)


def items_of(container: Any) -> dict[Any, Any] | list[Any]:
    """Return a shallow copy of the items of a container. The methods of a subclass are bypassed."""
    if isinstance(container, dict):
        return dict(dict_base(container).items(container))
    if isinstance(container, (list, tuple, collections.deque)):
        return list(container)
    return {}


def attributes_of(container: Any) -> dict[str, Any]:
    """Return the instance attributes of a container, which are the fields in the case of a dataclass."""
    if type(container) in (dict, list, tuple):
        return {}
    attributes: dict[str, Any] = {}
    if not is_own_namespace(container):
        attributes.update(_namespace(container))
    for cls in type(container).__mro__:
        slots = vars(cls).get("__slots__", ())
        for name in {slots} if isinstance(slots, str) else set(slots) - {"__dict__", "__weakref__"}:
            with contextlib.suppress(AttributeError):
                attributes[name] = object.__getattribute__(container, name)
    return dict(sorted(attributes.items()))


def is_own_namespace(container: Any) -> bool:
    """Return whether a dict has attribute access by the common recipe `self.__dict__ = self`."""
    return type(container) is not dict and _namespace(container) is container


def _namespace(container: Any) -> Any:
    try:
        return object.__getattribute__(container, "__dict__")
    except AttributeError:
        return {}


def dict_base(container: dict[Any, Any]) -> Any:
    """Return the standard class whose methods keep a dict consistent. An OrderedDict has an order of its own."""
    return collections.OrderedDict if isinstance(container, collections.OrderedDict) else dict


def children(node: SavedContainer) -> Iterator[tuple[Any, Any]]:
    """Yield the name and the value of each item and each attribute of a saved container."""
    yield from node.items.items() if isinstance(node.items, dict) else enumerate(node.items)
    yield from node.attributes.items()


def flatten(entries: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the leaves and the plain values of saved entries, under the keys that DCP gives to a nested state dict."""
    for name, node in entries.items():
        yield from _flatten(name, node)


def _flatten(key: str, node: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(node, SavedObject):
        yield from _flatten(key, node.state)
    elif isinstance(node, SavedContainer) and not _is_plain_sequence(node):
        for name, child in children(node):
            if name != "_metadata":  # The copy of a module's state dict has this attribute, with an item per submodule.
                yield from _flatten(f"{key}.{name}", child)
    else:
        yield key, _plain(node)


def _is_plain_sequence(node: SavedContainer) -> bool:
    """Return whether DCP stores a container as one value, which it does with sequences without tensors and dicts."""
    if isinstance(node.items, dict) or node.attributes:
        return False
    nested = [item for item in node.items if isinstance(item, (Leaf, SavedObject, SavedContainer))]
    return all(isinstance(item, SavedContainer) and _is_plain_sequence(item) for item in nested)


def _plain(node: Any) -> Any:
    if isinstance(node, SavedValue):
        return node.copy
    if isinstance(node, SavedContainer):
        items = [_plain(item) for item in node.items]
        return tuple(items) if issubclass(node.cls, tuple) else items
    return node


# -- pickling --------------------------------------------------------------------------------------------------------


def name_of(definition: Any) -> tuple[str, str]:
    """Return the module and the qualified name of a class or a function."""
    return definition.__module__, definition.__qualname__


def is_importable(definition: Any) -> bool:
    """Return whether a class or a function can be found by its name."""
    with contextlib.suppress(StateError):
        return find_definition(*name_of(definition)) is definition
    return False


def find_definition(module: str, qualname: str, known: Definitions | None = None) -> Any:
    """Return the class or the function with this name. Raises `StateError` if the program has none."""
    if known is not None and (module, qualname) in known:
        return known[module, qualname]
    try:
        return functools.reduce(getattr, qualname.split("."), importlib.import_module(module))
    except (ImportError, AttributeError):
        raise StateError(f"it refers to {module}.{qualname}, which must be defined before the State") from None


def dumps(structure: Structure, known: Definitions) -> bytes:
    """Pickle a structure. `known` has the definitions that the entries used when the State was created."""

    class StructurePickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, (type, types.FunctionType)):
                name = name_of(value)
                if known.get(name) is value or (value.__module__ == "__main__" and is_importable(value)):
                    return find_definition, name
                return super().reducer_override(value)
            return NotImplemented

    file = io.BytesIO()
    StructurePickler(file).dump(structure)
    return file.getvalue()


def loads(data: bytes, known: Definitions) -> Structure:
    """Unpickle the result of `dumps`. Raises `StateError` if it refers to a class that the program lacks."""
    return _unpickle(data, find=functools.partial(find_definition, known=known))


class Placeholder:
    """Replaces a class or a function that can't be found by its name, and each instance of such a class."""

    def __init__(self, *_: Any) -> None:
        pass

    def __setstate__(self, _: Any) -> None:
        pass


def loads_without_definitions(data: bytes) -> Structure:
    """Unpickle the result of `dumps` before the program has created its entries, which bring their own classes."""

    def find(module: str, qualname: str) -> Any:
        try:
            return find_definition(module, qualname)
        except StateError:
            return Placeholder

    return _unpickle(data, find=find)


def _unpickle(data: bytes, *, find: Callable[[str, str], Any]) -> Structure:
    class StructureUnpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            found = super().find_class(module, name)
            return find if found is find_definition else found

    structure: Structure = StructureUnpickler(io.BytesIO(data)).load()
    return structure
