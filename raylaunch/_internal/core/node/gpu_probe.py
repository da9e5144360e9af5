"""Finds out which GPUs Ray has reserved for a bundle of a placement group.

In Ray 2.60, only a task or an actor inside the bundle can query its GPUs. The agent therefore runs a short task, called
a probe, in the bundle before it starts the first worker there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy


class DeviceProbes:
    """Finds the GPUs of a node's bundles. Each bundle is probed once, for all workers that start in it."""

    def __init__(self, gpus_per_bundle: float) -> None:
        self._gpus_per_bundle = gpus_per_bundle
        #: The running and finished probes, by placement group id and bundle index.
        self._probes: dict[tuple[int, int], asyncio.Future[tuple[str, ...]]] = {}

    async def bundle_devices(self, placement_group: PlacementGroup, group_id: int, bundle: int) -> tuple[str, ...]:
        """Return the ids of a bundle's GPUs. `group_id` is the coordinator's id of the placement group."""
        if not self._gpus_per_bundle:
            return ()

        key = (group_id, bundle)
        if key not in self._probes:
            reference = probe_devices(placement_group, bundle, self._gpus_per_bundle)
            self._probes[key] = asyncio.wrap_future(reference.future())
        try:
            return await asyncio.shield(self._probes[key])
        except Exception:
            self._probes.pop(key, None)  # Let the next worker try again.
            raise


def probe_devices(
    placement_group: PlacementGroup, bundle: int, gpus: float, *, convert: Callable[[list[str]], Any] = tuple
) -> Any:
    """Start a probe in a bundle, and return an ObjectRef for the ids of the bundle's GPUs.

    The result remains valid as long as the bundle stays on its node. The probe applies `convert` to the ids.
    """
    task = ray.remote(_assigned_devices)
    strategy = PlacementGroupSchedulingStrategy(placement_group, bundle)
    return task.options(num_cpus=0, num_gpus=gpus, scheduling_strategy=strategy, max_retries=3).remote(convert)


def _assigned_devices(convert: Callable[[list[str]], Any]) -> Any:
    return convert([str(index) for index in ray.get_runtime_context().get_accelerator_ids().get("GPU", ())])
