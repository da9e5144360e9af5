"""Pickles train_fn and its arguments for Ray's object store."""

from __future__ import annotations

import io
import os
import pickle
from typing import Any

import cloudpickle
import ray
import ray.actor
import ray.cloudpickle
import ray.util

from raylaunch.core.pickling.definitions import Collecting
from raylaunch.core.pickling.main_module import dump_with_script
from raylaunch.core.pickling.pickled_call import PickledCall, dump
from raylaunch.errors import ConfigError
from raylaunch.options import RunOptions

#: Arrays of at least this many bytes are shared by the actors of a node, and so are read-only. Others are copied.
SHARED_BYTES = 2**20
#: Smaller arrays of at least `SMALL_BYTES` are shared too if they have `SMALL_TOTAL` bytes together. Chosen values.
SMALL_BYTES = 2**10
SMALL_TOTAL = 2**24


def pack(call: RunOptions, isolation: str, *, share_arrays: bool = True) -> PickledCall:
    """Pickle a call. This needs no connection to Ray, so bad arguments are refused before anything starts.

    Actors get a pickle of Ray's cloudpickle, which has the serializers that the user has registered with Ray. Forks
    would have to import Ray to load that. Large arrays aren't copied until the result is put into the object store.

    Raises:
        ConfigError: the call can't be pickled, or it has a reference of Ray or `datasets` and the ranks aren't actors.
    """
    actors = isolation == "actor"
    if call.datasets and not actors:
        raise ConfigError(
            "datasets: the ranks read them through Ray, which isn't available with isolation='process'; use"
            " isolation='actor', the default"
        )
    references: list[Any] = []
    buffers: list[memoryview] = []
    definitions: dict[str, Any] = {}
    if actors and "RAY_ENABLE_ZERO_COPY_TORCH_TENSORS" in os.environ:
        ray.util.deregister_serializer(_ActorPickler)  # Ray 2.60 applies that option at the first use of serializers

    def in_band(buffer: pickle.PickleBuffer) -> bool:
        if not (actors and share_arrays) or buffer.raw().nbytes < SMALL_BYTES:
            return True
        buffers.append(buffer.raw())
        return False

    def dumps(value: Any) -> bytes:
        file = io.BytesIO()
        pickler = (_ActorPickler if actors else _ForkPickler)(file, protocol=5, buffer_callback=in_band)
        pickler.references = references
        definitions.update(dump_with_script(pickler, ray.cloudpickle if actors else cloudpickle, value))
        return file.getvalue()

    data = dump(call.train_fn, call.args, call.kwargs, dumps, tuple(call.no_retry))
    if references and not actors:
        raise ConfigError(
            f"train_fn, args, kwargs: contain an {type(references[0]).__name__}, but Ray isn't available with"
            " isolation='process': pass values, or use isolation='actor'"
        )
    return PickledCall(data, tuple(references), _shared_or_copied(buffers), definitions)


def _shared_or_copied(buffers: list[memoryview]) -> tuple[Any, ...]:
    """Return the buffers for `PickledCall`. Ray shares a `PickleBuffer`, and gives each rank a copy of a bytearray."""
    many = sum(one.nbytes for one in buffers if one.nbytes < SHARED_BYTES) >= SMALL_TOTAL
    return tuple(pickle.PickleBuffer(one) if many or one.nbytes >= SHARED_BYTES else bytearray(one) for one in buffers)


class _Collecting(Collecting):
    """Makes a cloudpickler collect Ray's references and the definitions of `__main__`.

    Ray never releases a reference that was pickled by anything but its own serialization.
    """

    references: list[Any]

    def persistent_id(self, value: Any) -> int | None:
        if not isinstance(value, (ray.ObjectRef, ray.actor.ActorHandle)):
            return None
        self.references.append(value)
        return len(self.references) - 1


class _ActorPickler(_Collecting, ray.cloudpickle.CloudPickler):  # type: ignore[misc]
    pass


class _ForkPickler(_Collecting, cloudpickle.CloudPickler):  # type: ignore[misc]
    pass
