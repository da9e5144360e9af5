"""Finds the run that a command means, among those of all clusters that `clusters.py` finds, and stops a run.

`raylaunch stop` works from any node, and has the effect of Ctrl-C in the run's driver.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import ray
import ray.exceptions

from raylaunch.cli.clusters import FoundCluster, connected, ended_clusters, named_address, running_clusters
from raylaunch.core.coordinator.actor import NAMESPACE, actor_name
from raylaunch.core.coordinator.journal import user_name
from raylaunch.core.driver.discovery import NO_CLUSTER, with_other_users_clusters
from raylaunch.errors import ConfigError
from raylaunch.plugins.status.coordinator import ENDED, Activity, RunStatus
from raylaunch.plugins.status.driver import published_statuses

#: Timeout for a call to a coordinator.
COORDINATOR_TIMEOUT = 30.0
#: How long a run's driver may take to acknowledge a stop, in seconds.
DRIVER_TIMEOUT = 30.0

#: Poll interval while waiting for the run to end. Ray's key-value store has no notifications.
POLL_INTERVAL = 0.2


class WhichRunError(ConfigError):
    """A command may mean several runs."""


@dataclass(frozen=True)
class FoundRun:
    """A run, or an idle launcher, and its cluster."""

    status: RunStatus
    cluster: FoundCluster


class Runs(contextlib.ExitStack):
    """Looks for runs. A context manager, because it stays connected to the cluster that it has asked last."""

    def __init__(self) -> None:
        super().__init__()
        #: Why clusters couldn't be asked by `known`.
        self.unanswered: list[str] = []
        self._address = ""

    def known(self) -> list[FoundRun]:
        """Return all runs, the newest last. Raises `ConfigError` if there is neither a run nor a cluster."""
        named, clusters = named_address(), running_clusters()
        found: list[FoundRun] = []
        for cluster in clusters:
            try:
                on_disk = cluster.session and cluster.address != named
                found += [FoundRun(one, cluster) for one in (cluster.runs_on_disk() if on_disk else self._ask(cluster))]
            except ConfigError as error:
                self.unanswered.append(str(error))
        if not named:
            # A cluster in another container answers, although its processes can't be seen.
            seen = {one.status.journal for one in found}
            for cluster in ended_clusters():
                found += [FoundRun(one, cluster) for one in cluster.runs_on_disk() if one.journal not in seen]
        if not found and len(self.unanswered) == len(clusters):
            if self.unanswered:
                raise ConfigError("; ".join(self.unanswered))
            message = (
                f"{NO_CLUSTER}, and none has left a run here: run this command on a node of your cluster. If the run"
                " had RAY_TMPDIR or TMPDIR, set the same"
            )
            raise ConfigError(with_other_users_clusters(message))
        return sorted(found, key=lambda one: one.status.started)

    def find(self, run: str | None, *, ended: bool = False) -> FoundRun:
        """Return a run: see `choose`. Raises `ConfigError`."""
        known = self.known()
        try:
            return choose(known, run, ended=ended)
        except ConfigError as error:
            message = "; ".join([str(error), *self.unanswered])
            if not named_address() and not isinstance(error, WhichRunError):
                message = with_other_users_clusters(message)
            raise type(error)(message) from None

    def refresh(self, run: FoundRun) -> RunStatus:
        """Return a run's present status. Raises `ConfigError`."""
        if run.cluster.session:
            self.connect("")
        for one in run.cluster.runs_on_disk() if run.cluster.session else self._ask(run.cluster):
            if run.status.run == one.run:
                return one
        raise ConfigError(f"run {run.status.run} isn't known any more")

    def connect(self, address: str) -> None:
        """Connect to this cluster instead of the last one; "": to none. Raises `ConfigError`."""
        if address != self._address:
            self.close()
            self._address = ""
            if address:
                self.enter_context(connected(address))
            self._address = address

    def ask_coordinator(self, run: FoundRun, method: str, **arguments: Any) -> Any:
        """Connect to a run's cluster, and call a method of its coordinator. Raises `ConfigError` without an answer."""
        self.connect(run.cluster.address)
        try:
            coordinator = ray.get_actor(actor_name(run.status.launcher), namespace=NAMESPACE)
            return ray.get(getattr(coordinator, method).remote(**arguments), timeout=COORDINATOR_TIMEOUT)
        except (ray.exceptions.RayError, TimeoutError, ValueError) as error:
            text = f"run {run.status.run}: its coordinator doesn't answer: {type(error).__name__}"
            raise ConfigError(text) from error

    def _ask(self, cluster: FoundCluster) -> list[RunStatus]:
        self.connect(cluster.address)
        return published_statuses()


def choose(known: Sequence[FoundRun], run: str | None, *, ended: bool = False) -> FoundRun:
    """Return a run, given by its id or its launcher's name. None: the only active one.

    With `ended`, the run that has ended last is taken if none is active. Raises `ConfigError` if there is no such
    run, and `WhichRunError` if there are several.
    """
    active = [one for one in known if one.status.state not in ENDED and one.status.state is not Activity.IDLE]
    meant = [one for one in known if run in (None, one.status.run, one.status.launcher)]
    chosen = [one for one in meant if one in active]
    if len(chosen) > 1:
        raise WhichRunError(f"which run? going on: {listed(chosen)}")
    if ended and not chosen:
        chosen = [one for one in meant if run is not None or one.status.state in ENDED]
    if chosen:
        return max(reversed(chosen), key=lambda one: one.status.written)
    if run is None:
        raise ConfigError("no run is going on")
    states = [one.status.state for one in meant]
    if Activity.IDLE in states:
        raise ConfigError(f"launcher {run!r} has no run at the moment")
    if states:
        raise ConfigError(f"run {run!r} has already ended: {states[-1].value}")
    there = f"going on: {listed(active)}" if active else "none is going on"
    more = ". Without RAY_ADDRESS, this machine's other clusters are searched too" if named_address() else ""
    raise ConfigError(f"no run {run!r}; {there}{more}")


def listed(runs: Sequence[FoundRun]) -> str:
    """Return the ids of runs. Where clusters have the same one, add how to select the cluster."""
    ids = [one.status.run for one in runs]
    return ", ".join(
        f"{name} (with RAY_ADDRESS={one.cluster.address})" if ids.count(name) > 1 else name
        for name, one in zip(ids, runs, strict=True)
    )


# -- `raylaunch stop` --------------------------------------------------------------------------------------------------


def stop(run: str | None, *, at_once: bool, log: Callable[[str], None]) -> RunStatus:
    """Stop a run, and wait for its end. None: the only run. Return its last status. Raises `ConfigError`.

    Stopping has no timeout, because the ranks may save a checkpoint. Only the driver's acknowledgement has one.
    """
    with Runs() as runs:
        found = only_run(runs.known(), runs.unanswered) if run is None else runs.find(run)
        status = found.status
        runs.ask_coordinator(found, "request_stop", run_id=status.run, at_once=at_once)
        log(f"run {status.run} is being stopped{'' if at_once else '; its ranks may save a checkpoint'}")
        deadline = time.monotonic() + DRIVER_TIMEOUT
        while (now := runs.refresh(found)).state not in ENDED:
            # Any newer status wouldn't do: it may have been on its way when the driver was suspended.
            is_acknowledged = now.state is Activity.STOPPING and now.written != status.written
            if not is_acknowledged and time.monotonic() > deadline:
                pid = now.driver_pid  # SIGTERM has no effect on a suspended process
                raise ConfigError(
                    f"run {now.run}: its driver, process {pid} on {now.driver_host}, doesn't answer. If it is"
                    f" suspended, continue it with `fg` or `kill -CONT {pid}`. `kill -KILL {pid}` ends the run without"
                    " a checkpoint"
                )
            time.sleep(POLL_INTERVAL)
        return now


def only_run(known: Sequence[FoundRun], unanswered: Sequence[str]) -> FoundRun:
    """Return the run to stop without an id. Raises `ConfigError` if the user may mean another one."""
    found = choose(known, None)
    others = [one for one in known if one.status.state not in ENDED and one is not found]
    if unanswered:
        doubt = f"there may be more runs ({'; '.join(unanswered)})"
    elif others:
        doubt = f"there are launchers between two runs too ({listed(others)})"
    elif found.status.driver_user != user_name():
        doubt = f"the only run belongs to the user {found.status.driver_user!r}"
    else:
        return found
    raise ConfigError(f"{doubt}, so give the id: `raylaunch stop {found.status.run}`")
