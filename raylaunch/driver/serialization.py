"""Pickles the function for Ray's object store, from which each node's agent takes it (`function_file.py`).

ObjectRefs among the arguments are stored beside the pickle, so that Ray continues to count them.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import FunctionType, ModuleType
from typing import Any

import ray
from ray.cloudpickle import CloudPickler

from raylaunch.driver.call import dump
from raylaunch.driver.training_code import TrainingCheck
from raylaunch.protocol.function_file import NoRetry


@dataclass
class Packed:
    """A pickled call."""

    call: bytes = b""
    #: The ObjectRefs in it.
    references: list[Any] = field(default_factory=list)
    #: Whether it is known that unpickling imports Ray. Each node then imports Ray once, before it forks.
    imports_ray: bool = False
    #: Whether the call may train a model.
    may_train: bool = False


class _Pickler(CloudPickler):  # type: ignore[misc]
    """cloudpickle, but it records ObjectRefs, and what the call will import, in `packed`."""

    def __init__(self, file: io.BytesIO, packed: Packed) -> None:
        super().__init__(file)
        self._packed = packed
        self._check = TrainingCheck()

    def persistent_id(self, value: Any) -> int | None:
        if not isinstance(value, ray.ObjectRef):
            return None
        self._packed.imports_ray = True
        self._packed.references.append(value)
        return len(self._packed.references) - 1

    def reducer_override(self, value: Any) -> Any:
        reduced = super().reducer_override(value)
        by_name = reduced is NotImplemented and isinstance(value, (type, FunctionType))
        if value is ray or (by_name and _imports_ray(value.__module__ or "")):
            self._packed.imports_ray = True
        # Other objects need no check, because their classes are pickled too.
        if not self._packed.may_train and (callable(value) or isinstance(value, ModuleType)):
            self._packed.may_train = self._check.may_train(value)
        return reduced


def _imports_ray(name: str) -> bool:
    """Return whether a module is part of Ray, or has `import ray` at its top. Ranks load cloudpickle without Ray."""
    if name.startswith("ray."):
        return not name.startswith("ray.cloudpickle")
    return getattr(sys.modules.get(name), "__dict__", {}).get("ray") is ray


def pack(
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None,
    no_retry: NoRetry,
) -> Packed:
    """Pickle a function and its arguments for the object store. Raises `ConfigError`.

    Needs no connection to Ray, so that arguments that can't be pickled are refused before anything starts.
    """
    packed = Packed()

    def dumps(value: Any) -> bytes:
        file = io.BytesIO()
        _Pickler(file, packed).dump(value)
        return file.getvalue()

    packed.call = dump(function, args, kwargs, dumps, no_retry)
    return packed
