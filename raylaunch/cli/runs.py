"""Finds runs, for commands on any node of the cluster."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterator
from typing import Any

import ray
import ray.exceptions

from raylaunch import ray_private
from raylaunch.coordinator.actor import NAMESPACE, actor_name
from raylaunch.coordinator.run_status import ENDED, Activity, RunStatus
from raylaunch.driver.admission import admitted
from raylaunch.driver.connection import check_listener
from raylaunch.driver.status_publisher import published
from raylaunch.errors import ConfigError

#: Ray hides jobs in a namespace with this prefix from its list of jobs.
_NAMESPACE = "_ray_internal_raylaunch"
#: Timeout for a call to a coordinator.
COORDINATOR_TIMEOUT = 30.0


@contextlib.contextmanager
def connected() -> Iterator[None]:
    """Connect to the cluster in RAY_ADDRESS, or to the one on this machine. Raises `ConfigError` if there is none."""
    named = os.environ.get("RAY_ADDRESS", "")
    named = "" if named in ("auto", "local") else named  # with "local", Ray would start a new cluster, without runs
    address = named or ray_private.running_cluster()
    try:
        if not address:
            raise ConnectionError("no Ray runs here")
        check_listener(address)
        with admitted(address):
            ray.init(address=address, log_to_driver=False, logging_level=logging.ERROR, namespace=_NAMESPACE)
    except (OSError, ValueError) as error:
        if named:
            raise ConfigError(f"RAY_ADDRESS={named}: no Ray cluster answers there: {error}") from error
        raise ConfigError(
            "no Ray cluster runs on this machine: run this command on a node of your cluster, or set RAY_ADDRESS to"
            " HOST:PORT of its head"
        ) from error
    with ray_private.no_notices():  # Ray would print them to stdout, between the command's output
        try:
            yield
        finally:
            ray.shutdown()


def find(run: str | None, *, ended: bool = False) -> RunStatus:
    """Return the status of a run, given by its id or its launcher's name. None: the only active one.

    With `ended`, the run may have ended; None is then the newest run if none is active. Raises `ConfigError` if there
    is no such run.
    """
    known = published()
    active = [one for one in known if one.state not in ENDED and one.state is not Activity.IDLE]
    chosen = [one for one in (known if ended else active) if run in (one.run, one.launcher)]
    if run is None:
        chosen = active if active or not ended else [one for one in known if one.state in ENDED][-1:]
    if chosen and (run is not None or len(chosen) == 1):
        return chosen[-1]
    there = f"going on: {', '.join(one.run for one in active)}" if active else "none is going on in this cluster"
    over = [one.state for one in known if run in (one.run, one.launcher)]
    if Activity.IDLE in over:
        raise ConfigError(f"launcher {run!r} has no run at the moment")
    if over:
        raise ConfigError(f"run {run!r} has already ended: {over[-1].value}")
    if run is not None:
        there += f". If its cluster has ended, `raylaunch report {run}` finds the run's journal on this machine"
    raise ConfigError(f"{'which run?' if run is None else f'no run {run!r};'} {there}")


def ask_coordinator(run: RunStatus, method: str, **arguments: Any) -> Any:
    """Call a method of a run's coordinator. Raises `ConfigError` if it doesn't answer."""
    try:
        coordinator = ray.get_actor(actor_name(run.launcher), namespace=NAMESPACE)
        return ray.get(getattr(coordinator, method).remote(**arguments), timeout=COORDINATOR_TIMEOUT)
    except (ray.exceptions.RayError, TimeoutError, ValueError) as error:
        raise ConfigError(f"run {run.run}: its coordinator doesn't answer: {type(error).__name__}") from error
