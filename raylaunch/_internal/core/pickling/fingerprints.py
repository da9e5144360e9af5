"""Compares an object of one process with an object of another process, for the checks of imported objects.

The operator `==` can't do that, because most classes compare identities. Pickles can't be compared either: their bytes
depend on the order of sets, on the addresses of tensors, and on which equal strings are the same object. A
*fingerprint* is therefore a hash of the values that a pickle would contain, without these accidents.

A limit on the work lets the fingerprint of a large object cover only a sample. Each process must choose the same
sample, so the choice never depends on a clock, on the order of a set, or on which equal parts are the same object.
Each object divides an *allowance* evenly among its parts, so that a huge index can't take the share of a setting
beside it. The fingerprint uses the largest allowance with which the work stays within the limit.
"""

from __future__ import annotations

import contextlib
import copyreg
import functools
import gc
import heapq
import io
import logging
import marshal
import math
import pickle
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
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
_SETS_AND_FUNCTIONS = frozenset({*_SETS, FunctionType})
_CONTAINERS = frozenset({list, tuple, *_MAPPINGS, *_SETS})
_TEXTS: frozenset[type] = frozenset({str, bytes, bytearray, memoryview, pickle.PickleBuffer})
SCALAR_TYPES = CONSTANT_TYPES - {tuple}

#: The unit of sizes and of work is an item of a container, or this many bytes of an array or a text.
_ITEM_BYTES = 4096
#: In a large object, a part with more items than this is always replaced with a sample.
MANY_ITEMS = 2000
_SAMPLE_ITEMS = 100
#: A search for code, or for a part that can't be pickled, looks at this many parts of an object.
MAX_SEARCHED_PARTS = 10_000
#: The search for the sample of a dictionary or a set reads this many keys in a unit of work.
_KEYS_PER_UNIT = 10
_ALLOWANCES = (math.inf, 10**6, 10**4, 100)
#: Python's own limit would end the recursion at a depth that depends on the caller.
_MAX_DEPTH = 100
#: The fingerprint of an object whose pickle has this many bytes, without its arrays, can take a third of a second.
_LONG_PICKLE_BYTES = 500_000


def fingerprint(value: Any, *, max_work: float = math.inf) -> str:
    """Return a text that is equal for objects with equal values, even if the objects can't be pickled."""
    contents: dict[int, tuple[Any, Sequence[Any]]] = {}
    for allowance in _ALLOWANCES:
        walk = _Walk(max_work=max_work, contents=contents)
        text = walk.visit(value, allowance)
        if walk.work <= max_work:
            return text
    return "too large"


def complete_fingerprint(value: Any) -> str:
    """Return a text that covers the whole object. Equal texts prove equal values, but equal values may differ in text.

    A long pickle is hashed as it is, with its accidents, because that is many times faster than its fingerprint.
    """
    file = io.BytesIO()
    buffers: list[pickle.PickleBuffer] = []
    with contextlib.suppress(Exception):  # The object can't be pickled.
        _ComparablePickler(file, protocol=5, buffer_callback=buffers.append).dump(value)
        if file.tell() > _LONG_PICKLE_BYTES:
            return fingerprint((file.getvalue(), *buffers))  # A long list would be marshaled, which copies the arrays.
    return fingerprint(value)


def have_equal_values(first: Any, second: Any) -> bool:
    """Compare two objects of this process completely. A sample comes first, because it finds most differences."""
    limits = (MAX_SEARCHED_PARTS, math.inf)
    return all(fingerprint(first, max_work=limit) == fingerprint(second, max_work=limit) for limit in limits)


class _ComparablePickler(pickle.Pickler):
    """A pickler that accepts lambdas, and writes neither the order of a set nor the address of a tensor."""

    @functools.cached_property
    def _walk(self) -> _Walk:
        return _Walk(max_work=math.inf, contents={})

    def persistent_id(self, value: Any) -> str | None:
        return self._walk.visit(value, math.inf) if type(value) in _SETS_AND_FUNCTIONS else None

    def reducer_override(self, value: Any) -> Any:
        return reduce_storage(value) or NotImplemented


@dataclass
class _Walk:
    """An attempt to make a fingerprint. Its result is meaningless once `work` exceeds `max_work`."""

    max_work: float
    #: The objects that have been reduced, by id and with their contents. A `__reduce__` can be slow.
    contents: dict[int, tuple[Any, Sequence[Any]]]
    #: The objects that won't be entered again, by id and with their fingerprints.
    known: dict[int, tuple[Any, str]] = field(default_factory=dict)
    work: int = 0

    def visit(self, value: Any, allowance: float) -> str:
        cls = type(value)
        if cls in SCALAR_TYPES and (cls not in _TEXTS or len(value) <= _SAMPLE_ITEMS):
            return repr(value)
        if id(value) in self.known:
            return self.known[id(value)][1]
        is_limited = self.max_work < math.inf
        if is_limited and (self.work > self.max_work or allowance < 1 or len(self.known) > _MAX_DEPTH):
            return cls.__name__

        self.known[id(value)] = value, "a cycle"
        try:
            texts = self._visit_parts(value, allowance)
        except Exception:  # The object can't be pickled, as a lock or a file can't.
            texts = [self.visit(getattr(value, "__dict__", None), allowance)]
        text = xxhash.xxh3_128_hexdigest(repr([cls.__name__, texts]).encode())
        self.known[id(value)] = value, text
        if is_limited:
            # A shared part counts each time. Otherwise, its sample would depend on the path that reaches it first.
            del self.known[id(value)]
        return text

    def _visit_parts(self, value: Any, allowance: float) -> list[Any]:
        size = size_of(value)
        is_sampled = allowance < math.inf and size > max(min(allowance, MANY_ITEMS), _SAMPLE_ITEMS)
        value = self._sample(value, allowance) if is_sampled else value
        self.work += size_of(value) if is_sampled else size
        cls = type(value)
        if self.work > self.max_work:
            return []
        if cls in _TEXTS:
            data = value.encode(errors="surrogatepass") if cls is str else pickle.PickleBuffer(value).raw()
            return [size, xxhash.xxh3_128_hexdigest(data)]
        if cls is list and size > MANY_ITEMS and self.max_work == math.inf:
            # This is many times faster for plain data. Version 2 of the format doesn't depend on shared strings.
            with contextlib.suppress(ValueError):
                return [xxhash.xxh3_128_hexdigest(marshal.dumps(value, 2))]

        if cls in _CONTAINERS:
            parts: Sequence[Any] = [*value, *value.values()] if cls in _MAPPINGS else list(value)
        else:
            _, parts = self.contents[id(value)] = self.contents.get(id(value)) or (value, _contents_of(value))
            self.work += len(parts)
        if allowance < math.inf:
            allowance /= sum(type(part) not in SCALAR_TYPES and not is_definition(part) for part in parts) or 1
        texts: list[Any] = [self.visit(part, allowance) for part in parts]
        if cls in _MAPPINGS:
            texts = list(zip(texts, texts[len(texts) // 2 :], strict=False))
        return [size, sorted(texts) if cls in (*_MAPPINGS, *_SETS) else texts]

    def _sample(self, value: Any, allowance: float) -> Any:
        """Return evenly spaced items of a sequence, including the last, or the items with the smallest keys."""
        cls = type(value)
        if cls in (*_MAPPINGS, *_SETS):
            search = len(value) // _KEYS_PER_UNIT
            if search > min(allowance, self.max_work / 2):
                return ()
            self.work += search
            # Other keys may have no total order.
            is_ordered = self.work <= self.max_work and set(map(type, value)) in ({str}, {int})
            keys = heapq.nsmallest(_SAMPLE_ITEMS, value) if is_ordered else []
            return keys if cls in _SETS else {key: value[key] for key in keys}
        if _is_array(value):
            return value.shape, str(value.dtype), value.flat[_spread(value.size)].tolist()
        items = value.raw() if cls is pickle.PickleBuffer else value
        sample = items[_spread(len(items))]
        return bytes(sample) if type(sample) is memoryview else sample


def _spread(length: int) -> slice:
    # With an even step, the sample of a tensor's memory might have only the lowest byte of each number.
    return slice(None, None, -(length // _SAMPLE_ITEMS | 1))


def size_of(value: Any) -> int:
    """Return the number of items of a container, a text or an array, without its parts. Other objects have none."""
    cls = type(value)
    if cls in _CONTAINERS:
        return len(value)
    if cls in _TEXTS:
        return (len(value) if cls is str else memoryview(value).nbytes) // _ITEM_BYTES
    return value.nbytes // _ITEM_BYTES if _is_array(value) else 0


def _is_array(value: Any) -> bool:
    # NumPy 2.4 copies a strided array or a `memmap` to pickle it, so the sample of its pickle would come too late.
    return issubclass(type(value), getattr(sys.modules.get("numpy"), "ndarray", ()))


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


def _contents_of(value: Any) -> Sequence[Any]:
    """Return the objects that determine the value of an object, which is no built-in container."""
    cls = type(value)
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
    return *reduce_tuple[:3], *(list(items or ()) or None for items in reduce_tuple[3:5])
