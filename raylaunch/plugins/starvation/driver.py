"""Warns if tasks or actors can't start because placement groups, such as the run's, have the resources that they need.

Ray lets them wait forever without a message. A run with `datasets` is warned at its start if its workers could take all
CPUs, because Ray Data reads outside of the run's bundles. `StarvationWarning` reports tasks that actually wait.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from typing import Any

from raylaunch.core.driver import placement
from raylaunch.options import RunSpec, count_fitting

logger = logging.getLogger("raylaunch")

#: The poll interval in seconds. A request must be starved at two polls in a row.
POLL_INTERVAL = 5.0
#: There are no polls for this many seconds after a step: ranks that train don't wait for the requests. Agents report
#: steps every 10 s.
QUIET_SECONDS = 30.0
#: The CPUs that a task of Ray Data needs by default.
READING_CPUS = 1.0


def warn_if_no_cpu_remains(spec: RunSpec, datasets: Mapping[str, Any], caller_cpus: float) -> None:
    """Warn if the workers could take the CPUs that Ray Data needs for `datasets`."""
    needs_cpus = any(type(dataset).__name__ != "MaterializedDataset" for dataset in datasets.values())
    if not needs_cpus or spec.borrowed:  # borrowed bundles stay reserved, whatever the number of workers
        return
    cpus, capacity = placement.cpus_and_capacity(spec)
    if warning := no_cpu_warning(spec, cpus=cpus - caller_cpus, capacity=capacity):
        logger.warning("%s", warning)


def no_cpu_warning(spec: RunSpec, *, cpus: float, capacity: int) -> str:
    """Return the warning for a cluster with `cpus` that holds `capacity` bundles, or "" if a CPU remains."""
    bounds = spec.bounds
    bundle_cpus = spec.bundle_resources.get("CPU", 0.0)
    waits_for_nodes = capacity < bounds.min_units
    if not bundle_cpus or waits_for_nodes:
        return ""
    safe_bundles = count_fitting({"CPU": bundle_cpus}, {"CPU": cpus - READING_CPUS})
    if min(capacity, bounds.max_units) <= safe_bundles:
        return ""
    maximum = safe_bundles * bounds.unit
    if safe_sizes := tuple(size for size in bounds.listed if size <= maximum):
        remedy = f"pass world_sizes={safe_sizes}"
    elif maximum > bounds.min_workers:
        remedy = f"pass num_workers=({bounds.min_workers}, {maximum})"
    elif maximum > 0 and not bounds.listed:
        remedy = f"pass num_workers={maximum}"
    else:
        remedy = "add nodes"
    return (
        f"the workers may leave none of the {cpus:g} available CPUs for Ray Data, which would then wait forever instead"
        f" of reading `datasets`. To leave one CPU, {remedy}, or reserve fewer CPUs in resources_per_worker. Actor"
        " pools and fast reading need more"
    )


class StarvationWarning:
    """Polls Ray's pending requests while the run makes no steps, and warns once about each kind of request."""

    def __init__(self, spec: RunSpec, caller_cpus: float, has_bundles: Callable[[], bool]) -> None:
        self._spec = spec
        self._caller_cpus = caller_cpus
        self._has_bundles = has_bundles
        self._quiet_until = 0.0

    def record_step(self) -> None:
        """Record that the ranks have made a step."""
        self._quiet_until = time.monotonic() + QUIET_SECONDS

    async def poll(self) -> None:
        """Poll until cancelled."""
        starved: set[str] = set()
        warned: set[str] = set()
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            before, starved = starved, await self._starved()
            if new := (before & starved) - warned:
                warned |= new
                logger.warning(
                    "Ray has tasks or actors, such as Ray Data's, that need %s and can't start: on every node,"
                    " placement groups and actors have reserved too much. If the training waits for them, lower"
                    " num_workers or resources_per_worker, run fewer runs or trials at a time, or add nodes",
                    " or ".join(sorted(new)),
                )

    async def _starved(self) -> set[str]:
        if time.monotonic() < self._quiet_until or not self._has_bundles():
            return set()
        try:
            return await asyncio.to_thread(placement.starved_requests, self._spec, self._caller_cpus)
        except Exception as error:  # Ray's GCS is being restarted
            logger.debug("can't read Ray's pending requests: %r", error)
            return set()
