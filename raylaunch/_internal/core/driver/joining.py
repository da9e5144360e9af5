"""Connects the driver, or a subcommand, to a running Ray cluster.

The Ray cluster on this host may belong to another user or require a token. Without the checks in this module, Ray 2.60
would fail without an explanation, abort the process, or hang.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import shlex
import socket
from collections.abc import Iterator, Mapping
from typing import Any

import ray
import ray.exceptions

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.driver.console_logging import announcing_wait
from raylaunch._internal.core.driver.discovery import Raylet, raylets
from raylaunch._internal.core.system.env import LOCAL_CLUSTER
from raylaunch._internal.core.system.paths import make_as_rays_user
from raylaunch._internal.core.system.procfs import environ_of
from raylaunch._internal.core.system.temporary_env import environment
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.private_apis import ray_private

logger = logging.getLogger("raylaunch")

#: Timeout for a TCP connection to the cluster's head, in seconds.
CONNECT_TIMEOUT = 5.0


def join(address: str, init_options: Mapping[str, Any], *, origin: str, advice: str) -> None:
    """Connect to a running cluster. For the error's message, `origin` says where the address comes from."""
    # Ray 2.60 exports a process's gauges every 10 s, but `ray job stop` kills the driver after 3 s. Prometheus would
    # never see that the run is stopping, and would take it for a run that has vanished.
    variables = {"RAY_metrics_report_interval_ms": "1000"} if discovery.ray_job_id(os.environ) else {}
    try:
        with (
            check_cluster_access(address),
            announcing_wait(f"the connection to Ray at {address}"),
            environment(variables),
        ):
            ray.init(address=address, **init_options)
    except OSError as error:
        raise ConnectionError(f"{origin}: no Ray cluster answers there: {error}. {advice}") from error


def check_address(setting_name: str, address: str) -> None:
    """Raise `ConfigError` for an invalid address. Ray 2.60 would raise an obscure error or start a new cluster."""
    if address.startswith(("ray://", "http://", "https://")):
        kind = "a Ray Client address" if address.startswith("ray://") else "the address of Ray's dashboard"
        raise ConfigError(
            f"{setting_name}={address}: raylaunch can't use {kind}, because it must run on a node of the cluster; use"
            f" `ray job submit --address {shlex.quote(address)} --working-dir . -- COMMAND`, or omit {setting_name} on"
            " a node"
        )

    host, _, port = address.rpartition(":")
    is_valid_port = re.fullmatch("[0-9]{1,5}", port) is not None and 1 <= int(port) <= 65535
    if not host or not is_valid_port:
        raise ConfigError(f"{setting_name}={address}: must be HOST:PORT, the address of the cluster's head, or auto")


def _check_listener(address: str) -> None:
    """Raise `OSError` if nothing listens at an address. `ray.init` would retry for over five minutes (Ray 2.60)."""
    host, _, port = address.rpartition(":")

    if host and port.isdigit():
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT).close()


def is_usable(address: str) -> bool:
    """Return whether this process can join a cluster that it has found on this host. If it can't, log the reason."""
    try:
        with check_cluster_access(address):
            ray_private.check_token_and_versions(address)
    except (OSError, RuntimeError, ray.exceptions.RayError) as error:
        reason = " ".join(str(error).split())
        logger.warning("skipping this machine's Ray at %s (RAY_ADDRESS=auto insists on it): %s", address, reason)
        return False
    return True


@contextlib.contextmanager
def check_cluster_access(address: str) -> Iterator[None]:
    """Prepare for a `ray.init(address)` in the block, and turn access problems into a `ConfigError` with advice.

    Raises:
        OSError: Nothing listens at the address.
    """
    _check_listener(address)

    # Skip raylets in containers, whose paths refer to another file system.
    local_raylets = [raylet for raylet in raylets() if raylet.has_port_of(address) and _has_visible_socket(raylet)]
    if local_raylets:
        _check_user(local_raylets)
        _create_ray_log_directories(local_raylets)
    _adopt_credentials(address)

    loopback_hosts = ("127.0.0.1:", "[::1]:", "localhost:")
    is_on_loopback = address.startswith(loopback_hosts) and any(
        raylet.address.startswith(loopback_hosts) for raylet in local_raylets
    )
    try:
        with ray_private.on_loopback() if is_on_loopback else contextlib.nullcontext():
            yield
    except ConnectionError as error:
        if "InvalidAuthToken" not in str(error.__cause__):
            raise
        raise ConfigError(
            f"{error}: the cluster requires a token, and this process has none or a wrong one. Copy ~/.ray/auth_token"
            " from the user who started the cluster's head, and set RAY_AUTH_MODE=token. If RAY_AUTH_TOKEN or"
            " RAY_AUTH_TOKEN_PATH is set, Ray uses that instead of the file"
        ) from error


def _has_visible_socket(raylet: Raylet) -> bool:
    """Return whether a raylet's socket and Ray's session directory both exist and belong to the raylet's user."""
    try:
        return os.lstat(raylet.socket).st_uid == os.lstat(raylet.ray_session_dir).st_uid == raylet.uid
    except OSError:
        return False


def _check_user(local_raylets: list[Raylet]) -> None:
    """Raise `ConfigError` if this process can't write to any raylet's socket, because Ray belongs to another user."""
    if any(os.access(raylet.socket, os.W_OK) for raylet in local_raylets):
        return
    owner = local_raylets[0].uid
    raise ConfigError(
        f"the Ray on this machine belongs to the user with the id {owner}, and this process runs as {os.geteuid()}."
        " Only that user and root can connect. Start this program as that user or by `ray job submit`, or set"
        " RAY_ADDRESS=local to start your own Ray"
    )


def _create_ray_log_directories(local_raylets: list[Raylet]) -> None:
    """Create Ray's log directories with Ray's user as their owner.

    A driver that runs as root would otherwise create them with root as their owner. Ray's workers would then crash
    because they can't write their logs, and `ray.init` would wait for them forever (Ray 2.60).
    """
    for ray_session_dir in {raylet.ray_session_dir for raylet in local_raylets}:
        logs = (os.path.join(ray_session_dir, "logs", name) for name in ("events", "export_events", "raylaunch"))
        make_as_rays_user(ray_session_dir, *logs)


def _adopt_credentials(address: str) -> None:
    """Authenticate in the same way as the current user's raylet for the cluster at `address`.

    `ray start` sets RAY_AUTH_MODE for Ray's own processes, but `ray.init` doesn't detect the setting (Ray 2.60). A
    job's cluster and a `LocalCluster` also have tokens of their own.
    """
    for raylet in raylets():
        if raylet.is_own and raylet.has_port_of(address) and (environ := environ_of(raylet.process.pid)):
            if raylet.belongs_to_job() or LOCAL_CLUSTER in environ:
                ray_private.set_credentials(mode=environ.get("RAY_AUTH_MODE"), token=environ.get("RAY_AUTH_TOKEN"))
            elif environ.get("RAY_AUTH_MODE") == "token" and "RAY_AUTH_MODE" not in os.environ:
                ray_private.use_own_token()
