"""Pickles train_fn and its arguments for Ray's object store."""

from __future__ import annotations

import io
from typing import Any

import cloudpickle
import ray
import ray.cloudpickle

from raylaunch.driver.call import dump
from raylaunch.errors import ConfigError
from raylaunch.options import RunOptions
from raylaunch.protocol.pickled_call import PickledCall


def pack(call: RunOptions, isolation: str) -> PickledCall:
    """Pickle a call. This needs no connection to Ray, so bad arguments are refused before anything starts.

    Actors get a pickle of Ray's cloudpickle, which has the serializers that the user has registered with Ray. Forks
    would have to import Ray to load that.

    Raises:
        ConfigError: the call can't be pickled, or it has an ObjectRef and the ranks aren't actors.
    """
    actors = isolation == "actor"
    references: list[Any] = []
    base: Any = ray.cloudpickle.CloudPickler if actors else cloudpickle.CloudPickler

    class Pickler(base):  # type: ignore[misc]
        def persistent_id(self, value: Any) -> int | None:
            if not isinstance(value, ray.ObjectRef):
                return None
            references.append(value)
            return len(references) - 1

    def dumps(value: Any) -> bytes:
        file = io.BytesIO()
        Pickler(file).dump(value)
        return file.getvalue()

    data = dump(call.train_fn, call.args, call.kwargs, dumps, tuple(call.no_retry))
    if references and not actors:
        raise ConfigError(
            "args, kwargs: contain an ObjectRef, but Ray isn't available with isolation='process': pass its value"
        )
    return PickledCall(data, tuple(references))
