"""A rank's side of `Context.dataset_shard`. `plugins/ray_data/driver.py` makes the shards."""

from __future__ import annotations

import importlib
import os
from typing import Any

from raylaunch.core.rank.hooks import RankHooks
from raylaunch.errors import ConfigError


def hooks() -> RankHooks:
    """Return the hook that gives an actor's rank its shards."""
    return RankHooks(open_shards=DatasetShards)


class DatasetShards:
    """Returns a shard by its dataset's name and its rank. `reference`: see `RunConfig.shards`."""

    def __init__(self, reference: Any) -> None:
        self._reference = reference
        self._pid = os.getpid()
        self._shards: dict[str, list[Any]] | None = None

    def __call__(self, name: str, rank: int) -> Any:
        """Return the shard. The first call waits until the datasets are split."""
        if os.getpid() != self._pid:  # Ray's calls hang in a fork
            raise ConfigError(
                f"dataset_shard({name!r}): a rank's child process can't use Ray; call it in train_fn, and give a"
                " DataLoader num_workers=0"
            )
        if self._shards is None:
            import ray  # Forks load this module too, and they must not import Ray.

            importlib.import_module("ray.data")  # while the splitter imports it too, instead of afterwards
            self._shards = ray.get(self._reference)
        if name not in self._shards:
            known = ", ".join(map(repr, self._shards))
            raise ConfigError(f"dataset_shard({name!r}): the run has no such dataset; it has {known}")
        return self._shards[name][rank]
