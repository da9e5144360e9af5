"""Pickles the deferred annotations of functions and classes under Python 3.14. See `definitions.py`.

Python 3.14 evaluates annotations only when they are read, by calling an *annotate function*. They may therefore use
names that don't exist, such as imports under `TYPE_CHECKING`. cloudpickle 3.1 fails on a function with such an
annotation, and silently drops the annotations of a class. Here they are evaluated by the sender, as earlier releases of
Python do. If that fails, they are sent as strings, as with `from __future__ import annotations`.

On earlier releases, these functions change nothing.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import typing
from types import FunctionType
from typing import Any

#: Whether this release of Python defers the evaluation of annotations.
DEFERRED = sys.version_info >= (3, 14)

if sys.version_info >= (3, 14):
    import annotationlib

    def evaluate(annotate: Any) -> dict[str, Any]:
        """Return the annotations of an annotate function: their values if possible, and otherwise their text."""
        with contextlib.suppress(Exception):  # An annotation is an arbitrary expression.
            return dict(annotate(annotationlib.Format.VALUE))
        return dict(annotationlib.call_annotate_function(annotate, annotationlib.Format.STRING))

else:

    def evaluate(annotate: Any) -> dict[str, Any]:
        """Never called, because there are no annotate functions."""
        raise NotImplementedError


def reduce_annotation_object(value: Any) -> Any:
    """Reduce an annotate function or a forward reference. Return None for any other object.

    Both hold their whole scope, which often can't be pickled. `functools.wraps` copies annotate functions, and the
    fields of a dataclass have forward references.
    """
    if not DEFERRED:
        return None
    if is_annotate_function(value):
        return functools.partial, (_evaluated, evaluate(value))
    if type(value) is typing.ForwardRef:
        return functools.partial(typing.ForwardRef, module=value.__forward_module__), (value.__forward_arg__,)
    return None


def is_annotate_function(value: Any) -> bool:
    """Return whether this is a function that evaluates the annotations of another object."""
    return DEFERRED and type(value) is FunctionType and value.__name__ == "__annotate__"


def with_readable_annotations(value: Any) -> Any:
    """Return the object itself, or a copy if it is a function whose annotations raise an error when they are read."""
    if not DEFERRED or type(value) is not FunctionType:
        return value
    with contextlib.suppress(Exception):  # An annotation is an arbitrary expression.
        _ = value.__annotations__
        return value
    copy = FunctionType(value.__code__, value.__globals__, value.__name__, value.__defaults__, value.__closure__)
    for name in ("__qualname__", "__module__", "__doc__", "__kwdefaults__", "__dict__"):
        setattr(copy, name, getattr(value, name))
    copy.__annotations__ = evaluate(getattr(value, "__annotate__"))  # noqa: B009 - mypy checks for Python 3.10
    return copy


def add_class_annotations(definition: type, attributes: dict[str, Any]) -> None:
    """Add the deferred annotations of a class to the attributes that are pickled with it."""
    annotate = vars(definition).get("__annotate_func__") if DEFERRED else None
    if annotate is None or "__annotations__" in attributes:
        return
    # The cache also has what the program has added to the annotations.
    cached = attributes.pop("__annotations_cache__", None)
    attributes["__annotations__"] = evaluate(annotate) if cached is None else cached


def _evaluated(annotations: dict[str, Any], _format: int) -> dict[str, Any]:
    return dict(annotations)
