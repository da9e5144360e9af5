"""Inspects and temporarily patches the objects of a framework, without importing the framework."""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Iterator
from typing import Any


def missing_attributes(owner: object, *names: str) -> list[str]:
    """Return the names of the attributes that an object lacks. A name may have dots, as in "fit_loop.done"."""
    missing = []
    for name in names:
        try:
            operator.attrgetter(name)(owner)
        except AttributeError:
            missing.append(name)
    return missing


def is_instance_by_name(value: Any, *class_names: str) -> bool:
    """Return whether a value is an instance of a class with one of the given names.

    `isinstance` isn't enough, because `lightning` and `pytorch_lightning` each define their own copy of every class.
    """
    return any(cls.__name__ in class_names for cls in type(value).__mro__)


@contextlib.contextmanager
def override_attributes(owner: Any, **values: Any) -> Iterator[None]:
    """Override attributes or methods of one object for the duration of the `with` block."""
    original_values = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values:
            del vars(owner)[name]
        vars(owner).update(original_values)
