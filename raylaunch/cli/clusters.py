"""Finds the Ray clusters that a command looks at, and connects to them. Each `--standalone` run has its own."""

from __future__ import annotations

import contextlib
import glob
import logging
import os
from collections.abc import Iterator
from dataclasses import dataclass

import psutil
import ray

from raylaunch import ray_private
from raylaunch.core.coordinator.journal import ray_session_prefix
from raylaunch.core.driver import discovery
from raylaunch.core.driver.connection import check_cluster_access, check_listener
from raylaunch.core.system.linux import stat_fields
from raylaunch.core.system.shared_folders import is_own_folder
from raylaunch.errors import ConfigError
from raylaunch.plugins.status import driver_files as status_files
from raylaunch.plugins.status.coordinator import RunStatus
from raylaunch.plugins.status.driver import reconcile_statuses

#: Ray hides jobs in a namespace with this prefix from its list of jobs.
_NAMESPACE = "_ray_internal_raylaunch"


class NoAnswerError(ConfigError):
    """A cluster can't be reached."""


@dataclass(frozen=True)
class FoundCluster:
    """A Ray cluster that runs, or one that has left its files on this machine."""

    #: "": it has ended.
    address: str = ""
    #: Its session folder, if its runs are read from there: it has ended, or may end with its program at any moment.
    #: Ray 2.60 would block a connected process for a minute then, and abort it. "": the cluster is asked.
    session: str = ""
    #: With `session`, the pid of a raylet.
    raylet: int = 0

    def runs_on_disk(self) -> list[RunStatus]:
        """Return the status of the runs in its session folder, the newest last."""
        return reconcile_statuses(
            status_files.read_all(self.session),
            has_driver=lambda one: bool(self.address) and _lives(self.raylet) and _lives(one.driver_pid),
            reread=lambda run: status_files.read(status_files.path_of(self.session, run)),
        )


def named_address() -> str:
    """Return the address in RAY_ADDRESS, or "". With "local", Ray would start a new cluster, which has no runs."""
    named = os.environ.get("RAY_ADDRESS", "")
    return "" if named in ("auto", "local") else named


def running_clusters() -> list[FoundCluster]:
    """Return the cluster in RAY_ADDRESS, or else this user's clusters on this machine, that of `ray start` first.

    With RAY_TMPDIR, only the clusters below it count. With RAY_ADDRESS, so do standalone runs that were started with
    the same value: they have ignored it, and the user may mean them.
    """
    named = named_address()
    below = os.environ.get("RAY_TMPDIR")
    first = named or discovery.last_started_address()
    found: list[FoundCluster] = []
    for address, nodes in discovery.own_clusters().items():
        raylet = nodes[0]
        # Of a named cluster with several nodes, as in a test, the user expects the answers of each node.
        standalone = (len(nodes) == 1 or address != named) and raylet.is_started_by_ray_init()
        standalone = standalone and not status_files.may_be_incomplete(raylet.session)
        cluster = FoundCluster(address, raylet.session, raylet.process.pid) if standalone else FoundCluster(address)
        if address == first or (not named and raylet.has_port_of(first)):
            found.insert(0, cluster)
            first = ""
        elif named:
            with contextlib.suppress(psutil.Error):
                if standalone and raylet.process.environ().get("RAY_ADDRESS") == named:
                    found.append(cluster)
        elif not below or raylet.has_session_under(below):
            found.append(cluster)
    if named and first:
        found.insert(0, FoundCluster(named))
    return found


def ended_clusters() -> list[FoundCluster]:
    """Return this user's clusters in Ray's folder on this machine that have ended, and that had runs."""
    running = {os.path.basename(raylet.session) for nodes in discovery.own_clusters().values() for raylet in nodes}
    ended = [
        folder
        for folder in glob.glob(f"{glob.escape(ray_session_prefix())}2*")
        if os.path.basename(folder) not in running
    ]
    return [
        FoundCluster(session=folder)
        for folder in ended
        if is_own_folder(folder) and status_files.belongs_to_user(folder)
    ]


@contextlib.contextmanager
def connected(address: str) -> Iterator[None]:
    """Connect to a cluster for the duration of the block. Raises `ConfigError` if it doesn't answer."""
    auth_mode = os.environ.get("RAY_AUTH_MODE")
    try:
        try:
            check_listener(address)
            with check_cluster_access(address):
                ray.init(address=address, log_to_driver=False, logging_level=logging.ERROR, namespace=_NAMESPACE)
        except (OSError, ValueError, RuntimeError) as error:  # the last: it has another version of Ray or Python
            ray.shutdown()
            where = f"RAY_ADDRESS={address}" if address == named_address() else address
            if isinstance(error, ConfigError):  # it has a remedy
                raise ConfigError(f"{where}: {error}") from error
            hint = "" if discovery.raylets() else ". Only the cluster's nodes can connect, and this machine is none"
            raise NoAnswerError(f"{where}: no Ray cluster answers there: {error}{hint}") from error
        # Ray would print these messages to stdout, amid the output of the subcommand.
        with ray_private.suppress_worker_death_messages():
            try:
                yield
            finally:
                ray.shutdown()
    finally:
        if os.environ.get("RAY_AUTH_MODE") != auth_mode:  # the next cluster may use no tokens
            ray_private.set_auth_mode(auth_mode)


def _lives(pid: int) -> bool:
    return stat_fields(pid)[:1] not in ([], [b"Z"])
