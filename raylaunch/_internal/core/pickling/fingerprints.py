"""Compares an object of one process with an object of another process, for `imported_objects.py`.

The operator `==` can't do that, because most classes compare identities. Pickles can't be compared either: their bytes
depend on the order of sets, on the addresses of tensors, and on which equal strings are the same object. A
*fingerprint* is therefore a hash of the values that a pickle would contain, without these accidents.
"""

from __future__ import annotations

import contextlib
import copyreg
import gc
import logging
import marshal
import pickle
import sys
from collections import defaultdict
from collections.abc import Iterable
from operator import methodcaller
from types import FunctionType, MappingProxyType, ModuleType, NoneType
from typing import Any

import xxhash

from raylaunch._internal.core.pickling.storages import reduce_storage

#: Python may use one instance of these types for unrelated variables.
CONSTANT_TYPES = frozenset({NoneType, bool, int, float, str, bytes, tuple})
#: The order of these containers may depend on the hashes of strings, which differ between processes.
_MAPPINGS = (dict, defaultdict, MappingProxyType)
_SETS = (set, frozenset)
_MANY_ITEMS = 1000


def fingerprint(value: Any, parts: dict[int, tuple[Any, str]] | None = None) -> str:
    """Return a text that is equal for objects with equal values, even if the objects can't be pickled.

    `parts` holds the objects that the recursion has visited, by id and together with their fingerprints.
    """
    if type(value) in (bytes, pickle.PickleBuffer):
        return xxhash.xxh3_128_hexdigest(pickle.PickleBuffer(value).raw())
    if type(value) in CONSTANT_TYPES and type(value) is not tuple:
        return repr(value)
    parts = {} if parts is None else parts
    if id(value) not in parts:
        parts[id(value)] = value, "a cycle"
        try:
            contents = [fingerprint(part, parts) for part in _contents_of(value)]
        except Exception:  # The object can't be pickled, as a lock or a file can't.
            contents = [fingerprint(getattr(value, "__dict__", None), parts)]
        if type(value) in (*_MAPPINGS, *_SETS):
            contents.sort()
        parts[id(value)] = value, xxhash.xxh3_128_hexdigest(repr([type(value).__name__, contents]).encode())
    return parts[id(value)][1]


def find_mutable_parts(values: Iterable[Any]) -> dict[int, Any]:
    """Return the mutable objects among `values` and their parts, by id and without entering definitions."""
    # By Python's convention, only an immutable object has a hash of its value. A tensor's own hash is its id.
    tensor_class = getattr(sys.modules.get("torch"), "Tensor", object)
    identity_hashes = (None, object.__hash__, tensor_class.__hash__)
    visited_ids = {id(None)}
    mutable_parts: dict[int, Any] = {}
    while values:
        parts = {id(part): part for part in values if id(part) not in visited_ids and not is_definition(part)}
        visited_ids.update(parts)
        mutable_parts |= {key: part for key, part in parts.items() if type(part).__hash__ in identity_hashes}
        # Tuples and bound methods are immutable, but lead to other objects.
        containers = [
            part for key, part in parts.items() if key in mutable_parts or type(part) is tuple or callable(part)
        ]
        values = gc.get_referents(*containers)
    return mutable_parts


def is_definition(value: Any) -> bool:
    return issubclass(type(value), (type, FunctionType, ModuleType))


def _contents_of(value: Any) -> Iterable[Any]:
    """Return the objects that determine the value of an object."""
    cls = type(value)
    if cls in (list, tuple, *_MAPPINGS, *_SETS):
        if cls is list and len(value) > _MANY_ITEMS:
            # This is many times faster for plain data. Version 2 of the format doesn't depend on shared strings.
            with contextlib.suppress(ValueError):
                return [marshal.dumps(value, 2)]
        return list(value.items() if cls in _MAPPINGS else value)
    if cls is FunctionType:
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        return value.__module__, value.__qualname__, value.__code__.co_firstlineno, value.__defaults__, cells
    if issubclass(cls, (type, ModuleType)):
        return value.__name__, vars(value).get("__module__")
    # A logger is set up by each process. Its name may contain the rank, and loguru 0.8 changes a cache when it logs.
    if issubclass(cls, logging.Logger) or cls.__module__ == "loguru._logger":
        return ()
    if "__wrapped__" in getattr(value, "__dict__", ()):  # A decorated function, such as numba's, may have a random id.
        return [value.__wrapped__]
    reduce = copyreg.dispatch_table.get(cls, methodcaller("__reduce_ex__", pickle.HIGHEST_PROTOCOL))
    reduce_tuple = reduce_storage(value) or reduce(value)
    if isinstance(reduce_tuple, str):  # The object is pickled by this name, as `torch.float16` is.
        return [reduce_tuple]
    # The fourth and fifth items are iterators over the items of a list and of a dictionary.
    return *reduce_tuple[:3], *(list(items or ()) for items in reduce_tuple[3:5])
