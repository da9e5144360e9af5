"""Finds the GPUs of a placement group's bundle. In Ray 2.60, only a task or an actor in the bundle can query them."""

from __future__ import annotations

import asyncio
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy


class DeviceProbes:
    """Finds the GPUs of a node's bundles. Each bundle is probed once, for all workers that start in it."""

    def __init__(self, gpus: float) -> None:
        self._gpus = gpus
        self._found: dict[tuple[int, int], asyncio.Future[tuple[str, ...]]] = {}

    async def of(self, group: PlacementGroup, number: int, bundle: int) -> tuple[str, ...]:
        """Return the indices of the GPUs that a bundle of group `number` holds."""
        if not self._gpus:
            return ()
        if (number, bundle) not in self._found:
            self._found[number, bundle] = asyncio.wrap_future(probe_devices(group, bundle, self._gpus).future())
        try:
            return await asyncio.shield(self._found[number, bundle])
        except Exception:
            self._found.pop((number, bundle), None)  # so that the next worker tries again
            raise


def probe_devices(group: PlacementGroup, bundle: int, gpus: float) -> Any:
    """Start a short task in a bundle. Returns a reference to its result, the indices of the GPUs.

    A bundle keeps its GPUs as long as it stays on its node.
    """
    task = ray.remote(_my_devices)
    where = PlacementGroupSchedulingStrategy(group, bundle)
    return task.options(num_cpus=0, num_gpus=gpus, scheduling_strategy=where, max_retries=3).remote()


def _my_devices() -> tuple[str, ...]:
    return tuple(str(index) for index in ray.get_runtime_context().get_accelerator_ids().get("GPU", ()))
