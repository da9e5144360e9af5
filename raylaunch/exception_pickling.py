"""Pickles an exception with all of its attributes.

By default, Python unpickles an exception by calling its class with `args`. That fails, or gives wrong values, if the
constructor takes other arguments than it passes to its base class. Values in `__slots__` are lost. So this module
restores an exception without its constructor, unless the class defines its own way of pickling.

This module imports only the standard library, because `errors.py` imports it.
"""

from __future__ import annotations

import contextlib
import pickle
import types
from collections.abc import Callable
from typing import Any

#: The size of the longest pickled exception, in bytes. An exception may refer to a whole model.
EXCEPTION_LIMIT = 10_000_000

_HEAP_TYPE = 1 << 9  # Py_TPFLAGS_HEAPTYPE: a class made by Python code
_PICKLING_METHODS = frozenset({"__reduce__", "__reduce_ex__", "__setstate__"})


class UnsentAttribute:
    """Replaces the value of an exception's attribute that can't be pickled, or that is too large."""

    def __init__(self, type_name: str) -> None:
        self._type_name = type_name

    def __repr__(self) -> str:
        return f"<{self._type_name} that could not be sent with its exception>"


def pickle_exception(error: BaseException, dumps: Callable[[Any], bytes]) -> bytes | None:
    """Return a pickle of an exception that is known to load, or None if its class or its `args` can't be pickled."""
    attributes = _attributes_of(error)
    forms: list[Any] = [_Parts(error, attributes), error]
    if _has_own_pickling(type(error)):
        forms.reverse()
    for form in forms:
        with contextlib.suppress(Exception, SystemExit):  # Picklers and constructors may raise anything.
            data = dumps(form)
            if len(data) > EXCEPTION_LIMIT:
                break
            if isinstance(pickle.loads(data), BaseException):  # noqa: S301 - created here
                return data

    for name, value in attributes.items():
        if _checked_pickle(value, dumps) is None:
            attributes[name] = UnsentAttribute(type(value).__name__)
    return _checked_pickle(_Parts(error, attributes), dumps)


def built_in_base(cls: type) -> Any:
    """Return the nearest base class that is written in C. OSError, for example, only accepts its own `__new__`."""
    return next(base for base in cls.__mro__ if not base.__flags__ & _HEAP_TYPE)


def _checked_pickle(value: Any, dumps: Callable[[Any], bytes]) -> bytes | None:
    """Return the pickle of a value, or None if the value doesn't survive a round trip or is too large."""
    with contextlib.suppress(Exception, SystemExit):
        data = dumps(value)
        if len(data) <= EXCEPTION_LIMIT:
            pickle.loads(data)  # noqa: S301 - created here
            return data
    return None


def _has_own_pickling(cls: type) -> bool:
    return any(base.__flags__ & _HEAP_TYPE and _PICKLING_METHODS & vars(base).keys() for base in cls.__mro__)


def _attributes_of(error: BaseException) -> dict[str, Any]:
    """Return the values in an exception's dictionary, in its slots, and in fields such as `OSError.errno`."""
    attributes = dict(vars(error))
    for base in type(error).__mro__:
        for name, descriptor in vars(base).items():
            is_field = isinstance(descriptor, types.MemberDescriptorType) and not name.startswith("__")
            # The object that lacks an attribute is often the model. Python doesn't pickle that object either.
            if not is_field or (base is AttributeError and name == "obj"):
                continue
            with contextlib.suppress(AttributeError):  # The slot is empty.
                value = descriptor.__get__(error)
                # An empty field of a built-in class reads as None, but assigning None would change the message.
                if value is not None or base.__flags__ & _HEAP_TYPE:
                    attributes[name] = value
    return attributes


class _Parts:
    """Pickles as an exception that is rebuilt without its constructor."""

    def __init__(self, error: BaseException, attributes: dict[str, Any]) -> None:
        self._error = error
        self._attributes = attributes

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild_exception, (type(self._error), self._error.args, self._attributes)


def _rebuild_exception(cls: type[BaseException], args: tuple[Any, ...], attributes: dict[str, Any]) -> BaseException:
    error: BaseException = built_in_base(cls).__new__(cls, *args)
    for name, value in {"args": args, **attributes}.items():
        descriptor = getattr(cls, name, None)
        if isinstance(descriptor, types.MemberDescriptorType | types.GetSetDescriptorType):
            with contextlib.suppress(AttributeError):  # The field is read-only, and `__new__` has set it.
                descriptor.__set__(error, value)
        else:
            vars(error)[name] = value
    return error
