"""Splits a run's `datasets` for each generation, and ends the reading of the one before. Checked with Ray 2.60.

`streaming_split` starts an actor that reads for all shards, and belongs to the caller. Here the caller is a `Splitter`,
one per generation, so killing it ends that actor with all of its tasks. It runs on the driver's node, because Ray Data
pins its cluster-wide actors to the node that first reads, and the ranks' nodes may be lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import pickle
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch import ray_private
from raylaunch.core.driver.hooks import Driver, DriverHooks, PluginArguments, SessionHooks
from raylaunch.core.driver.run_handle import RunHandle
from raylaunch.core.protocol import commands as do
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.system.background import Background
from raylaunch.errors import ConfigError
from raylaunch.options import plain

#: Reading ends this many seconds after the ranks' kill, so that they don't report its end as their error. Chosen.
LINGER_SECONDS = 2.0
#: How long Ray Data may take to stop before it is killed, in seconds. Chosen.
STOP_SECONDS = 3.0


def put_datasets(datasets: Mapping[str, Any] | None) -> Any:
    """Return a reference to the datasets, or None if there are none. Raises `ConfigError` if they can't be pickled."""
    try:
        return ray.put({plain(name): dataset for name, dataset in datasets.items()}) if datasets else None
    except (TypeError, pickle.PicklingError) as error:
        raise ConfigError(f"datasets: can't be pickled, with the functions that transform them: {error}") from error


class Splitter:
    """The actor that owns one generation's shards."""

    def __init__(self) -> None:
        self._shards: dict[str, list[Any]] = {}

    def split(self, datasets: dict[str, Any], nodes: list[str]) -> dict[str, list[Any]]:
        """Return each dataset's shards, by rank. `nodes`: the ranks' nodes, which get their own blocks if possible."""
        for name, dataset in datasets.items():
            self._shards[name] = dataset.streaming_split(len(nodes), equal=True, locality_hints=nodes)
        return self._shards

    def stop(self) -> None:
        """Stop reading."""
        ray_private.stop_reading([shards[0] for shards in self._shards.values()])


class Datasets:
    """The datasets of the current run, and their splitters. Runs on the driver's loop."""

    def __init__(self, config: WorkerConfig, set_shards: Callable[[Any], None]) -> None:
        self._config = config
        self._set_shards = set_shards
        #: References to the datasets of the runs that haven't ended, by the future of the run.
        self._requested: weakref.WeakKeyDictionary[Future[Any], Any] = weakref.WeakKeyDictionary()
        #: A reference to the datasets by name. None: the run has none.
        self._datasets: Any = None
        #: The workers of the live generation, and its splitter.
        self._ranks: set[int] = set()
        self._splitter: Any = None
        self._stops = Background()
        self._closed = asyncio.Event()

    def add_run(self, run: RunHandle, arguments: PluginArguments) -> None:
        """Put a run's datasets into Ray's object store until the run ends. Called in the caller's thread."""
        # The user may keep the future, so its callback must not refer to this object and the session's actors.
        requested = self._requested
        requested[run.future] = put_datasets(arguments.datasets)
        run.future.add_done_callback(lambda future: requested.pop(future, None))

    def begin_run(self, run: RunHandle) -> None:
        """Use the datasets of this run from now on."""
        self._datasets = self._requested.get(run.future)

    def split(self, workers: Sequence[int], nodes: list[str]) -> None:
        """Begin a generation, with its workers and nodes by rank. The agents get its shards with the promotions."""
        self._end_generation()
        self._ranks = set(workers)
        if self._datasets is None:
            return
        here = NodeAffinitySchedulingStrategy(self._config.home[0], soft=False)
        self._splitter = _splitter_class().options(**self._config.ray_options, scheduling_strategy=here).remote()
        self._set_shards(self._splitter.split.remote(self._datasets, nodes))

    def follow(self, command: do.Command) -> None:
        """End the reading if this command ends the generation or the run."""
        if isinstance(command, do.KillWorkers) and not self._ranks.isdisjoint(command.workers):
            self._end_generation()
        elif isinstance(command, do.Finish):
            self._end_generation()
            self._datasets = None  # a launcher may stay open for long, and they may hold blocks

    async def end(self) -> None:
        """End all reading now, and wait for that."""
        self._end_generation()
        self._closed.set()
        await self._stops.finish(2 * STOP_SECONDS)

    def _end_generation(self) -> None:
        if self._splitter is not None:
            self._stops.start(self._stop(self._splitter))
        self._ranks, self._splitter = set(), None

    async def _stop(self, splitter: Any) -> None:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._closed.wait(), LINGER_SECONDS)
        if ray.is_initialized():  # otherwise Ray 2.60 would start a new session
            with contextlib.suppress(asyncio.TimeoutError, ray.exceptions.RayError):
                await asyncio.wait_for(splitter.stop.remote(), STOP_SECONDS)
        if ray.is_initialized():
            ray.kill(splitter)


@functools.cache
def _splitter_class() -> Any:
    return ray.remote(Splitter)


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(open_session=_open_session)


def _open_session(driver: Driver) -> SessionHooks:
    datasets = Datasets(driver.config, driver.workers.set_shards)
    return SessionHooks(
        run_requested=datasets.add_run,
        run_began=datasets.begin_run,
        before_generation=datasets.split,
        commands={do.KillWorkers: datasets.follow, do.Finish: datasets.follow},
        release=datasets.end,
    )
