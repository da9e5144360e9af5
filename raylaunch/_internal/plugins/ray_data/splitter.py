"""The actor that splits a run's datasets for one generation. The behavior was checked with Ray 2.60.

`Dataset.streaming_split` starts an internal actor that reads the data for all shards, and that is owned by the calling
process. The call is made in a `Splitter` rather than in the driver, so that killing the splitter also kills the
internal actor and all of its tasks. The internal actor takes seconds to start, but reads nothing until the ranks
iterate. So a splitter can be prepared before its generation exists.

An epoch that resumes needs a *remainder*: a second split, which omits the rows that have been trained. The ids of these
rows are unknown until a rank has loaded its state. The remainder can be prepared nevertheless, because its filter asks
the splitter for the ids only when the first block arrives. For a pair `(dataset, function)`, the filter comes before
the function's steps.

Ray Data's tasks import this module, so its imports must be cheap.
"""

from __future__ import annotations

import array
import functools
import secrets
import zlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

import ray

from raylaunch._internal.options.splits import CustomSplit
from raylaunch._internal.plugins.ray_data.transforms import find_id_problem
from raylaunch._internal.private_apis import ray_private


@dataclass(kw_only=True)
class _Remainder:
    shards: list[Any]
    #: The `ObjectRef` of the id column's name and of the ids to omit.
    exclusion: Any = None
    #: The number of omitted rows of each block. Ray may repeat a task, so a plain sum could count a block twice.
    omitted_counts: dict[tuple[str, int], int] = field(default_factory=dict)


class Splitter:
    """The actor that owns one generation's shards."""

    def __init__(self, datasets: Mapping[str, CustomSplit]) -> None:
        self._datasets = datasets
        self._handle = ray.get_runtime_context().current_actor
        self._nodes: list[str] = []
        self._shards: dict[str, list[Any]] = {}
        #: The names of the datasets that a resumed generation will probably need a remainder of.
        self._claimed_names: set[str] = set()
        #: The remainders by their keys, and the key of each dataset's unused remainder.
        self._remainders: dict[str, _Remainder] = {}
        self._prepared_keys: dict[str, str] = {}
        #: The results of `find_id_problem` by dataset and column. Every rank asks for them.
        self._id_problems: dict[tuple[str, str], str] = {}

    # -- calls from the driver -----------------------------------------------------------------------------------------

    def prepare(self, nodes: list[str], claimed_names: Collection[str]) -> None:
        """Make the splits that a generation on these nodes would need, but read no data."""
        if nodes != self._nodes:
            self._nodes = nodes
            self._shards = {}
            self._remainders = {}
            self._prepared_keys = {}
        self._claimed_names.update(claimed_names)
        for name in self._claimed_names - self._prepared_keys.keys():
            self._prepared_keys[name] = self._add_remainder(name)
        for name, source in self._datasets.items():
            if source.is_streaming and name not in self._shards:
                self._shards[name] = source.split(source.transformed(source.dataset), nodes)

    def split(self, nodes: list[str]) -> tuple[Any, dict[str, list[Any]], set[str]]:
        """Return this actor's handle, the shards by dataset and rank, and the datasets that can have a remainder.

        `nodes` contains the node of each rank.
        """
        self.prepare(nodes, claimed_names=())
        for name, source in self._datasets.items():
            if name not in self._shards:
                self._shards[name] = source.split(source.transformed(source.dataset), nodes)
        return self._handle, self._shards, {name for name, source in self._datasets.items() if source.is_streaming}

    def claimed_names(self) -> set[str]:
        return self._claimed_names

    def stop(self) -> None:
        splits = [*self._shards.values(), *(remainder.shards for remainder in self._remainders.values())]
        ray_private.stop_reading([shards[0] for shards in splits])

    # -- calls from the ranks, which `raylaunch._client.ResumableShard` describes --------------------------------------

    def claim(self, name: str) -> None:
        self._claimed_names.add(name)

    def id_problem(self, name: str, id_column: str) -> str:
        if (name, id_column) not in self._id_problems:
            self._id_problems[name, id_column] = find_id_problem(self._datasets[name], id_column)
        return self._id_problems[name, id_column]

    def column_types(self, name: str) -> dict[str, Any]:
        schema = self._datasets[name].dataset.schema()
        return dict(zip(schema.names, schema.types, strict=True))

    def omit(self, name: str, id_column: str, ids: bytes) -> str:
        key = self._prepared_keys.pop(name, None) or self._add_remainder(name)
        self._remainders[key].exclusion = ray.put((id_column, ids))
        return key

    def remainder(self, key: str, rank: int) -> Any:
        return self._remainders[key].shards[rank]

    def omitted_count(self, key: str) -> int:
        return sum(self._remainders[key].omitted_counts.values())

    # -- the filter ----------------------------------------------------------------------------------------------------

    def exclusion(self, key: str) -> Any:
        return self._remainders[key].exclusion

    def record_omission(self, key: str, block: tuple[str, int], count: int) -> None:
        self._remainders[key].omitted_counts[block] = count

    def _add_remainder(self, name: str) -> str:
        from ray.data import TaskPoolStrategy

        source = self._datasets[name]
        key = secrets.token_hex(8)
        dataset = source.dataset.map_batches(
            omit_trained_rows,
            fn_args=(self._handle, key),
            batch_format="pyarrow",
            batch_size=None,
            # The workers and the dataset's actor pools may hold all CPUs, so the filter reserves none.
            num_cpus=0,
            compute=TaskPoolStrategy(size=len(self._nodes)),
        )
        self._remainders[key] = _Remainder(shards=source.split(source.transformed(dataset), self._nodes))
        return key


def omit_trained_rows(table: Any, splitter: Any, key: str) -> Any:
    """Filter one block of a remainder. This function runs in Ray Data's tasks."""
    import numpy as np
    from pyroaring import BitMap64

    id_column, trained_ids = _fetch_exclusion(splitter, key)
    # A negative id wraps around, as it does in the ranks.
    ids = table[id_column].to_numpy().astype(np.uint64)
    matches = BitMap64(array.array("Q", ids.tobytes())) & trained_ids
    if not matches:
        return table
    is_trained = np.isin(ids, np.asarray(matches.to_array()))
    block = (ray.get_runtime_context().get_task_id(), zlib.crc32(np.sort(ids).tobytes()))
    ray.get(splitter.record_omission.remote(key, block, int(is_trained.sum())))
    return table.filter(~is_trained)


@functools.lru_cache(maxsize=2)
def _fetch_exclusion(splitter: Any, key: str) -> tuple[str, Any]:
    from pyroaring import BitMap64

    id_column, ids = ray.get(ray.get(splitter.exclusion.remote(key)))
    return id_column, BitMap64.deserialize(ids)
