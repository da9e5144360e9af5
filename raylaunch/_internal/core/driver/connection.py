"""Connects the driver to an existing Ray cluster, or starts a private Ray instance.

`raylaunch.run`, `elastic_launch`, `ElasticLauncher` and `raylaunch run` all call `connect`. The later sections of this
module check access to a cluster, start a private Ray instance, and upload local directories.
"""

from __future__ import annotations

import contextlib
import glob
import logging
import math
import os
import random
import re
import shlex
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures
from types import ModuleType
from typing import Any

import psutil
import ray
import ray.exceptions

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.driver.console_logging import announcing_wait
from raylaunch._internal.core.driver.discovery import Raylet, raylets
from raylaunch._internal.core.system import auth_token, own_ray
from raylaunch._internal.core.system.background import restart_thread_after_errors
from raylaunch._internal.core.system.cgroups import usable_cpus
from raylaunch._internal.core.system.paths import make_as_rays_user
from raylaunch._internal.core.system.ray_limits import object_store_bytes, save_address_space
from raylaunch._internal.core.system.temporary_env import environment, set_environment
from raylaunch._internal.core.system.user_forks import restore_in_forks
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import checked_working_directory, require_utf8
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.private_apis import ray_private

logger = logging.getLogger("raylaunch")

#: Timeout for a TCP connection to the cluster's head, in seconds.
CONNECT_TIMEOUT = 5.0
#: Several threads may start runs at once, and `ray.is_initialized` is true before `ray.init` has finished (Ray 2.60).
_CONNECTION_LOCK = threading.RLock()
#: The connections that `connect` has opened, each with the earlier value of RAY_AUTH_MODE.
_own_connections: dict[tuple[str, str], str | None] = {}


@contextlib.contextmanager
def _one_thread_at_a_time() -> Iterator[None]:
    with _CONNECTION_LOCK:
        yield


@contextlib.contextmanager
def _preserving_random_state() -> Iterator[None]:
    """Restore Python's global generator, from which Ray 2.60 draws its ports. The program may have seeded it."""
    state = random.getstate()
    try:
        yield
    finally:
        random.setstate(state)


@_one_thread_at_a_time()
def connect(
    options: Options,
    *,
    address: str | None = None,
    may_search: bool = True,
    before_start: Callable[[], None] = lambda: None,
    log_to_driver: bool = True,
) -> None:
    """Connect to Ray, and start a private Ray instance if there is no cluster. The process stays connected.

    Without an `address`, an existing connection is left as it is.

    Args:
        options: The options of the run. A private instance declares enough CPUs for the run's workers.
        address: As for `ray.init`: HOST:PORT, "auto" for the user's cluster on this host, or "local" for a private
            instance. The default is RAY_ADDRESS, then the user's cluster on this host, and then a private instance.
        may_search: Whether the default includes the user's cluster on this host.
        before_start: Called before a private instance starts. It may raise an error if the run can't work on this host.
        log_to_driver: Whether Ray shows the output of the program's own tasks and actors.

    Raises:
        ConfigError: The address is invalid or unsupported, or the cluster refuses this user.
        ConnectionError: No cluster can be reached, or Ray can't start.
    """
    if ray.util.client.ray.is_connected():
        raise ConfigError(
            "a run can't use a Ray Client address (ray://), because its driver must be in the cluster; use"
            " `ray job submit --working-dir . -- python your_script.py`, with no address in the script's ray.init"
        )
    if ray.is_initialized() and address is None:
        return

    require_utf8([*sys.argv, checked_working_directory(), *map(os.path.realpath, sys.argv[:1])])
    setting_name, address = discovery.requested_address(address)
    init_options = {"log_to_driver": log_to_driver, "logging_level": logging.WARNING}
    original_breakpoint = os.environ.get("PYTHONBREAKPOINT")
    original_auth_mode = os.environ.get("RAY_AUTH_MODE")
    original_handler = signal.getsignal(signal.SIGTERM)
    spec = options.spec("")
    found_address = discovery.cluster_to_join(below=os.environ.get("RAY_TMPDIR")) if address in ("", "auto") else ""

    if address == "local":
        before_start()
        _start_private_ray(spec, init_options)
    elif address not in ("", "auto"):
        check_address(setting_name, address)
        advice = f"Correct {setting_name}, or leave it out to run on this machine"
        _join(address, init_options, origin=f"{setting_name}={address}", advice=advice)
    elif found_address and (address == "auto" or (may_search and is_usable(found_address))):
        advice = "Wait for its head node, or set RAY_ADDRESS=local to run on this machine alone"
        _join(found_address, init_options, origin=f"this machine's Ray belongs to {found_address}", advice=advice)
    elif address == "auto":
        advice = f"Start one with `ray start --head`, or leave out {setting_name}"
        message = f"{setting_name}=auto: {discovery.NO_CLUSTER}. {advice}"
        raise ConnectionError(discovery.with_other_users_clusters(message))
    else:
        before_start()
        _check_without_cluster(min_nodes=1 if options.workers_per_node is None else spec.bounds.min_units)
        _start_private_ray(spec, init_options)

    _own_connections[_connection_id()] = original_auth_mode
    # `ray.init` has replaced the program's debugger and its handler of SIGTERM by Ray's (Ray 2.60).
    set_environment({"PYTHONBREAKPOINT": original_breakpoint})
    if callable(original_handler) and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, original_handler)
    restore_in_forks(signal.SIGTERM, original_handler)


def connect_launcher(options: Options, *, endpoint: str, max_nodes: int) -> None:
    """Connect like `connect`, for a program that may expect to meet its copies on other hosts at torch's `endpoint`.

    Raises:
        ConfigError: The program expects other hosts, but the user has named no cluster.
    """
    host = endpoint.rpartition(":")[0] or endpoint
    expects_other_hosts = max_nodes > 1 and host not in ("", "localhost", "127.0.0.1", "[::1]")

    def refuse_to_train_alone() -> None:
        if expects_other_hosts:
            raise ConfigError(
                f"the nodes are meant to meet at {endpoint}, but no Ray cluster is named, so each node would train"
                " alone. If the nodes share a cluster, start this program once, with RAY_ADDRESS=auto. Otherwise,"
                f" start it on each node with `raylaunch cluster --rdzv-endpoint={shlex.quote(endpoint)} --"
                " python PROGRAM`"
            )

    # A cluster that is merely found on this host may be a platform's own Ray.
    connect(options, may_search=not expects_other_hosts, before_start=refuse_to_train_alone)


def _connection_id() -> tuple[str, str]:
    context = ray.get_runtime_context()
    return context.get_session_name(), context.get_job_id()


def is_own_connection() -> bool:
    """Return whether a run has opened the connection to Ray, rather than the program's own `ray.init`."""
    return ray.is_initialized() and _connection_id() in _own_connections


def close_own_connection() -> None:
    """Disconnect from Ray if a run has opened the connection. A connection that the program has opened stays."""
    if is_own_connection():
        original_auth_mode = _own_connections.pop(_connection_id())
        ray.shutdown()
        ray_private.set_auth_mode(original_auth_mode)


@contextlib.contextmanager
def disconnecting() -> Iterator[None]:
    """Close the connection that the block opens. Meanwhile, Ray prints no messages amid the output of the ranks."""
    if ray.is_initialized():
        yield
        return

    original_auth_mode = os.environ.get("RAY_AUTH_MODE")  # `ray.init` overwrites this variable (Ray 2.60).
    with ray_private.suppress_worker_death_messages():
        try:
            yield
        finally:
            had_private_ray = ray_private.has_private_ray()
            ray.shutdown()  # This call prints any pending messages, so they must still be suppressed here.
            if had_private_ray:  # The next cluster that this process connects to may not use tokens.
                ray_private.set_auth_mode(original_auth_mode)


def _check_without_cluster(*, min_nodes: int) -> None:
    """Refuse a run that needs a cluster, and warn if the user may not expect the run to stay on this host."""
    if min_nodes > 1:
        message = (
            f"{discovery.NO_CLUSTER}, and the run needs {min_nodes} nodes: start `raylaunch run` or `raylaunch cluster`"
            " on each node, with srun or with the same --rdzv-endpoint=HOST:PORT. Or start a cluster"
            " (`ray start --head` here, and the command that it prints on the other nodes), or set RAY_ADDRESS"
        )
        raise ConnectionError(discovery.with_other_users_clusters(message))
    if advice := discovery.describe_other_users_clusters():
        logger.warning("%s: starting one for this program. %s", discovery.NO_CLUSTER, advice)


@_preserving_random_state()
def _join(address: str, init_options: Mapping[str, Any], *, origin: str, advice: str) -> None:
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


# -- checks before connecting ------------------------------------------------------------------------------------------
# The Ray cluster on this host may belong to another user or require a token. Without these checks, Ray 2.60 would fail
# without an explanation, abort the process, or hang.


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
    job's cluster also has a token of its own.
    """
    for raylet in raylets():
        if raylet.is_own and raylet.has_port_of(address):
            with contextlib.suppress(psutil.Error):  # The raylet has exited.
                environ = raylet.process.environ()
                if raylet.belongs_to_job():
                    ray_private.set_credentials(mode=environ.get("RAY_AUTH_MODE"), token=environ.get("RAY_AUTH_TOKEN"))
                elif environ.get("RAY_AUTH_MODE") == "token" and "RAY_AUTH_MODE" not in os.environ:
                    ray_private.use_own_token()


# -- a private Ray instance --------------------------------------------------------------------------------------------
# If there is no cluster to connect to, the driver starts Ray with a single node. This instance never outlives the
# driver, so other drivers don't join it (see `discovery.py`).

#: The names of the Ray sessions that `_start_private_ray` has started.
_own_sessions: set[str] = set()
#: How many seconds Ray took to start. `take_start_seconds` resets the value.
_uncounted_start_seconds = 0.0


@_preserving_random_state()
def _start_private_ray(spec: RunSpec, init_options: Mapping[str, Any]) -> None:
    """Start a private Ray instance that is shielded from the signals that stop the driver, and connect to it.

    `ray.init` normally starts Ray in the driver's Unix process group (Ray 2.60). A signal to that group, from a closing
    terminal, `timeout` or a batch system, would kill Ray before the driver could stop the run. Ray's processes are
    therefore started in Unix sessions of their own. The kernel still kills them when the driver exits.
    """
    global _uncounted_start_seconds  # noqa: PLW0603 - a process has only one connection to Ray
    started_at = time.monotonic()
    auth_token.provide_token(has_followers=False)
    outage_variables = own_ray.outage_variables(own_ray.outage_seconds(spec.timeouts.unreachable))

    def start() -> None:
        with (
            own_ray.starting(own_ray.VARIABLES | outage_variables | save_address_space()),
            ray_private.start_ray_in_new_sessions(),
            ray_private.supervise_raylet_start(),
            ray_private.on_loopback(),
            # This variable has the same effect in Ray's own processes.
            environment({"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}),
            ray_private.without_uv_upload(),
            # The runtime_env of a Ray job refers to packages that only the job's cluster has.
            environment({discovery.RAY_JOB_CONFIG: None}),
        ):
            ray.init(
                address="local",
                num_cpus=cpus_to_declare(spec),
                object_store_memory=object_store_bytes(),
                _temp_dir=own_ray.make_temp_dir(),
                **own_ray.HEAD_OPTIONS,
                **init_options,
            )

    try:
        with announcing_wait("Ray to start on this machine"):
            _call_in_lasting_thread(start)
    except ConnectionError:  # The message already has the reason.
        raise
    except OSError as error:  # Typical causes are permissions, a full disk, or a socket path that is too long.
        raise ConnectionError(
            f"Ray can't start on this machine: {error}. RAY_TMPDIR selects another directory for its files. Choose one"
            f" that has mode 700, and a path of at most {own_ray.MAX_TEMP_ROOT_LENGTH} characters"
        ) from error
    _uncounted_start_seconds = time.monotonic() - started_at
    _own_sessions.add(ray.get_runtime_context().get_session_name())


def _call_in_lasting_thread(function: Callable[[], None]) -> None:
    """Call a function in a thread that lasts as long as this process, and wait for the call.

    Linux kills Ray's processes when the thread that has started them exits (PR_SET_PDEATHSIG, Ray 2.60).
    """
    if threading.current_thread() is threading.main_thread():
        function()
        return

    outcome: futures.Future[None] = futures.Future()

    def call_and_stay() -> None:
        try:
            function()
        except BaseException as error:  # The waiting thread raises the error.
            outcome.set_exception(error)
        else:
            outcome.set_result(None)
            threading.Event().wait()

    # The name must not begin with "raylaunch-", because `LocalCluster` waits for such threads.
    threading.Thread(target=call_and_stay, name="parent of Ray", daemon=True).start()
    outcome.result()


def fitting_worker_resources(spec: RunSpec) -> dict[str, float]:
    """Return the resources of each worker, with fewer CPUs if a private Ray instance was started for a smaller run.

    A node's CPUs can't change, and without the earlier run, the instance would have declared enough CPUs.
    """
    if ray.get_runtime_context().get_session_name() not in _own_sessions:
        return spec.resources_per_worker
    declared_cpus = ray.cluster_resources().get("CPU", 0.0)
    needed_cpus = cpus_to_declare(spec)
    if "CPU" not in spec.resources_per_worker or not 0 < declared_cpus < needed_cpus:
        return spec.resources_per_worker
    # The share is rounded down, because Ray counts resources in fixed steps.
    share = math.floor(spec.resources_per_worker["CPU"] * declared_cpus / needed_cpus * 1000) / 1000
    return {**spec.resources_per_worker, "CPU": share}


def cpus_to_declare(spec: RunSpec) -> int:
    """Return the number of CPUs that this process may use, or more if the run couldn't start or use all GPUs otherwise.

    torchrun starts any number of workers on a machine. Ray only counts CPUs, so a node can declare more than it has.
    """
    gpu_count = len(glob.glob("/dev/nvidia[0-9]*"))
    worker_count = max(spec.bounds.min_workers, min(spec.bounds.max_workers, gpu_count))
    needed_cpus = math.ceil(worker_count * spec.resources_per_worker.get("CPU", 0.0))
    return max(usable_cpus(), needed_cpus)


def take_start_seconds() -> float:
    """Return how many seconds Ray took to start, and reset the value to 0, because only the first run had to wait."""
    global _uncounted_start_seconds  # noqa: PLW0603 - see `_start_private_ray`
    seconds = _uncounted_start_seconds
    _uncounted_start_seconds = 0.0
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
    for key in copy.keys() & {"working_dir", "pip", "uv", "conda"}:
        copy[key] = _to_string_path(copy[key])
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
    """Return a path or a module's path as Ray needs it. Other values and packages with several paths stay as is."""
    if isinstance(entry, ModuleType):
        paths = list(getattr(entry, "__path__", None) or [getattr(entry, "__file__", entry)])
        return paths[0] if len(paths) == 1 else entry
    # Ray 2.60 decodes a file:// URL itself, but doesn't expand "~".
    return os.path.expanduser(entry) if isinstance(entry, (str, os.PathLike)) else entry


def _package_paths(runtime_env: Mapping[str, Any]) -> list[str]:
    paths = [runtime_env.get("working_dir")]
    paths += runtime_env.get("py_modules") or ()
    return [path for path in paths if path]


@restart_thread_after_errors
def _renew_pins(uris: set[str], stop_renewing: threading.Event) -> None:
    """Renew the pins of uploads until the event is set. Ray's initial pin only lasts for ten minutes."""
    while not stop_renewing.wait(PIN_INTERVAL):
        for uri in uris:
            with contextlib.suppress(ConnectionError, ray.exceptions.RayError):  # Ray's GCS may be restarting.
                ray_private.pin_upload(uri, PIN_SECONDS)
