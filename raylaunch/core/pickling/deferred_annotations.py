"""Helps the picklers in `definitions.py` with the deferred annotations of Python 3.14.

Python 3.14 evaluates annotations only when they are read, by calling an *annotate function*. Annotations may therefore
use names that don't exist at run time, such as imports under `TYPE_CHECKING`. cloudpickle 3.1 fails on a function with
such an annotation, and silently drops the annotations of a class.

This module evaluates the annotations in the sending process, which gives the same result as earlier Python releases. If
the evaluation fails, the annotations are sent as strings, as with `from __future__ import annotations`. Before Python
3.14, the module has no effect.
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
        """Call an annotate function, and return the annotations as values if possible, and otherwise as strings."""
        with contextlib.suppress(Exception):  # An annotation is an arbitrary expression.
            return dict(annotate(annotationlib.Format.VALUE))
        return dict(annotationlib.call_annotate_function(annotate, annotationlib.Format.STRING))

else:

    def evaluate(annotate: Any) -> dict[str, Any]:
        """Raise an error. This is never called, because annotate functions don't exist before Python 3.14."""
        raise NotImplementedError


def reduce_annotation_object(value: Any) -> Any:
    """Return the reduce tuple for an annotate function or a forward reference, or None for any other object.

    Both kinds of object refer to their whole enclosing scope, which often can't be pickled, so they are sent without
    it. The pickler encounters them because `functools.wraps` copies annotate functions, and because the fields of a
    dataclass contain forward references.
    """
    if not DEFERRED:
        return None
    if is_annotate_function(value):
        return functools.partial, (_return_annotations, evaluate(value))
    if type(value) is typing.ForwardRef:
        constructor = functools.partial(typing.ForwardRef, module=value.__forward_module__)
        return constructor, (value.__forward_arg__,)
    return None


def is_annotate_function(value: Any) -> bool:
    """Return whether this is a function that evaluates the annotations of another object."""
    return DEFERRED and type(value) is FunctionType and value.__name__ == "__annotate__"


def with_readable_annotations(value: Any) -> Any:
    """If reading a function's annotations raises an error, return a copy with string annotations.

    Any other value is returned unchanged.
    """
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
    # Prefer the cache, because it includes annotations that the program has added at run time.
    cached_annotations = attributes.pop("__annotations_cache__", None)
    attributes["__annotations__"] = evaluate(annotate) if cached_annotations is None else cached_annotations


def _return_annotations(annotations: dict[str, Any], _format: int) -> dict[str, Any]:
    """Act as an annotate function in the receiving process, by returning the annotations that the sender evaluated."""
    return dict(annotations)
