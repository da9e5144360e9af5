"""Connects a launcher to Ray: to a given cluster, to the user's cluster on this machine, or to a new one.

The later sections check that the cluster admits this process, start a private Ray, and upload a run's local folders.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from types import ModuleType
from typing import Any

import psutil
import ray
import ray.exceptions

from raylaunch import ray_private
from raylaunch.core.driver import discovery
from raylaunch.core.driver.discovery import Raylet, raylets
from raylaunch.core.system.paths import make_as_rays_user
from raylaunch.errors import ConfigError

#: Timeout for a TCP connection to the cluster's head, in seconds.
CONNECT_TIMEOUT = 5.0
#: Options that keep Ray quiet: the launcher itself shows the ranks' output and reports what happens.
_QUIET: Mapping[str, Any] = {"log_to_driver": False, "logging_level": logging.WARNING}
#: Keys of a runtime_env that may name local folders. Ray 2.60 uploads such folders only in ray.init, for the whole job.
_OF_THE_JOB = ("working_dir", "py_modules", "excludes")


@contextlib.contextmanager
def connected(
    address: str | None,
    *,
    standalone: bool,
    cpus: int,
    min_nodes: int,
    runtime_env: Mapping[str, Any] | None = None,
    before_start: Callable[[], None],
    log: Callable[[str], None],
) -> Iterator[None]:
    """Connect to Ray for the duration of the block. If this starts a new Ray, it ends with the block.

    Args:
        address: the cluster's address; None: the one in RAY_ADDRESS, or the user's cluster on this machine.
        standalone: start a new Ray with one node.
        cpus: the minimum number of CPUs of a new Ray's node: as many as the workers of one node need.
        min_nodes: how many nodes the run needs.
        runtime_env: the workers' runtime_env. Its local folders are uploaded. See `shipped`.
        before_start: called before this starts a new Ray. All workers will then run on this machine. It may raise.
        log: called with messages for the user.

    Raises:
        ConfigError: a run can't use this kind of `address`, or Ray can't upload `runtime_env`.
        ConnectionError: there is no cluster, or Ray can't start.
    """
    if ray.is_initialized() and address is None and not standalone:
        yield
        return
    name = "--address"
    where = address or "auto"
    if where == "auto" and os.environ.get("RAY_ADDRESS"):
        name = "RAY_ADDRESS"
        where = os.environ["RAY_ADDRESS"]
    own = standalone or where == "local"  # for Ray, "local" means a new cluster
    job_env = {key: value for key, value in (runtime_env or {}).items() if key in _OF_THE_JOB}
    options = {**_QUIET, **({"runtime_env": job_env} if job_env else {})}
    breakpoints, auth_mode = os.environ.get("PYTHONBREAKPOINT"), os.environ.get("RAY_AUTH_MODE")
    if own:
        before_start()
    elif where != "auto":
        _check_address(name, where)
        try:
            _join(where, options)
        except OSError as error:
            raise ConnectionError(f"{name}={where}: no Ray cluster answers there: {error}") from error
    elif found := discovery.cluster_to_join(below=os.environ.get("RAY_TMPDIR")):
        try:
            _join(found, options)
        except OSError as error:
            remedy = "Wait for its head node"
            if min_nodes == 1:
                remedy += ", or start another Ray with --standalone"
            raise ConnectionError(
                f"this machine belongs to the Ray cluster {found}, which doesn't answer: {error}. {remedy}"
            ) from error
    elif min_nodes > 1:
        message = (
            f"{discovery.NO_CLUSTER}, and the run needs {min_nodes} nodes: start one (`ray start --head` here, and the"
            " command that it prints on the other nodes), or give its address (--address, RAY_ADDRESS)"
        )
        raise ConnectionError(discovery.with_other_users_clusters(message))
    else:
        before_start()
        message = f"{discovery.NO_CLUSTER}: starting one for this run, as with --standalone"
        log(discovery.with_other_users_clusters(message))
        own = True
    if own:
        # ray.init (2.60) starts Ray's processes in the launcher's process group. Signals to the group, from a closing
        # terminal, `timeout` or a batch system, would end Ray before the launcher could stop the run. With their own
        # sessions Ray's processes get no such signals, and the kernel still ends them when the launcher ends.
        with ray_private.started_in_own_sessions(), _shipping(job_env):
            try:
                start_private_ray(num_cpus=max(os.cpu_count() or 1, cpus), include_dashboard=False, **options)
            except OSError as error:  # no permission, no space left, or a path that is too long for a socket
                raise ConnectionError(
                    f"Ray can't start on this machine: {error}. RAY_TMPDIR selects another folder for its files"
                ) from error
    if breakpoints is not None:  # Ray 2.60 has replaced it by its own debugger
        os.environ["PYTHONBREAKPOINT"] = breakpoints
    with ray_private.no_notices():  # Ray would print them to stdout, between the ranks' output
        try:
            yield
        finally:
            ray.shutdown()  # inside `no_notices`, because it prints the last ones
            if own:  # ray.init (2.60) has set it; the next cluster may use no tokens
                ray_private.set_auth_mode(auth_mode)


def _join(address: str, options: Mapping[str, Any]) -> None:
    """Connect to a running cluster with these options of `ray.init`. Raises OSError if the cluster doesn't answer."""
    check_listener(address)
    with admitted(address), _shipping(options.get("runtime_env", {})):
        ray.init(address=address, **options)


def shipped(runtime_env: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Return the runtime_env for actors: local folders are replaced by what `connected` has uploaded."""
    if runtime_env is None:
        return None
    where: Mapping[str, Any] = ray.get_runtime_context().runtime_env
    found = {key: where[key] for key in ("working_dir", "py_modules") if key in runtime_env and key in where}
    return {**{key: value for key, value in runtime_env.items() if key != "excludes"}, **found}


@contextlib.contextmanager
def _shipping(job_env: Mapping[str, Any]) -> Iterator[None]:
    """Turn Ray's upload errors, such as for a folder that is too large, into a `ConfigError`."""
    try:
        yield
    except (RuntimeError, ValueError) as error:
        if not job_env:
            raise
        raise ConfigError(f"runtime_env={job_env!r}: Ray can't upload it: {error}") from error


def _check_address(name: str, where: str) -> None:
    """Raise a `ConfigError` for an invalid address. ray.init (2.60) would fail unclearly or start a new cluster."""
    if where.startswith(("ray://", "http://", "https://")):
        kind = "a Ray Client address" if where.startswith("ray://") else "the address of Ray's dashboard"
        raise ConfigError(
            f"{name}={where}: a run can't use {kind}, because the launcher must be in the cluster; use"
            f" `ray job submit --address {where} --working-dir . -- raylaunch run ...`"
        )
    host, _, port = where.rpartition(":")
    if not (host and re.fullmatch("[0-9]{1,5}", port) and 0 < int(port) < 1 << 16):
        raise ConfigError(f"{name}={where}: must be HOST:PORT, the address of the cluster's head, or auto")


def check_listener(where: str) -> None:
    """Raise OSError if an address accepts no connection. ray.init (2.60) would try for more than five minutes."""
    host, _, port = where.rpartition(":")
    if host and port.isdigit():
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT).close()


# -- checks before connecting ------------------------------------------------------------------------------------------
# The Ray on this machine may belong to another user or require a token. Without these checks, Ray 2.60 gives no reason,
# aborts the process, or hangs.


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


# -- a private Ray -----------------------------------------------------------------------------------------------------
# If there is no cluster to connect to, the driver starts a Ray with one node. Such a Ray ends with the process at the
# latest, so other launchers don't join it (see `discovery.py`).

#: Ray adds the value of this variable to the niceness of its workers. The default is 15.
_NICENESS = "RAY_worker_niceness"

#: The duration of Ray's start in seconds, until a run has counted it.
_uncounted_seconds = 0.0


def start_private_ray(**options: Any) -> None:
    """Start Ray and connect to it. `options` are passed to `ray.init`.

    As under torchrun, the workers have the priority of this process, unless the user has set another priority.
    """
    global _uncounted_seconds  # noqa: PLW0603 - a process has only one connection to Ray
    began = time.monotonic()
    is_chosen_by_user = _NICENESS in os.environ
    os.environ.setdefault(_NICENESS, "0")
    try:
        ray.init(address="local", **options)
    finally:
        if not is_chosen_by_user:  # Ray's processes have inherited the variable.
            del os.environ[_NICENESS]
    _uncounted_seconds = time.monotonic() - began


def take_start_seconds() -> float:
    """Return the duration of Ray's start to the first caller, and 0 afterwards. Only the first run has waited."""
    global _uncounted_seconds  # noqa: PLW0603 - see `start_private_ray`
    seconds = _uncounted_seconds
    _uncounted_seconds = 0.0
    return seconds


# -- uploads -----------------------------------------------------------------------------------------------------------
# Ray 2.60 uploads the local folders of a runtime_env only for a whole job, in `ray.init`. A run uploads its own.

#: The cluster deletes an upload this many seconds after its last pin, unless a job uses it.
PIN_SECONDS = 3600
#: Interval between the pins, in seconds. A node that joins after days still needs the upload.
PIN_INTERVAL = 120.0


def with_paths(runtime_env: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a copy of a runtime_env in which `Path` objects and imported modules are strings."""
    copy = dict(runtime_env or {})
    if "working_dir" in copy:
        copy["working_dir"] = _path(copy["working_dir"])
    if isinstance(copy.get("py_modules"), list):
        copy["py_modules"] = [_path(module) for module in copy["py_modules"]]
    return copy


@contextlib.contextmanager
def uploaded(runtime_env: Mapping[str, Any] | None) -> Iterator[dict[str, Any]]:
    """Yield a runtime_env with URIs in place of local paths. They stay valid in the block. Raises `ConfigError`."""
    given = with_paths(runtime_env)
    local = [path for path in _packages(given) if "://" not in path]
    if not local:
        yield given
        return
    try:
        remote = ray_private.upload(given)
    except (ValueError, OSError, RuntimeError, ray.exceptions.RayError) as error:
        raise ConfigError(f"runtime_env: Ray can't upload {', '.join(local)}: {error}") from error
    if remote is None:
        raise ConfigError(f"runtime_env: can't upload {', '.join(local)}: pass it to ray.init(runtime_env=...) instead")
    uris = set(_packages(remote)) - set(_packages(given))
    ended = threading.Event()
    threading.Thread(target=_keep, args=(uris, ended), name="raylaunch-uploads", daemon=True).start()
    try:
        yield remote
    finally:
        ended.set()


def _path(entry: Any) -> Any:
    if isinstance(entry, ModuleType):
        paths = list(getattr(entry, "__path__", None) or [getattr(entry, "__file__", entry)])
        return paths[0] if len(paths) == 1 else entry
    return os.fspath(entry) if isinstance(entry, os.PathLike) else entry


def _packages(runtime_env: Mapping[str, Any]) -> list[str]:
    return [path for path in (runtime_env.get("working_dir"), *(runtime_env.get("py_modules") or ())) if path]


def _keep(uris: set[str], ended: threading.Event) -> None:
    """Pin uploads until the event is set. Ray's own pin lasts for ten minutes."""
    while not ended.wait(PIN_INTERVAL):
        for uri in uris:
            with contextlib.suppress(ConnectionError, ray.exceptions.RayError):  # the control store may be restarting
                ray_private.pin_upload(uri, PIN_SECONDS)
