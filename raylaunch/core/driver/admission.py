"""Checks before connecting to Ray: the Ray on this machine may belong to another user or require a token.

Without these checks, Ray 2.60 gives no reason, aborts the process, or hangs.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

import psutil

from raylaunch import ray_private
from raylaunch.core.driver.discovery import Raylet, raylets
from raylaunch.core.system.paths import make_as_rays_user
from raylaunch.errors import ConfigError


@contextlib.contextmanager
def admitted(address: str) -> Iterator[None]:
    """Raise a `ConfigError` with a remedy if the block can't connect to the cluster at `address` with ray.init."""
    # A raylet in a container may use another file system.
    nodes = [raylet for raylet in raylets() if raylet.has_port_of(address) and _has_visible_socket(raylet)]
    if nodes:
        _check_user(nodes)
        _prepare_logs(nodes)
    if "RAY_AUTH_MODE" not in os.environ and _wants_token(address):
        ray_private.use_own_token()
    try:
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
    """Return whether a raylet's socket exists here, and belongs to the raylet's user, as does its session folder."""
    try:
        return os.lstat(raylet.socket).st_uid == os.lstat(raylet.session).st_uid == raylet.uid
    except OSError:
        return False


def _check_user(nodes: list[Raylet]) -> None:
    """Raise a `ConfigError` if Ray belongs to another user: this process can't write to its sockets."""
    if any(os.access(raylet.socket, os.W_OK) for raylet in nodes):
        return
    owner = nodes[0].uid
    raise ConfigError(
        f"the Ray on this machine belongs to the user with the id {owner}, and this process runs as {os.geteuid()}."
        " Only that user and root can connect. Start this program as that user or by `ray job submit`, or set"
        " RAY_ADDRESS=local to start your own Ray"
    )


def _prepare_logs(nodes: list[Raylet]) -> None:
    """Create folders for Ray's logs that belong to Ray's user. Otherwise a driver that runs as root creates them.

    Ray's workers (2.60) crash if they can't write there, and ray.init then waits for them forever.
    """
    for session in {raylet.session for raylet in nodes}:
        logs = (os.path.join(session, "logs", name) for name in ("events", "export_events", "raylaunch"))
        make_as_rays_user(session, *logs)


def _wants_token(address: str) -> bool:
    """Return whether the current user has started this machine's node of a cluster with a token.

    `ray start` (2.60) then sets RAY_AUTH_MODE for Ray's processes, but ray.init doesn't find out.
    """
    for raylet in raylets():
        if raylet.is_own and raylet.has_port_of(address):
            with contextlib.suppress(psutil.Error):  # The raylet has ended.
                if raylet.process.environ().get("RAY_AUTH_MODE") == "token":
                    return True
    return False
