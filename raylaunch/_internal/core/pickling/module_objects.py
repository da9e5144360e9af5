"""Finds the mutable objects that modules hold, and changes such objects in place, for `imported_objects.py`.

An object's *address* is the name of a module, the name of a variable, and the attributes or keys that lead from there
to the object, such as `("config", "cfg", "optim")`. Of the many ways to an object, only the first is its address.
Sender and receiver search in the same order. So after `config.preset = {...}` in the driver, the rank doesn't mistake
`config.SMALL` for the new object, although its own `preset` still refers to `SMALL`.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import sysconfig
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from pathlib import PosixPath
from types import MemberDescriptorType, NoneType, SimpleNamespace
from typing import Any

Address = tuple[Any, ...]
Namespaces = dict[str, dict[str, Any]]

#: The built-in containers. A subclass precedes its base.
_CONTAINERS: tuple[Any, ...] = (OrderedDict, dict, set, list, deque)
#: Deeper parts of an object are copied. Without a limit, a linked list's addresses would need quadratic memory.
_MAX_DEPTH = 12
#: The items of a larger container are copied too, because searching a data set would take seconds in every rank.
_MAX_ITEMS = 1000
_SET_BY_PYTHON = {"__builtins__", "__spec__", "__loader__", "__path__", "__annotations__"}
_STANDARD_LIBRARY = sysconfig.get_path("stdlib") + "/"


def origin_of(namespace: dict[str, Any]) -> str:
    """Return where the module with these variables comes from: "standard", "installed" or "project"."""
    file = str(namespace.get("__file__") or "")
    if "/site-packages/" in file or "/dist-packages/" in file:
        return "installed"
    if file.startswith(_STANDARD_LIBRARY) or namespace.get("__name__") in sys.builtin_module_names:
        return "standard"
    return "project" if file else "installed"


def find_objects(namespaces: Namespaces, used_ids: Collection[int]) -> dict[Address, Any]:
    """Return the objects that `fill` supports, by address.

    A library's objects have too many parts to search them all. The search enters only those that a module of the
    project holds too, or whose id is in `used_ids`.
    """
    is_supported: Callable[[type], bool] = functools.cache(_can_fill)
    found: dict[int, tuple[Address, Any]] = {}
    entered_ids = set(used_ids)
    classes: list[tuple[Address, Any]] = []
    for module, namespace in namespaces.items():
        for name, value in namespace.copy().items():
            if is_supported(type(value)) and name not in _SET_BY_PYTHON:
                found.setdefault(id(value), ((module, name), value))
        if origin_of(namespace) == "project":
            entered_ids.update(map(id, list(namespace.values())))
            classes += [((module, name), _class_attributes(value, module)) for name, value in namespace.copy().items()]

    # The variables come in the order of their definition, so a preset gets its address before a `cfg` that uses it.
    roots = [entry for key, entry in found.items() if key in entered_ids]
    for root in [*classes, *roots]:
        queue = deque([root])
        while queue:
            address, value = queue.popleft()
            if len(address) == _MAX_DEPTH or origin_of(namespaces[address[0]]) == "standard":
                continue
            for key, part in _parts_of(value):
                if is_supported(type(part)) and id(part) not in found and type(key) in (str, int):
                    found[id(part)] = ((*address, key), part)
                    queue.append(found[id(part)])
    return dict(found.values())


def _class_attributes(value: Any, module: str) -> dict[str, Any]:
    """Return the public attributes of `value` if the module defines that class, and otherwise an empty dictionary."""
    if not issubclass(type(value), type) or vars(value).get("__module__") != module:
        return {}
    return {name: attribute for name, attribute in vars(value).items() if not name.startswith("_")}


def keys_holding(value: Any, part_ids: Collection[int]) -> list[Any]:
    """Return the keys under which an object holds any of the parts with the given ids."""
    return [key for key, part in _parts_of(value) if id(part) in part_ids]


def differing_keys(original: Any, copy: Any) -> list[Any]:
    """Return the keys of the simple values that differ between two objects. The objects' parts aren't searched."""
    original_values = _simple_values(original)
    copied_values = _simple_values(copy)
    return [key for key in original_values | copied_values if original_values.get(key) != copied_values.get(key)]


def _simple_values(value: Any) -> dict[Any, str]:
    """Return an object's simple values by key. They are given as text, so that NaN equals NaN."""
    return {key: repr(part) for key, part in _parts_of(value) if _is_simple(part)}


def _is_simple(value: Any) -> bool:
    if issubclass(type(value), tuple):
        return all(map(_is_simple, tuple.__iter__(value)))
    torch = sys.modules.get("torch")
    return type(value) in (NoneType, bool, int, float, str, PosixPath, *([torch.device] if torch else []))


def fill(original: Any, copy: Any) -> None:
    """Give `original` the attributes and items of `copy`, even if the class forbids changes, as a frozen one does."""
    cls = type(original)
    attributes = dict(_dict_of(copy))  # The two objects may share this dictionary.
    present = set(_dict_of(original))
    if getattr(cls, "__getstate__", None) is getattr(object, "__getstate__", None):
        _dict_of(original).clear()
    else:  # An attribute that `__getstate__` has left out or set to None, such as a file, wasn't changed by the sender.
        attributes = {name: value for name, value in attributes.items() if value is not None or name not in present}
    _dict_of(original).update(attributes)
    for name, value in _slots_of(copy).items():
        object.__setattr__(original, name, value)

    if base := next((base for base in _CONTAINERS if issubclass(cls, base)), None):
        base.clear(original)
        if issubclass(base, dict):
            for key, value in base.items(copy):
                base.__setitem__(original, key, value)
        else:
            add_all = set.update if base is set else base.extend
            add_all(original, base.__iter__(copy))
    elif _is_tensor(cls):
        original.data = copy.data
        original.requires_grad_(copy.requires_grad)


def _can_fill(cls: Any) -> bool:
    # A class with its own `__new__` may be immutable, or may keep a part of its value outside of its attributes.
    # A logger is pickled by its name, which may contain the rank.
    # An ElasticLauncher must reach a rank before any module is imported, so raylaunch's objects have no address.
    package = str(cls.__module__).partition(".")[0]
    is_plain = cls.__new__ is object.__new__ and package not in ("builtins", "logging", "raylaunch")
    return is_plain or cls is object or issubclass(cls, (*_CONTAINERS, SimpleNamespace)) or _is_tensor(cls)


def _is_tensor(cls: type) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and cls in (torch.Tensor, torch.nn.Parameter)


def _parts_of(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return an object's items and attributes with their keys, without running any code of its class."""
    items: Iterable[tuple[Any, Any]] = ()
    if issubclass(type(value), dict) and dict.__len__(value) <= _MAX_ITEMS:
        items = dict.items(value)
    elif issubclass(type(value), list) and list.__len__(value) <= _MAX_ITEMS:
        items = enumerate(list.copy(value))
    return [*items, *_dict_of(value).items(), *_slots_of(value).items()]


def _dict_of(value: Any) -> dict[str, Any]:
    try:
        return object.__getattribute__(value, "__dict__")  # type: ignore[no-any-return]
    except (AttributeError, TypeError):  # TypeError comes from proxies that are written in C
        return {}


def _slots_of(value: Any) -> dict[str, Any]:
    members = [item for cls in type(value).__mro__ if "__slots__" in vars(cls) for item in vars(cls).items()]
    slots = {}
    for name, member in members:
        if type(member) is MemberDescriptorType:
            with contextlib.suppress(AttributeError):  # The slot is empty.
                slots[name] = member.__get__(value)
    return slots
