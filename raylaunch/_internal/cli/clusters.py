"""Finds the Ray clusters whose runs a subcommand should show, and connects to them.

A machine may have several clusters, because each `--standalone` run starts its own. Statuses normally come from the
cluster's key-value store. For a standalone cluster they come from files instead. Such a cluster may shut down at any
moment. With Ray 2.60, any process that is still connected then hangs for a minute and crashes.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterator
from dataclasses import dataclass

import ray

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.driver.joining import check_address, check_cluster_access
from raylaunch._internal.core.system.procfs import environ_of, stat_fields
from raylaunch._internal.core.system.shared_folders import is_own_folder
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.plugins.status import driver_files as status_files
from raylaunch._internal.plugins.status.coordinator import RunStatus
from raylaunch._internal.plugins.status.driver import reconcile_statuses
from raylaunch._internal.private_apis import ray_private

#: Ray hides jobs in a namespace with this prefix from its list of jobs.
_NAMESPACE = "_ray_internal_raylaunch"


class NoAnswerError(ConnectionError):
    """A cluster can't be reached."""


@dataclass(frozen=True)
class FoundCluster:
    """A running Ray cluster, or a cluster that has shut down and left its files on this machine."""

    #: The cluster's address. It is empty if the cluster has shut down.
    address: str = ""
    #: Ray's session directory, from which statuses are read. It is empty if they are read from the key-value store.
    ray_session_dir: str = ""
    #: The pid of a raylet, which shows whether a standalone cluster is still alive.
    raylet_pid: int = 0
    #: Whether the run is known only from the log directory. Its cluster is then unknown.
    is_unknown: bool = False

    @property
    def reads_from_disk(self) -> bool:
        """Whether statuses and logs are read from local files, because the cluster is standalone, gone or unknown."""
        return bool(self.ray_session_dir) or self.is_unknown

    def runs_on_disk(self) -> list[RunStatus]:
        """Return the status of the runs in Ray's session directory, oldest first."""
        return reconcile_statuses(
            status_files.read_all(self.ray_session_dir),
            has_driver=lambda status: (
                bool(self.address) and _is_alive(self.raylet_pid) and _is_alive(status.driver_pid)
            ),
            reread=lambda run: status_files.read(status_files.path_of(self.ray_session_dir, run)),
        )


def address_from_env() -> str:
    """Return the address in RAY_ADDRESS, or "" if the variable doesn't select a particular cluster.

    The value "local" is treated like "auto", because it would make Ray start a new cluster, which has no runs.
    """
    env_address = os.environ.get("RAY_ADDRESS", "")
    return "" if env_address in ("auto", "local") else env_address


def running_clusters() -> list[FoundCluster]:
    """Return the running clusters to search, with the default cluster at the front.

    If RAY_ADDRESS is set, the result contains the cluster at that address. It also contains any standalone cluster
    that has the same RAY_ADDRESS in its environment.

    Otherwise the result contains this user's clusters on this machine, limited to RAY_TMPDIR if that is set.
    """
    env_address = address_from_env()
    temp_root = os.environ.get("RAY_TMPDIR")
    # The default cluster's address is cleared once that cluster is found, so that no second cluster can match it.
    default_address = env_address or discovery.last_started_address()
    clusters: list[FoundCluster] = []
    for address, nodes in discovery.own_clusters().items():
        raylet = nodes[0]
        # Tests start clusters with several nodes on one machine. If RAY_ADDRESS selects such a cluster, don't treat
        # it as standalone, because reaching all of its nodes requires a connection.
        needs_connection = address == env_address and len(nodes) > 1
        standalone = (
            not needs_connection
            and raylet.is_started_by_ray_init()
            and not status_files.may_be_incomplete(raylet.ray_session_dir)
        )
        if standalone:
            cluster = FoundCluster(address, raylet.ray_session_dir, raylet.process.pid)
        else:
            cluster = FoundCluster(address)
        if address == default_address or (not env_address and raylet.has_port_of(default_address)):
            clusters.insert(0, cluster)
            default_address = ""
        elif env_address:
            if standalone and environ_of(raylet.process.pid).get("RAY_ADDRESS") == env_address:
                clusters.append(cluster)
        elif not temp_root or any(map(raylet.has_ray_session_under, _roots_to_search(raylet, temp_root))):
            clusters.append(cluster)

    if env_address and default_address:  # RAY_ADDRESS matches none of this user's clusters on this machine.
        clusters.insert(0, FoundCluster(env_address))
    return clusters


def _roots_to_search(raylet: discovery.Raylet, temp_root: str) -> list[str]:
    """Return the directories under which a raylet counts if RAY_TMPDIR is set. A job ignores a long RAY_TMPDIR."""
    return discovery.job_directory_roots() if raylet.belongs_to_job() else [temp_root]


def ended_clusters() -> list[FoundCluster]:
    """Return this user's clusters that have shut down and left status files on this machine."""
    live_directories = {
        os.path.basename(raylet.ray_session_dir) for nodes in discovery.own_clusters().values() for raylet in nodes
    }
    clusters = []
    for ray_session_dir in discovery.ray_session_directories():
        has_ended = os.path.basename(ray_session_dir) not in live_directories
        if has_ended and is_own_folder(ray_session_dir) and status_files.belongs_to_user(ray_session_dir):
            clusters.append(FoundCluster(ray_session_dir=ray_session_dir))
    return clusters


@contextlib.contextmanager
def connected(address: str) -> Iterator[None]:
    """Connect to a cluster for the duration of the block. Raises `NoAnswerError` or `ConfigError`."""
    if address == address_from_env():
        check_address("RAY_ADDRESS", address)
    auth_mode = os.environ.get("RAY_AUTH_MODE")
    token = os.environ.get("RAY_AUTH_TOKEN")
    try:
        try:
            with check_cluster_access(address), ray_private.without_uv_upload():
                ray.init(address=address, log_to_driver=False, logging_level=logging.ERROR, namespace=_NAMESPACE)
        except (OSError, ValueError, RuntimeError) as error:  # RuntimeError means a Ray or Python version mismatch.
            ray.shutdown()
            label = f"RAY_ADDRESS={address}" if address == address_from_env() else address
            if isinstance(error, ConfigError):  # The message already says what to do.
                raise ConfigError(f"{label}: {error}") from error
            if str(error).startswith("Version mismatch"):  # Ray 2.60 lists the versions of both sides on several lines.
                mismatch = " ".join(str(error).split())
                raise ConfigError(f"{label}: {mismatch}. Install the cluster's versions here") from error
            hint = "" if discovery.raylets() else ". Only the cluster's nodes can connect, and this machine isn't one"
            raise NoAnswerError(f"{label}: no Ray cluster answers there: {error}{hint}") from error
        # Ray would print its messages about dead workers to stdout, amid the output of the subcommand.
        with ray_private.suppress_worker_death_messages():
            try:
                yield
            finally:
                ray.shutdown()
    finally:
        ray_private.set_credentials(mode=auth_mode, token=token)  # The next cluster may have another token, or none.


def _is_alive(pid: int) -> bool:
    fields = stat_fields(pid)
    return bool(fields) and fields[0] != b"Z"
