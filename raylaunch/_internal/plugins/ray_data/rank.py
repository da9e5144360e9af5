"""Implements `Context.get_dataset_shard` in a rank, by fetching the shards from the generation's splitter."""

from __future__ import annotations

import importlib
import os
from typing import Any

from raylaunch._internal.core.rank.hooks import RankHooks
from raylaunch._internal.failures.errors import ConfigError


def hooks() -> RankHooks:
    return RankHooks(open_shards=DatasetShards)


class DatasetShards:
    """A callable that looks up a shard by dataset name and rank. `reference` is the value of `CommandBatch.shards`."""

    def __init__(self, reference: Any) -> None:
        self._reference = reference
        self._pid = os.getpid()
        self._shards: dict[str, list[Any]] | None = None
        self._splitter: Any = None
        self.resumable_names: set[str] = set()
        #: The shards that the program has asked for, by dataset name, and the names that a library has claimed.
        self.fetched: dict[str, Any] = {}
        self.claimed_names: set[str] = set()

    def __call__(self, name: str, rank: int) -> Any:
        """Return the shard. The first call waits until the datasets are split."""
        if os.getpid() != self._pid:  # Calls to Ray hang in a forked child.
            raise ConfigError(
                f"get_dataset_shard({name!r}): a rank's child process can't use Ray; call it in train_fn, and give a"
                " DataLoader num_workers=0"
            )

        if self._shards is None:
            import ray  # The import is deferred because forked workers load this module too, and must not import Ray.

            # Unpickling the shards needs this slow import. Doing it now overlaps it with the splitter's startup.
            importlib.import_module("ray.data")
            self._splitter, self._shards, self.resumable_names = ray.get(self._reference)

        if name not in self._shards:
            dataset_names = ", ".join(map(repr, self._shards))
            raise ConfigError(f"get_dataset_shard({name!r}): the run has no such dataset; it has {dataset_names}")
        self.fetched[name] = self._shards[name][rank]
        return self.fetched[name]

    def is_within_epoch(self, name: str) -> bool:
        from raylaunch._internal.private_apis import ray_private  # This module imports Ray.

        return ray_private.is_within_epoch(self.fetched[name])

    def ask_splitter(self, method: str, *arguments: Any) -> Any:
        import ray

        return ray.get(getattr(self._splitter, method).remote(*arguments))
