"""Chooses between joining a Ray cluster (`joining.py`) and starting a private Ray instance (`private_ray.py`).

`raylaunch.run`, `elastic_launch`, `ElasticLauncher` and `raylaunch run` all call `connect`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import random
import shlex
import signal
import sys
import threading
from collections.abc import Callable, Iterator

import ray
import ray.exceptions

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.driver.joining import check_address, is_usable, join
from raylaunch._internal.core.driver.private_ray import start_private_ray
from raylaunch._internal.core.system.temporary_env import set_environment
from raylaunch._internal.core.system.user_forks import restore_in_forks
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import checked_working_directory, require_utf8
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.private_apis import ray_private

logger = logging.getLogger("raylaunch")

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

    with _preserving_random_state():
        if address == "local":
            before_start()
            start_private_ray(spec, init_options)
        elif address not in ("", "auto"):
            check_address(setting_name, address)
            advice = f"Correct {setting_name}, or leave it out to run on this machine"
            join(address, init_options, origin=f"{setting_name}={address}", advice=advice)
        elif found_address and (address == "auto" or (may_search and is_usable(found_address))):
            advice = "Wait for its head node, or set RAY_ADDRESS=local to run on this machine alone"
            join(found_address, init_options, origin=f"this machine's Ray belongs to {found_address}", advice=advice)
        elif address == "auto":
            advice = f"Start one with `ray start --head`, or leave out {setting_name}"
            message = f"{setting_name}=auto: {discovery.NO_CLUSTER}. {advice}"
            raise ConnectionError(discovery.with_other_users_clusters(message))
        else:
            before_start()
            _check_without_cluster(min_nodes=1 if options.workers_per_node is None else spec.bounds.min_units)
            start_private_ray(spec, init_options)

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
