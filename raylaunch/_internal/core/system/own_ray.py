"""The settings of every Ray that raylaunch starts: a driver's private instance, a job's nodes, and a `LocalCluster`.

Ray's defaults suit a shared cluster that runs many short tasks. A Ray that exists for one training run should be as
unobtrusive as torchrun: it contacts no outside address, and its cost doesn't depend on the number of cores. Users who
want other settings, such as the dashboard, start Ray themselves.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import math
import os
import sys
import warnings
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from raylaunch._internal.core.system.env import CUDA, FIXED_HASH_SEED, HIP, ROCR, device_order, violated_mask
from raylaunch._internal.core.system.shared_folders import is_private, make_private
from raylaunch._internal.core.system.temporary_env import environment
from raylaunch._internal.options.timeouts import LONG_OUTAGE_SECONDS, longest_silence

#: The environment variables of Ray 2.60's processes. A value that the user has set takes precedence.
VARIABLES = {
    # As under torchrun, ranks keep the launcher's priority, and aren't killed when other jobs fill the memory.
    "RAY_worker_niceness": "0",
    "RAY_memory_monitor_refresh_ms": "0",
    # With the default of 1000, the OOM killer would choose the agent, and not the script's rank that fills the memory.
    "RAY_worker_oom_score_adjustment": "0",
    # The default of 30 s is too short on a busy machine.
    "RAY_raylet_start_wait_time_s": "120",
    # `ray start` has the same default. The old autoscaler would delay each `ray.shutdown` by a second.
    "RAY_enable_autoscaler_v2": "1",
    # Ray would start an idle worker for each CPU, and `ray.init` would wait for all of these workers.
    "RAY_prestart_worker_first_driver": "0",
    "RAY_enable_worker_prestart": "0",
    # A new raylet often connects to its own object store too early, and would then pause for a second. The attempts
    # still last for 10 s in all.
    "RAY_raylet_client_connect_timeout_milliseconds": "100",
    "RAY_raylet_client_num_connect_attempts": "100",
    # Without this variable in the raylet, each rank's actor would need a runtime_env.
    **FIXED_HASH_SEED,
}

#: The head's arguments for `ray.init`. Even without a dashboard and without usage statistics, Ray 2.60 starts the
#: dashboard's process, which queries the clouds' metadata services and reports to Ray's server. If the port is invalid,
#: Ray only logs an error, and continues without that process (ADR 22).
HEAD_OPTIONS: dict[str, Any] = {"include_dashboard": False, "dashboard_port": -1}
#: The same arguments for `ray start`.
HEAD_FLAGS = ("--include-dashboard=false", "--dashboard-port=-1", "--disable-usage-stats")
#: The longest directory below which Ray 2.60 can create its sockets, whose paths are limited to 107 bytes.
MAX_TEMP_ROOT_LENGTH = 36
#: gRPC stores its timeouts in 32 bits.
_LONGEST_MILLISECONDS = 2**31 - 1
_EXPECTED_MESSAGES = ("Token authentication is enabled for", "SIGTERM handler is not set")


def temp_root() -> str:
    """Return the directory in which a plain `ray start` creates its directory `ray`.

    Ray 2.60 fails to start if TMPDIR is as long as at many Slurm sites, so such a value is ignored.
    """
    root = os.environ.get("TMPDIR", "")
    is_usable = 0 < len(os.fsencode(root)) <= MAX_TEMP_ROOT_LENGTH
    return os.environ.get("RAY_TMPDIR", root if is_usable else "/tmp")  # noqa: S108 - Ray's default


def user_root() -> str:
    """Return this user's own directory in `temp_root`, or in /tmp if TMPDIR leaves no room for the longer path."""
    name = f"ray-{os.geteuid()}"
    path = os.path.join(temp_root(), name)
    is_usable = "RAY_TMPDIR" in os.environ or len(os.fsencode(path)) <= MAX_TEMP_ROOT_LENGTH
    return path if is_usable else os.path.join("/tmp", name)  # noqa: S108 - `make_private` checks the owner


def make_temp_dir() -> str:
    """Return the `temp_dir` for a new head, in a directory that only this user can enter. Raises OSError.

    Ray 2.60 opens its own directories to all users, so only their parent can protect the logs and spilled objects.
    """
    root = temp_root() if is_private(temp_root()) else make_private(user_root())
    return os.path.abspath(os.path.join(root, "ray"))


def outage_seconds(unreachable: float | Literal["auto"]) -> float:
    """Return how long Ray and a job's launchers wait for a silent host, given the run's `timeouts.unreachable`.

    They wait long even if the run goes on without the host sooner, so that the host can return.
    """
    seconds = 0.0 if unreachable == "auto" else unreachable
    return longest_silence(max(seconds, LONG_OUTAGE_SECONDS))


def outage_variables(seconds: float) -> dict[str, str]:
    """Return the variables with which Ray 2.60 outlasts a silence of the given length. Its defaults allow a minute."""
    milliseconds = math.ceil(min(seconds * 1000, _LONGEST_MILLISECONDS))
    return {
        # A node is dead after five failed checks. A higher number would delay the verdict on a node whose port refuses
        # connections, but a longer timeout doesn't.
        "RAY_health_check_timeout_ms": str(milliseconds // 5),
        # gRPC closes a connection whose data isn't acknowledged for this long. Later checks would then fail at once.
        "RAY_grpc_client_keepalive_timeout_ms": str(milliseconds),
        # A process exits if it can't reach the control store, and the control store forgets silent subscribers.
        "RAY_gcs_rpc_server_reconnect_timeout_s": str(milliseconds // 1000),
        "RAY_subscriber_timeout_ms": str(milliseconds),
    }


def translate_rocr_mask() -> None:
    """Replace ROCR_VISIBLE_DEVICES, which Slurm sets, by the equivalent masks that Ray reads.

    On a node with AMD's GPUs, even `import ray` fails if that variable is set without HIP_VISIBLE_DEVICES (Ray 2.60).
    """
    if not os.environ.get(ROCR) or HIP in os.environ:
        return
    # Ray reads CUDA's mask if AMD's Python module is missing.
    os.environ[HIP] = os.environ.setdefault(CUDA, os.environ[ROCR])
    # ROCm applies HIP's mask to the result of ROCR's mask. A contradiction remains for `rocm_conflict` to report.
    if not violated_mask(os.environ, device_order(os.environ), names=(ROCR,)):
        del os.environ[ROCR]


def import_ray() -> None:
    """Import Ray for a driver, without the autoscaler's messages, unless the program has imported Ray itself.

    An elastic run keeps requests pending. At the cluster's maximum size, Ray 2.60 reports each request as infeasible
    every few seconds. Ray reads the variable that disables these messages only at its import.
    """
    translate_rocr_mask()
    if "ray" not in sys.modules and "RAY_SCHEDULER_EVENTS" not in os.environ:
        with environment({"RAY_SCHEDULER_EVENTS": "0"}):
            importlib.import_module("ray")


def is_expected_error(message: str) -> bool:
    """Return whether a message of Ray is only the complaint about the dashboard's invalid port."""
    return "port must be 0-65535" in message


@contextlib.contextmanager
def starting(variables: Mapping[str, str] = VARIABLES) -> Iterator[None]:
    """Apply `variables` to the Ray nodes that this process starts during the block, and hide expected messages."""

    def is_shown(record: logging.LogRecord) -> bool:
        message = record.getMessage()
        return not is_expected_error(message) and not message.startswith(_EXPECTED_MESSAGES)

    modules = ("services", "worker", "authentication.authentication_token_setup")  # Ray 2.60
    logger_names = [f"ray._private.{module}" for module in modules]
    for name in logger_names:
        logging.getLogger(name).addFilter(is_shown)
    added_variables = {name: value for name, value in variables.items() if name not in os.environ}
    try:
        with environment(added_variables), warnings.catch_warnings():
            # Ray 2.60 doesn't close the socket with which it has tried the invalid port.
            warnings.filterwarnings("ignore", message="unclosed <socket", category=ResourceWarning)
            yield
    finally:
        for name in logger_names:
            logging.getLogger(name).removeFilter(is_shown)
