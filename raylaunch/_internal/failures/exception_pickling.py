"""Pickles an exception with all of its attributes, so that the driver can inspect an exception that a rank raised.

By default, Python unpickles an exception by calling its class with `args`. If the constructor's parameters differ from
the arguments that it passes to its base class, that call fails or produces wrong values. Values in `__slots__` are lost
as well. This module therefore restores an exception without calling its constructor, unless the class customizes
pickling itself.

This module imports only the standard library, because `errors.py` imports it.
"""

from __future__ import annotations

import contextlib
import pickle
import types
from collections.abc import Callable
from typing import Any

#: The maximum size of a pickled exception, in bytes. A limit is needed because an exception may refer to a whole model.
EXCEPTION_LIMIT = 10_000_000

#: CPython's Py_TPFLAGS_HEAPTYPE flag, which is set on classes that are defined in Python code.
_HEAP_TYPE = 1 << 9
_PICKLING_METHODS = frozenset({"__reduce__", "__reduce_ex__", "__setstate__"})


class UnsentAttribute:
    """A placeholder for an attribute of an exception whose value is too large or can't be pickled."""

    def __init__(self, type_name: str) -> None:
        self._type_name = type_name

    def __repr__(self) -> str:
        return f"<{self._type_name} that could not be sent with its exception>"


def pickle_exception(error: BaseException, dumps: Callable[[Any], bytes]) -> bytes | None:
    """Pickle an exception with `dumps`, and verify that the result can be unpickled.

    Attributes that are too large or can't be pickled are replaced by placeholders. The result is None if the class or
    the `args` of the exception can't be pickled.
    """
    attributes = _attributes_of(error)
    representations: list[Any] = [_ExceptionParts(error, attributes), error]
    if _customises_pickling(type(error)):
        representations.reverse()
    for representation in representations:
        with contextlib.suppress(Exception, SystemExit):  # Picklers and constructors may raise anything.
            data = dumps(representation)
            if len(data) > EXCEPTION_LIMIT:
                break
            if isinstance(pickle.loads(data), BaseException):  # noqa: S301 - created here
                return data

    # Neither representation worked, so try again without the attributes that are to blame.
    for name, value in attributes.items():
        if _try_pickle(value, dumps) is None:
            attributes[name] = UnsentAttribute(type(value).__name__)
    return _try_pickle(_ExceptionParts(error, attributes), dumps)


def built_in_base(cls: type) -> Any:
    """Return the nearest base class that is implemented in C.

    An instance must be allocated by the `__new__` method of that class. OSError, for example, rejects
    `Exception.__new__`.
    """
    return next(base for base in cls.__mro__ if not base.__flags__ & _HEAP_TYPE)


def _try_pickle(value: Any, dumps: Callable[[Any], bytes]) -> bytes | None:
    """Return the pickle of a value, or None if the value doesn't survive a round trip or is too large."""
    with contextlib.suppress(Exception, SystemExit):
        data = dumps(value)
        if len(data) <= EXCEPTION_LIMIT:
            pickle.loads(data)  # noqa: S301 - created here
            return data
    return None


def _customises_pickling(cls: type) -> bool:
    """Return whether the class, or a base class that is written in Python, defines a pickling method."""
    python_classes = [base for base in cls.__mro__ if base.__flags__ & _HEAP_TYPE]
    return any(_PICKLING_METHODS.intersection(vars(base)) for base in python_classes)


def _attributes_of(error: BaseException) -> dict[str, Any]:
    """Return the values in an exception's dictionary, in its slots, and in fields such as `OSError.errno`."""
    attributes = dict(vars(error))
    for base in type(error).__mro__:
        for name, descriptor in vars(base).items():
            is_field = isinstance(descriptor, types.MemberDescriptorType) and not name.startswith("__")
            # Skip `AttributeError.obj`, which is often the whole model. Python doesn't pickle that field either.
            if not is_field or (base is AttributeError and name == "obj"):
                continue
            with contextlib.suppress(AttributeError):  # The slot is empty.
                value = descriptor.__get__(error)
                # Skip the unset fields of built-in classes, which read as None. Restoring such a field would set it to
                # None, and an OSError would then print as "[Errno None] None".
                if value is not None or base.__flags__ & _HEAP_TYPE:
                    attributes[name] = value
    return attributes


class _ExceptionParts:
    """A stand-in for an exception. Unpickling the stand-in produces the exception, through `_rebuild_exception`."""

    def __init__(self, error: BaseException, attributes: dict[str, Any]) -> None:
        self._error = error
        self._attributes = attributes

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild_exception, (type(self._error), self._error.args, self._attributes)


def _rebuild_exception(cls: type[BaseException], args: tuple[Any, ...], attributes: dict[str, Any]) -> BaseException:
    """Create an exception without calling its `__init__` method, and restore its attributes."""
    error: BaseException = built_in_base(cls).__new__(cls, *args)
    for name, value in {"args": args, **attributes}.items():
        descriptor = getattr(cls, name, None)
        if isinstance(descriptor, types.MemberDescriptorType | types.GetSetDescriptorType):
            with contextlib.suppress(AttributeError):  # The field is read-only, and `__new__` has set it.
                descriptor.__set__(error, value)
        else:
            vars(error)[name] = value
    return error
