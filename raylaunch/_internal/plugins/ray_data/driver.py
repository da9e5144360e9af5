"""Starts a `Splitter` for each generation, and kills it afterwards. The behavior was checked with Ray 2.60.

`Dataset.streaming_split` starts an internal actor that reads the data for all shards, and that is owned by the calling
process. The call is made in a `Splitter` rather than in the driver, so that killing the splitter also kills the
internal actor and all of its tasks.

The splitter runs on the driver's node. Ray Data pins its cluster-wide actors to the node that first reads a dataset,
and any other node may be lost during the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch._internal import ray_private
from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.commands import KillWorkers
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.system.background import Background
from raylaunch._internal.options import plain
from raylaunch.errors import ConfigError

#: How long a splitter stays alive after the command to kill the ranks, in seconds. Without this delay, a rank might
#: report the splitter's death as its own failure. The value is an estimate, not a measurement.
LINGER_SECONDS = 2.0
#: How long Ray Data may take to stop before the splitter is killed, in seconds. This value is an estimate too.
STOP_TIMEOUT = 3.0


class Splitter:
    """The actor that owns one generation's shards."""

    def __init__(self) -> None:
        self._shards: dict[str, list[Any]] = {}

    def split(self, datasets: dict[str, Any], nodes: list[str]) -> dict[str, list[Any]]:
        """Split each dataset into one shard per rank, and return the lists of shards by dataset name.

        `nodes` contains the node of each rank, so that Ray Data can prefer blocks that are local to a rank.
        """
        for name, dataset in datasets.items():
            self._shards[name] = dataset.streaming_split(len(nodes), equal=True, locality_hints=nodes)
        return self._shards

    def stop(self) -> None:
        ray_private.stop_reading([shards[0] for shards in self._shards.values()])


class SplitterManager:
    """Keeps the datasets of a run, and starts and stops their splitters on the driver loop."""

    def __init__(self, config: WorkerConfig, set_shards: Callable[[Any], None]) -> None:
        self._config = config
        self._set_shards = set_shards
        #: The `ObjectRef` of the run's datasets, or None if the run has no datasets.
        self._datasets: Any = None
        #: The workers of the live generation, and its splitter.
        self._generation_workers: set[int] = set()
        self._splitter: Any = None
        self._stop_tasks = Background()
        self._closed = asyncio.Event()

    def store(self, datasets: Mapping[str, Any] | None) -> None:
        """Keep the datasets in Ray's object store until the run finishes. This runs in the user's thread.

        Raises:
            ConfigError: A dataset or one of its transformations can't be pickled.
        """
        if not datasets:
            return
        try:
            self._datasets = ray.put({plain(name): dataset for name, dataset in datasets.items()})
        except (TypeError, pickle.PicklingError) as error:
            raise ConfigError(f"datasets: can't be pickled, with the functions that transform them: {error}") from error

    def split(self, workers: Sequence[int], nodes: list[str]) -> None:
        """Start the splitter for a new generation, whose workers and nodes are given in rank order."""
        self._end_generation()
        self._generation_workers = set(workers)
        if self._datasets is None:
            return

        strategy = NodeAffinitySchedulingStrategy(self._config.driver_node, soft=False)
        self._splitter = _splitter_class().options(**self._config.ray_options, scheduling_strategy=strategy).remote()
        self._set_shards(self._splitter.split.remote(self._datasets, nodes))

    def on_kill(self, command: KillWorkers) -> None:
        """Stop the splitter if a command kills the generation's ranks."""
        if not self._generation_workers.isdisjoint(command.workers):
            self._end_generation(kill_delay=command.delay)

    async def shut_down(self) -> None:
        """Stop all splitters without the usual delay, and wait for them."""
        self._end_generation()
        self._datasets = None  # The datasets may pin blocks in memory.
        self._closed.set()
        await self._stop_tasks.finish(2 * STOP_TIMEOUT)

    def _end_generation(self, *, kill_delay: float = 0.0) -> None:
        if self._splitter is not None:
            self._stop_tasks.start(self._stop_splitter(self._splitter, delay=kill_delay + LINGER_SECONDS))
        self._generation_workers = set()
        self._splitter = None

    async def _stop_splitter(self, splitter: Any, *, delay: float) -> None:
        """Wait for `delay` seconds, ask a splitter to stop reading, and then kill it."""
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._closed.wait(), delay)

        if ray.is_initialized():  # Ray 2.60 would reinitialize itself after a shutdown.
            with contextlib.suppress(asyncio.TimeoutError, ray.exceptions.RayError):
                await asyncio.wait_for(splitter.stop.remote(), STOP_TIMEOUT)
        if ray.is_initialized():
            ray.kill(splitter)


@functools.cache
def _splitter_class() -> Any:
    return ray.remote(Splitter)


def hooks(driver: Driver) -> RunHooks:
    manager = SplitterManager(driver.config, driver.workers.set_shards)
    return RunHooks(
        before_run=lambda: manager.store(driver.options.datasets),
        before_generation=manager.split,
        commands={KillWorkers: manager.on_kill},
        release=manager.shut_down,
    )
