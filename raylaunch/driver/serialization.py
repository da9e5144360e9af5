"""Pickles train_fn and its arguments for Ray's object store."""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Mapping
from typing import Any

import cloudpickle
import ray
import ray.cloudpickle

from raylaunch.driver.call import dump
from raylaunch.errors import ConfigError
from raylaunch.options import RunOptions, plain
from raylaunch.protocol.pickled_call import PickledCall


def pack(call: RunOptions, isolation: str) -> PickledCall:
    """Pickle a call. This needs no connection to Ray, so bad arguments are refused before anything starts.

    Actors get a pickle of Ray's cloudpickle, which has the serializers that the user has registered with Ray. Forks
    would have to import Ray to load that.

    Raises:
        ConfigError: the call can't be pickled, or it has an ObjectRef or `datasets` and the ranks aren't actors.
    """
    actors = isolation == "actor"
    if call.datasets and not actors:
        raise ConfigError(
            "datasets: the ranks read them through Ray, which isn't available with isolation='process'; use"
            " isolation='actor', the default"
        )
    references: list[Any] = []
    data_module = sys.modules.get("ray.data")  # it is optional, and slow to import
    data_types = (data_module.Dataset, data_module.DataIterator) if data_module else ()
    datasets = list((call.datasets or {}).values())
    base: Any = ray.cloudpickle.CloudPickler if actors else cloudpickle.CloudPickler

    class Pickler(base):  # type: ignore[misc]
        def persistent_id(self, value: Any) -> int | None:
            if isinstance(value, data_types):
                datasets.append(value)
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
    reads_data = any(type(dataset).__name__ != "MaterializedDataset" for dataset in datasets)
    return PickledCall(data, tuple(references), reads_data=reads_data)


def put_datasets(datasets: Mapping[str, Any] | None) -> Any:
    """Return a reference to the datasets, or None if there are none. Raises `ConfigError` if they can't be pickled."""
    try:
        return ray.put({plain(name): dataset for name, dataset in datasets.items()}) if datasets else None
    except (TypeError, pickle.PicklingError) as error:
        raise ConfigError(f"datasets: can't be pickled, with the functions that transform them: {error}") from error
