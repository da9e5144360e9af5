"""Detects starved Ray tasks and actors from the driver, in two ways.

`warn_if_no_cpu_remains` predicts the problem when a run with `datasets` is requested, by checking whether the workers
could reserve all CPUs. `StarvationMonitor` observes the problem during a run, by polling Ray's pending resource
requests.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.driver import placement
from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.node import steps
from raylaunch._internal.core.protocol.events import FirstStep, StepReached
from raylaunch._internal.core.system.background import restart_after_errors
from raylaunch._internal.options.resources import count_fitting, describe_resources
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.options.splits import as_split

logger = logging.getLogger("raylaunch")

#: The poll interval, in seconds. A request is only reported if it is starved in two consecutive polls.
POLL_INTERVAL = 5.0
#: Polling pauses for this many seconds after a step, because ranks that make progress aren't blocked by starved tasks.
#: The value must exceed the interval at which agents report steps.
QUIET_SECONDS = 3 * steps.POLL_INTERVAL
#: The number of CPUs that a Ray Data task needs by default.
READ_TASK_CPUS = 1.0


def warn_if_no_cpu_remains(spec: RunSpec, datasets: Mapping[str, Any], caller_cpus: float) -> None:
    """Warn if the workers could take the CPUs that Ray Data needs for `datasets`."""
    splits = map(as_split, datasets.values())
    needs_cpus = any(split.transform or type(split.dataset).__name__ != "MaterializedDataset" for split in splits)
    # A run in a Ray Tune trial claims the trial's bundles, so using fewer workers wouldn't free any CPUs.
    if not needs_cpus or spec.claimed_bundles:
        return

    cpus, capacity = placement.cpus_and_capacity(spec)
    warning = no_cpu_warning(spec, cpus=cpus - caller_cpus, capacity=capacity)
    if warning:
        logger.warning("%s", warning)


def no_cpu_warning(spec: RunSpec, *, cpus: float, capacity: int) -> str:
    """Return the text of the warning, which is empty if a CPU will remain for Ray Data.

    `cpus` is the number of available CPUs, and `capacity` is the number of the run's bundles that fit in the cluster.
    """
    bounds = spec.bounds
    bundle_cpus = spec.bundle_resources.get("CPU", 0.0)
    waits_for_nodes = capacity < bounds.min_units
    if not bundle_cpus or waits_for_nodes:
        return ""

    safe_bundles = count_fitting({"CPU": bundle_cpus}, {"CPU": cpus - READ_TASK_CPUS})
    if min(capacity, bounds.max_units) <= safe_bundles:
        return ""

    max_safe_workers = safe_bundles * bounds.unit
    safe_sizes = tuple(size for size in bounds.listed if size <= max_safe_workers)
    if safe_sizes:
        remedy = f"pass world_sizes={safe_sizes}"
    elif max_safe_workers > bounds.min_workers:
        remedy = f"pass num_workers=({bounds.min_workers}, {max_safe_workers})"
    elif max_safe_workers > 0 and not bounds.listed:
        remedy = f"pass num_workers={max_safe_workers}"
    else:
        remedy = "add nodes"

    return (
        f"the workers may leave none of the {cpus:g} available CPUs for Ray Data, which would then wait forever instead"
        f" of reading `datasets`. To leave one CPU, {remedy}, or reserve fewer CPUs in resources_per_worker. Actor"
        " pools and fast reading need more"
    )


class StarvationMonitor:
    """Polls for starved requests while the run makes no progress, and warns once per combination of resources."""

    def __init__(self, spec: RunSpec, caller_cpus: float, has_bundles: Callable[[], bool]) -> None:
        self._spec = spec
        self._caller_cpus = caller_cpus
        self._has_bundles = has_bundles
        self._quiet_until = Deadline(0)

    def record_step(self, _event: FirstStep | StepReached) -> None:
        """Pause the polling, because the ranks have just completed a step."""
        self._quiet_until = Deadline(QUIET_SECONDS)

    @restart_after_errors
    async def poll(self) -> None:
        previous_requests: set[str] = set()
        logged_requests: set[str] = set()
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            current_requests = await self._find_starved_requests()
            persistent_requests = previous_requests & current_requests
            previous_requests = current_requests

            new_requests = persistent_requests - logged_requests
            if new_requests:
                logged_requests |= new_requests
                logger.warning(
                    "Ray has tasks or actors, such as Ray Data's, that need %s and can't start: on every node,"
                    " placement groups and actors have reserved too much. If the training waits for them, lower"
                    " num_workers or resources_per_worker, run fewer runs or trials at a time, or add nodes",
                    " or ".join(sorted(new_requests)),
                )

    async def _find_starved_requests(self) -> set[str]:
        if not self._quiet_until.has_passed or not self._has_bundles():
            return set()
        try:
            requests = await asyncio.to_thread(placement.starved_requests, self._spec, self._caller_cpus)
        except Exception as error:  # Ray's GCS may be restarting.
            logger.debug("can't read Ray's pending requests: %r", error)
            return set()
        return {describe_resources(request.shapes[0].resources) for request in requests}


def hooks(driver: Driver) -> RunHooks:
    monitor = StarvationMonitor(driver.config.spec, driver.caller_cpus, driver.workers.has_bundles)

    def check_datasets() -> None:
        warn_if_no_cpu_remains(driver.config.spec, driver.options.datasets or {}, driver.caller_cpus)

    return RunHooks(
        before_run=check_datasets,
        # Forked ranks can't use Ray, so they never wait for Ray tasks.
        background=monitor.poll if driver.config.actors else None,
        messages={FirstStep: monitor.record_step, StepReached: monitor.record_step},
    )
