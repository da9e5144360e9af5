"""Starts a `Splitter` for each generation, and kills it afterwards.

The splitter of the next generation starts together with the spares, and prepares the splits for the current nodes. If
the next generation has other nodes, that splitter splits the datasets again.

The splitter runs on the driver's node. Ray Data pins its cluster-wide actors to the node that first reads a dataset,
and any other node may be lost during the run.
"""

from __future__ import annotations

import asyncio
import functools
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.commands import ImportEarly, KillWorkers, StartWorker
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.system.background import Background, result_within
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_spec import plain
from raylaunch._internal.options.splits import as_split
from raylaunch._internal.plugins.ray_data.splitter import Splitter
from raylaunch._internal.plugins.ray_data.transforms import check_function

#: How long a splitter stays alive after the command to kill the ranks, in seconds. Without this delay, a rank might
#: report the splitter's death as its own failure. The value is an estimate, not a measurement.
LINGER_SECONDS = 2.0
#: How long Ray Data may take to stop before the splitter is killed, in seconds. This value is an estimate too.
STOP_TIMEOUT = 3.0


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
        self._nodes: list[str] = []
        #: The next generation's splitter, and the types of the commands that have made it prepare.
        self._spare_splitter: Any = None
        self._preparing_commands: set[type] = set()
        self._stop_tasks = Background()
        self._closed = asyncio.Event()

    def store(self, datasets: Mapping[str, Any] | None) -> None:
        """Keep the datasets in Ray's object store until the run finishes. This runs in the user's thread.

        Raises:
            ConfigError: A dataset or one of its transformations can't be pickled, or a pair's function is unusable.
        """
        if not datasets:
            return
        splits = {plain(name): as_split(source) for name, source in datasets.items()}
        for name, source in splits.items():
            check_function(name, source)
        try:
            self._datasets = ray.put(splits)
        except (TypeError, pickle.PicklingError) as error:
            raise ConfigError(f"datasets: can't be pickled, with the functions that transform them: {error}") from error

    def split(self, workers: Sequence[int], nodes: list[str]) -> None:
        """Start the splitter for a new generation, whose workers and nodes are given in rank order."""
        self._end_generation()
        self._generation_workers = set(workers)
        if self._datasets is None:
            return

        self._nodes = nodes
        self._splitter = self._spare_splitter or self._start_splitter()
        self._spare_splitter = None
        self._preparing_commands = set()
        self._set_shards(self._splitter.split.remote(nodes))

    def prepare(self, command: StartWorker | ImportEarly) -> None:
        """Prepare the next generation's splitter when the first spare starts, and again for the first early import.

        The early imports follow the first step. By then, the program has chosen the datasets that it can resume.
        """
        if self._splitter is None or not self._config.spec.spares or type(command) in self._preparing_commands:
            return
        self._preparing_commands.add(type(command))
        self._spare_splitter = self._spare_splitter or self._start_splitter()
        self._spare_splitter.prepare.remote(self._nodes, self._splitter.claimed_names.remote())

    def _start_splitter(self) -> Any:
        strategy = NodeAffinitySchedulingStrategy(self._config.driver_node, soft=False)
        return (
            _splitter_class().options(**self._config.ray_options, scheduling_strategy=strategy).remote(self._datasets)
        )

    def on_kill(self, command: KillWorkers) -> None:
        """Stop the splitter if a command kills the generation's ranks."""
        if not self._generation_workers.isdisjoint(command.workers):
            self._end_generation(kill_delay=command.delay)

    async def shut_down(self) -> None:
        """Stop all splitters without the usual delay, and wait for them."""
        self._end_generation()
        if self._spare_splitter is not None and ray.is_initialized():
            ray.kill(self._spare_splitter)
        self._spare_splitter = None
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
        await result_within(self._closed.wait(), delay)

        if ray.is_initialized():  # Ray 2.60 would reinitialize itself after a shutdown.
            await result_within(splitter.stop.remote(), STOP_TIMEOUT, expected=(ray.exceptions.RayError,))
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
        commands={KillWorkers: manager.on_kill, StartWorker: manager.prepare, ImportEarly: manager.prepare},
        release=manager.shut_down,
    )
