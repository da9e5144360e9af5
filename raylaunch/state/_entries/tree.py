"""The saved form of a State's entries: a tree that contains everything except the values of the tensors.

`capture.py` builds the tree, and `restore.py` applies it to the program's objects. Immutable values appear in the tree
unchanged. Other values are represented by four kinds of `Node`:

- A `Leaf` represents a tensor.
- A `SavedContainer` represents a container, a dataclass or another plain object.
- A `SavedObject` represents an object that has a `state_dict`.
- A `SavedValue` represents a set, a numpy array or a random generator.

The tree is pickled into checkpoints, so `_format.py` defines the classes of these nodes. The tree may also refer to
*definitions*, that is, classes and functions, in the user's script. `dumps` pickles these by name, whereas cloudpickle
would pickle them by value. A class that is pickled by value becomes a different class when it is loaded, and its
instances don't compare equal to the program's instances.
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
import io
import pathlib
import pickle
import sys
import types
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import cloudpickle
import numpy as np
import torch

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries.generators import unpickle_generator
from raylaunch.state._format import (
    Definitions,
    Leaf,
    Node,
    Property,
    SavedContainer,
    SavedObject,
    SavedValue,
    Structure,
    find_definition,
)

#: The most common immutable types. A sequence that contains only these types is copied without visiting each item.
SCALAR_TYPES = frozenset({type(None), bool, int, float, complex, str, bytes, range})
#: These containers have neither attributes nor a state dict. Testing for them first makes large entries cheaper.
BUILTIN_CONTAINERS = frozenset({dict, list, tuple})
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
    np.number,
    np.bool_,
    np.dtype,
    torch.device,
    torch.dtype,
    torch.Size,
)
#: The `Leaf.key` of an optimizer's parameter whose name is unknown.
UNNAMED_PARAMETER = ""
#: The location of a value in nested containers. As in DCP, an int indexes a list, and a string indexes a dict.
KeyPath = tuple[str | int, ...]
#: The program's objects, by the names of their entries.
Entries = Mapping[str, object]
#: The items of a container: a dict for a mapping, and a list for a sequence.
Items = dict[Any, Any] | list[Any]


def is_immutable(value: object) -> bool:
    """Return whether a value has a known immutable type. Tuples are excluded, because their items may be mutable."""
    return isinstance(value, _IMMUTABLE_TYPES)


def are_scalars(items: Iterable[object]) -> bool:
    """Return whether all items have one of the `SCALAR_TYPES`. This runs no Python code for each item."""
    return SCALAR_TYPES.issuperset(map(type, items))


def pairs_of(items: Items) -> Iterable[tuple[Any, Any]]:
    """Return the key or the index, and the value, of each item."""
    return items.items() if isinstance(items, dict) else enumerate(items)


def without_scalars(items: Items) -> Iterable[tuple[Any, Any]]:
    """Return the `pairs_of` the items that aren't scalars."""
    if are_scalars(items.values() if isinstance(items, dict) else items):
        return ()
    return (pair for pair in pairs_of(items) if type(pair[1]) not in SCALAR_TYPES)


def is_container(value: object) -> bool:
    """Return whether a value is saved as a `SavedContainer` even inside a state dict, unlike a plain object."""
    if isinstance(value, (dict, list, tuple, collections.deque, collections.UserDict, collections.UserList)):
        return not isinstance(value, torch.Size)
    return dataclasses.is_dataclass(value) and not isinstance(value, type)


def items_of(container: object) -> Items:
    """Return a shallow copy of the items of a container. The methods of a subclass are bypassed."""
    if isinstance(container, dict):
        return dict(dict_base(container).items(container))
    if isinstance(container, (list, tuple, collections.deque)):
        return list(container)
    return {}


def attributes_of(container: object) -> dict[str, Any]:
    """Return the instance attributes of a container, which are the fields in the case of a dataclass."""
    if type(container) in BUILTIN_CONTAINERS:
        return {}
    attributes: dict[str, Any] = {}
    if not is_own_namespace(container):
        attributes.update(_namespace(container))
    for cls in type(container).__mro__:
        # The descriptors have the real names, whereas `__slots__` lists a private name before Python has mangled it.
        members = vars(cls) if "__slots__" in vars(cls) else {}
        for name, member in members.items():
            if isinstance(member, types.MemberDescriptorType):
                with contextlib.suppress(AttributeError):  # The slot is empty.
                    attributes[name] = object.__getattribute__(container, name)
    return dict(sorted(attributes.items()))


def is_own_namespace(container: object) -> bool:
    """Return whether a dict exposes its items as attributes through the idiom `self.__dict__ = self`."""
    return type(container) is not dict and _namespace(container) is container


def _namespace(container: object) -> Any:
    try:
        return object.__getattribute__(container, "__dict__")
    except AttributeError:
        return {}


def dict_base(container: dict[Any, Any]) -> Any:
    """Return the base class whose methods can safely access a dict while bypassing a subclass's overrides.

    An `OrderedDict` tracks its order separately, so the methods of `dict` would corrupt it.
    """
    return collections.OrderedDict if isinstance(container, collections.OrderedDict) else dict


def children(node: SavedContainer) -> Iterator[tuple[Any, Node]]:
    """Yield the name and the value of each item and each attribute of a saved container."""
    yield from pairs_of(node.items)
    yield from node.attributes.items()


def named_items(node: Node | None) -> dict[Any, Node]:
    """Return the items of a saved dict themselves, or an empty dict for any other node."""
    return node.items if isinstance(node, SavedContainer) and isinstance(node.items, dict) else {}


def belongs_to(key: str, names: Iterable[str]) -> bool:
    """Return whether a dotted key equals one of the given names, or lies below one of them."""
    return any(f"{key}.".startswith(f"{name}.") for name in names)


@contextlib.contextmanager
def refusing_deep_nesting(key: str) -> Iterator[None]:
    """Raise `StateError` if a block that walks through a value exceeds Python's recursion limit.

    The limit isn't a number of State's own, so that a program can raise it, as it can for `torch.save`.
    """
    try:
        yield
    except (RecursionError, pickle.PicklingError) as error:
        if not isinstance(error.__cause__ or error, RecursionError):  # cloudpickle wraps the error.
            raise
        raise StateError(
            f"{key} is nested too deeply, or contains itself. State saves at least 100 levels of nesting. Store the"
            " value in a flatter form, such as a list of nodes that refer to each other by index, or raise Python's"
            f" recursion limit of {sys.getrecursionlimit()} with sys.setrecursionlimit"
        ) from None


def leaves(entries: Mapping[str, Node]) -> list[Leaf]:
    return [value for _, value in flatten(entries) if isinstance(value, Leaf)]


def flatten(entries: Mapping[str, Node]) -> Iterator[tuple[str, object]]:
    """Yield `(key, value)` for each leaf and each non-tensor value, with the dotted keys that DCP would use."""
    for name, node in entries.items():
        yield from _flatten(name, node)


def _flatten(key: str, node: Node) -> Iterator[tuple[str, object]]:
    if isinstance(node, SavedObject):
        yield from _flatten(key, node.state)
    elif isinstance(node, SavedContainer) and not _is_plain_sequence(node):
        for name, child in children(node):
            # Skip torch's bookkeeping attribute on a module's state dict, which has an item for each submodule.
            if name != "_metadata":
                yield from _flatten(f"{key}.{name}", child)
    else:
        yield key, _to_plain_value(node)


def key_paths(path: KeyPath, node: Node) -> Iterator[KeyPath]:
    """Yield the path of each value that `flatten` yields for a node, in the same order."""
    if isinstance(node, SavedObject):
        yield from key_paths(path, node.state)
    elif isinstance(node, SavedContainer) and not _is_plain_sequence(node):
        is_sequence = isinstance(node.items, list) and not node.attributes
        # An empty dict has no key. DCP can't rebuild a list with such a gap, so that list becomes a dict.
        is_list = is_sequence and all(any(_flatten("", item)) for item in node.items)
        for name, child in children(node):
            if name != "_metadata":
                yield from key_paths((*path, name if is_list else f"{name}"), child)
    else:
        yield path


def _is_plain_sequence(node: SavedContainer) -> bool:
    """Return whether a container is a sequence without tensors or dicts, which DCP stores as a single value."""
    if isinstance(node.items, dict) or node.attributes:
        return False
    nested = [item for _, item in without_scalars(node.items) if isinstance(item, (Leaf, SavedObject, SavedContainer))]
    return all(isinstance(item, SavedContainer) and _is_plain_sequence(item) for item in nested)


def _to_plain_value(node: Node) -> object:
    """Convert a `SavedValue` or a saved sequence to an ordinary value. Return any other node unchanged."""
    if isinstance(node, SavedValue):
        return node.copy
    if isinstance(node, SavedContainer):
        items = list(node.items if are_scalars(node.items) else map(_to_plain_value, node.items))
        return tuple(items) if issubclass(node.cls, tuple) else items
    return node


# -- pickling --------------------------------------------------------------------------------------------------------


def name_of(definition: Any) -> tuple[str, str]:
    return definition.__module__, definition.__qualname__


def is_importable(definition: object) -> bool:
    """Return whether a class or a function can be found by its name."""
    with contextlib.suppress(StateError):
        return find_definition(*name_of(definition)) is definition
    return False


def dumps(
    structure: Structure | Node, known: Definitions, *, describe_tensor: Callable[[torch.Tensor], str] | None = None
) -> bytes:
    """Pickle a structure or a node. `known` contains the non-importable definitions that the initial entries used.

    The results of `describe_tensor` replace the dense tensors inside other objects, such as a generator's state.
    """

    class StructurePickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: object) -> Any:
            if type(value) is Leaf or type(value) is Property:  # There are thousands, and the default is far slower.
                return type(value), tuple(value)
            if isinstance(value, (type, types.FunctionType)):
                name = name_of(value)
                if known.get(name) is value or (value.__module__ == "__main__" and is_importable(value)):
                    return find_definition, name
                return super().reducer_override(value)
            if describe_tensor is not None and type(value) is torch.Tensor and value.layout is torch.strided:
                return str, (describe_tensor(value),)
            return NotImplemented

    file = io.BytesIO()
    StructurePickler(file).dump(structure)
    return file.getvalue()


def loads(data: bytes, known: Definitions) -> Structure:
    """Unpickle the result of `dumps`. Raise `StateError` if it refers to a class that the program doesn't define."""
    return _unpickle(data, find=functools.partial(find_definition, known=known))


class Placeholder:
    """Replaces a class or function that `State.peek` can't import, and for the instances of such a class."""

    def __init__(self, *_: object) -> None:
        pass

    def __setstate__(self, _: object) -> None:
        pass


def contains_placeholder(node: object) -> bool:
    """Return whether a tree from `loads_without_definitions` lacks a definition."""
    if isinstance(node, SavedObject):
        return contains_placeholder(node.state)
    if isinstance(node, SavedContainer):
        return node.cls is Placeholder or any(contains_placeholder(child) for _, child in children(node))
    return node is Placeholder or isinstance(node, Placeholder)


def loads_without_definitions(data: bytes, known: Definitions | None = None) -> Structure:
    """Unpickle the result of `dumps`, substituting `Placeholder` for definitions that can't be imported.

    `State.peek` needs this because it runs before the entries exist, so it can't look up local classes in them.
    `State.load` may run in another program, which lacks the classes of the entries that it doesn't load.
    """

    def find(module: str, qualname: str) -> Any:
        try:
            return find_definition(module, qualname, known)
        except StateError:
            return Placeholder

    return _unpickle(data, find=find)


def _attribute_or_placeholder(owner: object, name: str) -> Any:
    return Placeholder() if owner is Placeholder else getattr(owner, name)


class CheckpointUnpickler(pickle.Unpickler):
    """Unpickles a part of a checkpoint. Early checkpoints refer to `_format.py` by another name."""

    def find_class(self, module: str, name: str) -> Any:
        definition = super().find_class(Structure.__module__ if module == "raylaunch.state.format" else module, name)
        return unpickle_generator if definition is torch.Generator else definition


def _unpickle(data: bytes, *, find: Callable[[str, str], Any]) -> Structure:
    """Unpickle a structure, calling `find` wherever the pickle refers to `find_definition`."""

    class StructureUnpickler(CheckpointUnpickler):
        def find_class(self, module: str, name: str) -> Any:
            try:
                definition = super().find_class(module, name)
            except ImportError:
                return find(module, name)
            if definition is getattr:  # Python 3.11.2 pickles a member of an enum as an attribute of its class.
                return _attribute_or_placeholder
            return find if definition is find_definition else definition

    structure: Structure = StructureUnpickler(io.BytesIO(data)).load()
    return structure
