"""Connects the driver to an existing Ray cluster, or starts a private Ray instance.

`raylaunch run` and `elastic_launch` use the context manager `connected`, which also disconnects afterwards.
`raylaunch.run` uses `runner.connect`, which stays connected. Both rely on the helpers in the later sections of this
module, which check access to a cluster, start a private Ray instance, and upload local directories.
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
#: Arguments of `ray.init` that keep Ray quiet, because raylaunch shows the ranks' output and reports failures itself.
_QUIET_INIT_OPTIONS: Mapping[str, Any] = {"log_to_driver": False, "logging_level": logging.WARNING}
#: The keys of a runtime_env that may name local directories. Ray 2.60 uploads such directories only if they are part of
#: the job's runtime_env, which is passed to `ray.init`.
_JOB_LEVEL_KEYS = ("working_dir", "py_modules", "excludes")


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
    """Connect to Ray for the duration of the block, starting a private Ray instance if necessary.

    If the process is already connected, and neither `address` nor `standalone` is given, the connection is left as it
    is. Otherwise `ray.shutdown()` is called when the block exits.

    Args:
        address: The address of the cluster. It defaults to RAY_ADDRESS, and then to the user's cluster on this host.
        standalone: Whether to start a private Ray instance even if a cluster exists.
        cpus: The number of CPUs that the workers of one node need. A private instance declares at least this many.
        min_nodes: The number of nodes that the run needs.
        runtime_env: The workers' runtime_env, whose local directories are uploaded. See `with_uploaded_uris`.
        before_start: Called before a private instance starts. It may raise an error if the run can't work on this host.
        log: Called with messages for the user.

    Raises:
        ConfigError: The address is invalid or unsupported, or Ray can't upload `runtime_env`.
        ConnectionError: No cluster can be reached, or Ray can't start.
    """
    if ray.is_initialized() and address is None and not standalone:
        yield
        return

    setting_name = "--address"
    address = address or "auto"
    if address == "auto" and os.environ.get("RAY_ADDRESS"):
        setting_name = "RAY_ADDRESS"
        address = os.environ["RAY_ADDRESS"]

    options = dict(_QUIET_INIT_OPTIONS)
    job_env = {key: value for key, value in (runtime_env or {}).items() if key in _JOB_LEVEL_KEYS}
    if job_env:
        options["runtime_env"] = job_env

    # `ray.init` overwrites these variables (Ray 2.60).
    original_breakpoint = os.environ.get("PYTHONBREAKPOINT")
    original_auth_mode = os.environ.get("RAY_AUTH_MODE")

    use_private_ray = standalone or address == "local"  # For Ray, the address "local" means a new cluster.
    if use_private_ray:
        before_start()
    elif address != "auto":
        _join_given_cluster(setting_name, address, options)
    elif discovered_address := discovery.cluster_to_join(below=os.environ.get("RAY_TMPDIR")):
        _join_discovered_cluster(discovered_address, options, min_nodes)
    elif min_nodes > 1:
        message = (
            f"{discovery.NO_CLUSTER}, and the run needs {min_nodes} nodes: start this command on each node, with srun"
            " or with the same --rdzv-endpoint=HOST:PORT. Or start a cluster (`ray start --head` here, and the command"
            " that it prints on the other nodes), or give a cluster's address (--address, RAY_ADDRESS)"
        )
        raise ConnectionError(discovery.with_other_users_clusters(message))
    else:
        before_start()
        message = f"{discovery.NO_CLUSTER}: starting one for this run, as with --standalone"
        log(discovery.with_other_users_clusters(message))
        use_private_ray = True

    if use_private_ray:
        _start_standalone(cpus, options)
    if original_breakpoint is not None:  # The user's debugger takes precedence over Ray's.
        os.environ["PYTHONBREAKPOINT"] = original_breakpoint

    # Ray would print its cluster messages to stdout, amid the output of the ranks.
    with ray_private.suppress_worker_death_messages():
        try:
            yield
        finally:
            ray.shutdown()  # This call prints any pending messages, so they must still be suppressed here.
            if use_private_ray:  # The next cluster that this process connects to may not use tokens.
                ray_private.set_auth_mode(original_auth_mode)


def _join_given_cluster(setting_name: str, address: str, options: Mapping[str, Any]) -> None:
    """Connect to the address that the user has given in the flag or variable `setting_name`."""
    _check_address(setting_name, address)
    try:
        _join(address, options)
    except OSError as error:
        raise ConnectionError(f"{setting_name}={address}: no Ray cluster answers there: {error}") from error


def _join_discovered_cluster(address: str, options: Mapping[str, Any], min_nodes: int) -> None:
    """Connect to the cluster to which a raylet on this host belongs."""
    try:
        _join(address, options)
    except OSError as error:
        remedy = "Wait for its head node"
        if min_nodes == 1:
            remedy += ", or start another Ray with --standalone"
        raise ConnectionError(
            f"this machine belongs to the Ray cluster {address}, which doesn't answer: {error}. {remedy}"
        ) from error


def _start_standalone(min_cpus: int, options: Mapping[str, Any]) -> None:
    """Start a private Ray instance that is shielded from the signals that stop the driver.

    `ray.init` normally starts Ray in the driver's Unix process group (Ray 2.60). A signal to that group, from a closing
    terminal, `timeout` or a batch system, would kill Ray before the driver could stop the run. Ray's processes are
    therefore started in Unix sessions of their own. The kernel still kills them when the driver exits.
    """
    with ray_private.start_ray_in_new_sessions(), _translate_upload_errors(options.get("runtime_env", {})):
        try:
            start_private_ray(num_cpus=max(os.cpu_count() or 1, min_cpus), include_dashboard=False, **options)
        except OSError as error:  # Typical causes are permissions, a full disk, or a socket path that is too long.
            raise ConnectionError(
                f"Ray can't start on this machine: {error}. RAY_TMPDIR selects another directory for its files"
            ) from error


def _join(address: str, options: Mapping[str, Any]) -> None:
    """Connect to a running cluster with these options of `ray.init`. Raises OSError if the cluster doesn't answer."""
    check_listener(address)
    with check_cluster_access(address), _translate_upload_errors(options.get("runtime_env", {})):
        ray.init(address=address, **options)


def with_uploaded_uris(runtime_env: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Return a copy of a runtime_env with each local directory replaced by its URI (`connected` uploads it)."""
    if runtime_env is None:
        return None

    job_env: Mapping[str, Any] = ray.get_runtime_context().runtime_env
    actor_env = dict(runtime_env)
    actor_env.pop("excludes", None)
    for key in ("working_dir", "py_modules"):
        if key in actor_env and key in job_env:
            actor_env[key] = job_env[key]
    return actor_env


@contextlib.contextmanager
def _translate_upload_errors(job_env: Mapping[str, Any]) -> Iterator[None]:
    """Turn Ray's upload errors, such as the error for an oversized directory, into a `ConfigError`."""
    try:
        yield
    except (RuntimeError, ValueError) as error:
        if not job_env:
            raise
        raise ConfigError(f"runtime_env={job_env!r}: Ray can't upload it: {error}") from error


def _check_address(setting_name: str, address: str) -> None:
    """Raise `ConfigError` for an invalid address. Ray 2.60 would raise an obscure error or start a new cluster."""
    if address.startswith(("ray://", "http://", "https://")):
        kind = "a Ray Client address" if address.startswith("ray://") else "the address of Ray's dashboard"
        raise ConfigError(
            f"{setting_name}={address}: a run can't use {kind}, because the launcher must be in the cluster; use"
            f" `ray job submit --address {address} --working-dir . -- raylaunch run ...`"
        )

    host, _, port = address.rpartition(":")
    is_valid_port = re.fullmatch("[0-9]{1,5}", port) is not None and 1 <= int(port) <= 65535
    if not host or not is_valid_port:
        raise ConfigError(f"{setting_name}={address}: must be HOST:PORT, the address of the cluster's head, or auto")


def check_listener(address: str) -> None:
    """Raise `OSError` if nothing listens at an address. `ray.init` would retry for over five minutes (Ray 2.60)."""
    host, _, port = address.rpartition(":")

    if host and port.isdigit():
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT).close()


# -- checks before connecting ------------------------------------------------------------------------------------------
# The Ray cluster on this host may belong to another user or require a token. Without these checks, Ray 2.60 would fail
# without an explanation, abort the process, or hang.


@contextlib.contextmanager
def check_cluster_access(address: str) -> Iterator[None]:
    """Prepare for a `ray.init(address)` in the block, and turn access problems into a `ConfigError` with advice."""
    # Skip raylets in containers, whose paths refer to another file system.
    local_raylets = [raylet for raylet in raylets() if raylet.has_port_of(address) and _has_visible_socket(raylet)]
    if local_raylets:
        _check_user(local_raylets)
        _create_ray_log_directories(local_raylets)
    if "RAY_AUTH_MODE" not in os.environ and _requires_token(address):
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


def _requires_token(address: str) -> bool:
    """Return whether the current user's raylet for the cluster at `address` uses token authentication.

    `ray start` sets RAY_AUTH_MODE for Ray's own processes, but `ray.init` doesn't detect the setting (Ray 2.60).
    """
    for raylet in raylets():
        if raylet.is_own and raylet.has_port_of(address):
            with contextlib.suppress(psutil.Error):  # The raylet has exited.
                if raylet.process.environ().get("RAY_AUTH_MODE") == "token":
                    return True
    return False


# -- a private Ray instance --------------------------------------------------------------------------------------------
# If there is no cluster to connect to, the driver starts Ray with a single node. This instance never outlives the
# driver, so other drivers don't join it (see `discovery.py`).

#: Ray adds the value of this variable to the niceness of its workers. The default is 15.
_NICENESS_VARIABLE = "RAY_worker_niceness"

#: How many seconds Ray took to start. `take_start_seconds` resets the value.
_unreported_start_seconds = 0.0


def start_private_ray(**options: Any) -> None:
    """Start Ray and connect to it. `options` are passed to `ray.init`.

    As under torchrun, the workers have the priority of this process, unless the user has set another priority.
    """
    global _unreported_start_seconds  # noqa: PLW0603 - a process has only one connection to Ray
    started_at = time.monotonic()
    is_chosen_by_user = _NICENESS_VARIABLE in os.environ
    os.environ.setdefault(_NICENESS_VARIABLE, "0")
    try:
        ray.init(address="local", **options)
    finally:
        if not is_chosen_by_user:  # Ray's processes have inherited the variable.
            del os.environ[_NICENESS_VARIABLE]
    _unreported_start_seconds = time.monotonic() - started_at


def take_start_seconds() -> float:
    """Return how many seconds Ray took to start, and reset the value to 0, because only the first run had to wait."""
    global _unreported_start_seconds  # noqa: PLW0603 - see `start_private_ray`
    seconds = _unreported_start_seconds
    _unreported_start_seconds = 0.0
    return seconds


# -- uploads -----------------------------------------------------------------------------------------------------------
# Ray 2.60 uploads the local directories of a runtime_env only in `ray.init`, for the whole job. To let each run have
# its own runtime_env, raylaunch uploads the directories itself, and pins them so that Ray doesn't delete them.

#: How long a pin lasts, in seconds. Ray then deletes the upload, unless a job uses it.
PIN_SECONDS = 3600
#: The interval at which pins are renewed, in seconds. A node that joins days later still needs the upload.
PIN_INTERVAL = 120.0


def with_string_paths(runtime_env: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a copy of a runtime_env in which `Path` objects and modules are replaced by their paths as strings."""
    copy = dict(runtime_env or {})
    if "working_dir" in copy:
        copy["working_dir"] = _to_string_path(copy["working_dir"])
    if isinstance(copy.get("py_modules"), list):
        copy["py_modules"] = [_to_string_path(module) for module in copy["py_modules"]]
    return copy


@contextlib.contextmanager
def upload_runtime_env(runtime_env: Mapping[str, Any] | None) -> Iterator[dict[str, Any]]:
    """Upload the local directories of a runtime_env, and yield a copy that contains their URIs instead.

    The URIs remain valid until the block exits.

    Raises:
        ConfigError: The upload has failed.
    """
    local_env = with_string_paths(runtime_env)
    local_paths = [path for path in _package_paths(local_env) if "://" not in path]
    if not local_paths:
        yield local_env
        return

    path_list = ", ".join(local_paths)
    try:
        remote_env = ray_private.upload(local_env)
    except (ValueError, OSError, RuntimeError, ray.exceptions.RayError) as error:
        raise ConfigError(f"runtime_env: Ray can't upload {path_list}: {error}") from error
    if remote_env is None:
        raise ConfigError(f"runtime_env: can't upload {path_list}: pass it to ray.init(runtime_env=...) instead")

    new_uris = set(_package_paths(remote_env)) - set(_package_paths(local_env))
    stop_renewing = threading.Event()
    threading.Thread(target=_renew_pins, args=(new_uris, stop_renewing), name="raylaunch-uploads", daemon=True).start()
    try:
        yield remote_env
    finally:
        stop_renewing.set()


def _to_string_path(entry: Any) -> Any:
    """Return the path of a `Path` or a module. Other values, and packages with several paths, are left unchanged."""
    if isinstance(entry, ModuleType):
        paths = list(getattr(entry, "__path__", None) or [getattr(entry, "__file__", entry)])
        return paths[0] if len(paths) == 1 else entry
    return os.fspath(entry) if isinstance(entry, os.PathLike) else entry


def _package_paths(runtime_env: Mapping[str, Any]) -> list[str]:
    """Return the paths and URIs in the `working_dir` and `py_modules` of a runtime_env."""
    paths = [runtime_env.get("working_dir")]
    paths += runtime_env.get("py_modules") or ()
    return [path for path in paths if path]


def _renew_pins(uris: set[str], stop_renewing: threading.Event) -> None:
    """Renew the pins of uploads until the event is set. Ray's initial pin only lasts for ten minutes."""
    while not stop_renewing.wait(PIN_INTERVAL):
        for uri in uris:
            with contextlib.suppress(ConnectionError, ray.exceptions.RayError):  # Ray's GCS may be restarting.
                ray_private.pin_upload(uri, PIN_SECONDS)
