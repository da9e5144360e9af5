"""Reads the batches of a shard together with the ids of their rows. `shards.py` calls this module.

By default, a batch is a dict of columns, which includes the ids. A `collate_fn` may return anything, so the ids are
read before that function runs. They must then travel with their batch, because Ray Data collates in several threads.
Ray Data moves a batch to the device only if the batch is a flat container of tensors. Each item of the batch is
therefore put into a dict, whose keys carry the ids.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

import numpy as np
import pyarrow as pa
import ray.exceptions
import torch
from ray.data.collate_fn import ArrowBatchCollateFn, NumpyBatchCollateFn, PandasBatchCollateFn, is_tensor_batch_type

from raylaunch._client import ResumableShard
from raylaunch._internal.failures.errors import StateError

ID_ADVICE = (
    "Number the rows once, for example with a counter in a single actor of `map_batches`, and store these numbers with"
    " the data"
)


@dataclass(eq=False, kw_only=True)
class _Key:
    """The key of one item of a collated batch."""

    ids: torch.Tensor
    #: The type of the batch, or None if the item is the whole batch.
    container: type | None = None
    #: The item's key in the batch, if the batch is a dict.
    name: Any = None


def batches_with_ids(
    iterator: Any, *, shard: ResumableShard, batch_size: int, options: Mapping[str, Any]
) -> Generator[tuple[torch.Tensor, Any]]:
    """Yield the ids and the batch for each result of `iter_torch_batches`, without waiting for a GPU."""
    options = {**options, "batch_size": batch_size}
    if options.get("local_shuffle_buffer_size") is not None:
        # With a smaller buffer, Ray Data 2.60 yields short batches, so the ranks would get unequal numbers of batches.
        options["local_shuffle_buffer_size"] = max(options["local_shuffle_buffer_size"], 2 * batch_size)
    if options.get("collate_fn") is not None:
        options["collate_fn"] = _carrying_ids(options["collate_fn"], shard)
        yield from map(_unpack, iterator.iter_torch_batches(**options))
        return

    # A conversion could round the ids, so the id column keeps its type.
    common_dtype = options.pop("dtypes") if isinstance(options.get("dtypes"), torch.dtype) else None
    if options.get("dtypes"):
        options["dtypes"] = {**options["dtypes"], shard.id_column: None}
    batches = iterator.iter_torch_batches(**options)
    try:
        for batch in batches:
            for name in batch.keys() - {shard.id_column}:
                batch[name] = batch[name].to(dtype=common_dtype)
            yield _copy_ids(batch, shard), batch
    except (RuntimeError, TypeError, ValueError) as error:
        # Ray Data 2.60 doesn't name the column that it can't convert to a tensor, such as a column of strings.
        if not isinstance(error, (StateError, ray.exceptions.RayError, torch.OutOfMemoryError)):
            id_type = shard.id_type()
            if isinstance(id_type, pa.DataType) and not pa.types.is_integer(id_type):
                _refuse_type(shard, id_type)
        raise


def _copy_ids(rows: Any, shard: ResumableShard) -> torch.Tensor:
    """Return the ids of a dict of columns, an Arrow table or a data frame, as a new tensor of 64-bit integers."""
    columns = rows.column_names if isinstance(rows, pa.Table) else list(rows)
    if shard.id_column not in columns:
        raise StateError(
            f"id_column={shard.id_column!r}: the dataset {shard.name!r} has only the columns {columns}. Its"
            f" transformations must keep the ids. {ID_ADVICE}"
        )
    ids = rows[shard.id_column]
    if not isinstance(ids, torch.Tensor):
        ids = np.asarray(ids)
    if "int" not in str(ids.dtype) or ids.ndim != 1:
        _refuse_type(shard, f"{ids.dtype}, with the shape {tuple(ids.shape)} in a batch")
    return ids.to(torch.int64, copy=True) if isinstance(ids, torch.Tensor) else torch.from_numpy(ids.astype(np.int64))


def _refuse_type(shard: ResumableShard, id_type: object) -> NoReturn:
    raise StateError(
        f"id_column={shard.id_column!r}: each row needs one integer, but this column of the dataset {shard.name!r} has"
        f" the type {id_type}. {ID_ADVICE}"
    )


def _carrying_ids(collate: Any, shard: ResumableShard) -> Any:
    """Wrap a `collate_fn`. The base class tells Ray Data which format the function takes."""
    bases = [base for base in (ArrowBatchCollateFn, PandasBatchCollateFn) if isinstance(collate, base)]
    base: Any = bases[0] if bases else NumpyBatchCollateFn

    class Collate(base):  # type: ignore[misc]
        def __call__(self, rows: Any) -> dict[_Key, Any]:
            ids = _copy_ids(rows, shard)
            return _pack(ids, collate(rows))

    return Collate()


def _pack(ids: torch.Tensor, batch: Any) -> dict[_Key, Any]:
    if isinstance(batch, torch.Tensor) or not is_tensor_batch_type(batch) or not batch:
        return {_Key(ids=ids): batch}
    if isinstance(batch, Mapping):
        return {_Key(ids=ids, container=dict, name=name): item for name, item in batch.items()}
    return {_Key(ids=ids, container=type(batch)): item for item in batch}


def _unpack(items: dict[_Key, Any]) -> tuple[torch.Tensor, Any]:
    first = next(iter(items))
    if first.container is None:
        return first.ids, items[first]
    if first.container is dict:
        return first.ids, {key.name: item for key, item in items.items()}
    return first.ids, first.container(items.values())
