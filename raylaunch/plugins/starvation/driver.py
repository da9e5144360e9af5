"""Warns if tasks or actors can't start because placement groups, such as the run's, have the resources that they need.

Ray lets them wait forever without a message. A run with `datasets` is warned at its start if its workers could take all
CPUs, because Ray Data reads outside of the run's bundles. `StarvationWarning` reports tasks that actually wait.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import ray
from ray.util.placement_group import placement_group_table

from raylaunch import ray_private
from raylaunch.core.driver import placement
from raylaunch.core.driver.hooks import Driver, DriverHooks, PluginArguments, SessionHooks
from raylaunch.core.driver.placement import ask_ray
from raylaunch.core.driver.run_handle import RunHandle
from raylaunch.core.protocol.events import FirstStep, StepReached
from raylaunch.options import RunSpec, count_fitting, describe_resources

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
            return await asyncio.to_thread(starved_requests, self._spec, self._caller_cpus)
        except Exception as error:  # Ray's GCS is being restarted
            logger.debug("can't read Ray's pending requests: %r", error)
            return set()


def starved_requests(spec: RunSpec, caller_cpus: float) -> set[str]:
    """Describe the waiting tasks and actors that need the run's kinds of resources, and can't start when tasks end.

    Ray itself reports those for which no node is large enough. `caller_cpus`: see `Caller.own_cpus`.
    """
    requests = [one for one in ask_ray(ray_private.pending_requests) if any(map(one.get, spec.bundle_resources))]
    if not requests:
        return set()
    living = [node for node in ask_ray(ray.nodes) if node["Alive"]]
    draining = ask_ray(ray_private.draining_nodes)
    groups = ask_ray(placement_group_table).values()
    caller = (ray.get_runtime_context().get_node_id(), {"CPU": caller_cpus})
    actors = [caller, *ask_ray(ray_private.actors_outside_of_groups)]
    left = _unreserved([node for node in living if node["NodeID"] not in draining], groups, actors)
    return {
        describe_resources(one)
        for one in requests
        if any(count_fitting(one, node["Resources"]) for node in living)
        and not any(count_fitting(one, node) > 0 for node in left)
    }


def _unreserved(
    nodes: Iterable[Mapping[str, Any]],
    groups: Iterable[Mapping[str, Any]],
    actors: Iterable[tuple[str, Mapping[str, float]]],
) -> list[dict[str, float]]:
    """Return the resources of each node that these placement groups and actors don't hold."""
    left = {node["NodeID"]: dict(node["Resources"]) for node in nodes}
    held = list(actors)
    for info in [info for info in groups if info["state"] != "REMOVED"]:
        held += [(node, info["bundles"][index]) for index, node in info["bundles_to_node_id"].items()]
    for node, resources in held:
        for name in resources.keys() & left.get(node, {}).keys():
            left[node][name] -= resources[name]
    return list(left.values())


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(open_session=_open_session)


def _open_session(driver: Driver) -> SessionHooks:
    warning = StarvationWarning(driver.config.spec, driver.caller_cpus, driver.workers.has_bundles)

    def check_datasets(run: RunHandle, arguments: PluginArguments) -> None:
        warn_if_no_cpu_remains(run.spec, arguments.datasets, driver.caller_cpus)

    def record_step(_: FirstStep | StepReached) -> None:
        warning.record_step()

    return SessionHooks(
        run_requested=check_datasets,
        # Only actors can wait for Ray's tasks.
        background=warning.poll if driver.config.actors else None,
        messages={FirstStep: record_step, StepReached: record_step},
    )
