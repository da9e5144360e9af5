"""Starts Ray with a single node, if the driver has no cluster to connect to.

This instance never outlives the driver, so other drivers don't join it (see `discovery.py`).
"""

from __future__ import annotations

import contextlib
import glob
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures
from typing import Any

import ray
import ray.exceptions
import ray.util

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.driver.console_logging import announcing_wait
from raylaunch._internal.core.system import auth_token, own_ray
from raylaunch._internal.core.system.cgroups import usable_cpus
from raylaunch._internal.core.system.ray_limits import object_store_bytes, save_address_space
from raylaunch._internal.core.system.temporary_env import environment
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.private_apis import ray_private

#: The names of the Ray sessions that `start_private_ray` has started.
_own_sessions: set[str] = set()
#: How many seconds Ray took to start. `take_start_seconds` resets the value.
_uncounted_start_seconds = 0.0


def start_private_ray(spec: RunSpec, init_options: Mapping[str, Any]) -> None:
    """Start a private Ray instance that is shielded from the signals that stop the driver, and connect to it.

    `ray.init` normally starts Ray in the driver's Unix process group (Ray 2.60). A signal to that group, from a closing
    terminal, `timeout` or a batch system, would kill Ray before the driver could stop the run. Ray's processes are
    therefore started in Unix sessions of their own. The kernel still kills them when the driver exits.
    """
    global _uncounted_start_seconds  # noqa: PLW0603 - a process has only one connection to Ray
    started_at = time.monotonic()
    auth_token.provide_token(has_followers=False)
    if not auth_token.is_disabled():
        ray_private.set_auth_mode("token")  # Ray 2.60 does this by itself, but Ray 2.55 doesn't.
    outage_variables = own_ray.outage_variables(own_ray.outage_seconds(spec.timeouts.unreachable))

    def start() -> None:
        with (
            own_ray.starting(own_ray.VARIABLES | outage_variables | save_address_space()),
            ray_private.start_ray_in_new_sessions(),
            ray_private.supervise_raylet_start(),
            off_the_network(),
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


@contextlib.contextmanager
def off_the_network() -> Iterator[None]:
    """Let Ray use the loopback address during the block, in this process and in the processes that it starts.

    On a host with only IPv6, Ray 2.60 takes ::1 for loopback. Its exporter of metrics can bind only IPv4 addresses, and
    the exporter's failure would end the whole node. So the metrics are turned off there.
    """
    with ray_private.on_loopback():
        is_ipv6 = ":" in ray.util.get_node_ip_address()
        metrics = {"RAY_enable_metrics_collection": "0"} if is_ipv6 else {}
        with environment({"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", **metrics}):
            yield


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
    global _uncounted_start_seconds  # noqa: PLW0603 - see `start_private_ray`
    seconds = _uncounted_start_seconds
    _uncounted_start_seconds = 0.0
    return seconds
