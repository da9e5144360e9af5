"""Wrappers for the private Ray APIs that raylaunch uses because there is no public equivalent.

The driver, the agents, the command-line tools and `raylaunch.testing` call these functions. No other module may import
Ray's private modules.

A new release of Ray may break any of these APIs. The affected wrapper then logs one warning and returns a fallback
value, so that the run continues without that feature. A few functions patch Ray, as ADR 22 allows. The
`test_ray_private*.py` files test each function, and `make matrix` runs those tests with the oldest and the newest
supported release.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import logging
import os
import re
import subprocess
import tempfile
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

import psutil
import ray

from raylaunch._deadlines import Deadline
from raylaunch._internal.ports import reserve_port

logger = logging.getLogger("raylaunch")

#: The timeout for a write to Ray's key-value store, in seconds. The store doesn't respond while it is restarting.
STORE_SECONDS = 10.0
#: Ray's log monitor doesn't forward lines with this prefix from a worker's log to the driver's console.
UNFORWARDED_LINE_PREFIX = ":task_name:"
#: In a worker, `ray.experimental.tqdm_ray` prints each update as such a line, for Ray's log monitor (Ray 2.60).
PROGRESS_BAR_UPDATE = re.compile(rb'\{"__magic_token__": "__ray_tqdm_magic_token__".*\n')
#: How long a new raylet and its agent for runtime environments may take to start, in seconds.
RAYLET_START_TIMEOUT = 150.0
#: The fixed ports for the metrics of Ray 2.60's autoscaler and dashboard. Linux may also hand them out as free ports.
_FIXED_METRICS_PORTS = (44217, 44227)
#: The exceptions that indicate that a private API was removed, or has changed its signature or its result.
_API_CHANGE_ERRORS = (ImportError, AttributeError, TypeError, KeyError)

P = ParamSpec("P")
R = TypeVar("R")


@functools.cache
def _warn_once(feature: str, error: str) -> None:
    logger.warning("raylaunch can't %s with Ray %s; continuing without it: %s", feature, ray.__version__, error)


@contextlib.contextmanager
def _tolerate_api_change(feature: str) -> Iterator[None]:
    """Log a warning instead of raising an exception if the block fails because Ray's private API has changed."""
    try:
        yield
    except _API_CHANGE_ERRORS as error:
        _warn_once(feature, repr(error))


def _optional_feature(
    feature: str, fallback: Callable[[], Any] = lambda: None
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that makes a function warn and return `fallback()` if Ray's private API has changed.

    `feature` completes the warning "raylaunch can't ...".
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> Any:
            with _tolerate_api_change(feature):
                return function(*args, **kwargs)
            return fallback()

        return wrapper

    return decorate


# -- the cluster -----------------------------------------------------------------------------------------------------


@_optional_feature("detect drained nodes", fallback=dict)
def draining_nodes() -> dict[str, int]:
    """Return the deadline of each draining node in milliseconds since the epoch, or 0 if the deadline is unknown."""
    return dict(ray._private.state.state.get_draining_nodes())


def drain_node(address: str, node: str, seconds: float) -> None:
    """Tell the cluster at `address` that a node will be preempted after the given number of seconds.

    The undocumented `ray drain-node` subcommand does the same. This function has no fallback, so the caller must handle
    any exception, including those from a change of Ray's private API.

    Raises:
        RuntimeError: Ray rejected the request.
    """
    from ray._raylet import GcsClient
    from ray.core.generated import autoscaler_pb2

    reason = autoscaler_pb2.DrainNodeReason.Value("DRAIN_NODE_REASON_PREEMPTION")
    deadline = int((time.time() + seconds) * 1000)
    message = "raylaunch has announced a preemption"
    accepted, rejection_reason = GcsClient(address=address).drain_node(node, reason, message, deadline)
    if not accepted:
        raise RuntimeError(f"Ray refuses to drain node {node}: {rejection_reason}")


@_optional_feature("read the free resources of each node", fallback=dict)
def free_resources() -> dict[str, dict[str, float]]:
    """Return the free resources of each node. `ray.available_resources()` returns only their sum."""
    return dict(ray._private.state.state.available_resources_per_node())


def _actors(state: str) -> list[Any]:
    from ray.core.generated import gcs_pb2

    table = ray._private.state.state._connect_and_get_accessor().get_actor_table(None, state)
    return [gcs_pb2.ActorTableData.FromString(row) for row in table]


class WaitingActor(NamedTuple):
    resources: dict[str, float]
    is_of_this_job: bool
    #: If an actor in a placement group has created this actor, the id of that placement group.
    creator_group: str


@_optional_feature("tell whose actors wait for resources", fallback=list)
def waiting_actors() -> list[WaitingActor]:
    groups_by_worker = {actor.address.worker_id: actor.placement_group_id.hex() for actor in _actors("ALIVE")}
    return [
        WaitingActor(
            resources=dict(actor.required_resources),
            is_of_this_job=actor.job_id.hex() == ray.get_runtime_context().get_job_id(),
            creator_group=groups_by_worker.get(actor.owner_address.worker_id, ""),
        )
        for actor in _actors("PENDING_CREATION") + _actors("RESTARTING")
    ]


@_optional_feature("tell which actor has started this process")
def find_actor(node: str, pids: Collection[int]) -> tuple[dict[str, float], bytes] | None:
    """Return the resources and the placement group's id of the actor among a node's processes, if there is one."""
    for actor in _actors("ALIVE"):
        if actor.pid in pids and actor.address.node_id.hex() == node:
            return dict(actor.required_resources), actor.placement_group_id
    return None


@_optional_feature("tell which resources actors hold", fallback=list)
def actors_outside_of_groups() -> list[tuple[str, dict[str, float]]]:
    """Return the node id and the resources of each live actor outside any placement group, except the caller."""
    caller_id = ray.get_runtime_context().get_worker_id()
    actors = []
    for actor in _actors("ALIVE"):
        is_caller = actor.address.worker_id.hex() == caller_id
        if not actor.placement_group_id and not is_caller:
            actors.append((actor.address.node_id.hex(), dict(actor.required_resources)))
    return actors


@_optional_feature("tell which tasks and actors wait for resources", fallback=list)
def pending_requests() -> list[tuple[dict[str, float], dict[str, str], int]]:
    """Return the resources, the label selector and the number of each kind of task or actor that waits for a node."""
    from ray.autoscaler.v2.sdk import get_cluster_resource_state
    from ray.core.generated import common_pb2

    requests = []
    for demand in get_cluster_resource_state(_gcs_client()).pending_resource_requests:
        labels = {}
        for selector in demand.request.label_selectors[:1]:  # The other selectors are fallbacks.
            for constraint in selector.label_constraints:
                operator = "!in" if constraint.operator == common_pb2.LABEL_OPERATOR_NOT_IN else "in"
                labels[constraint.label_key] = f"{operator}({','.join(constraint.label_values)})"
        requests.append((dict(demand.request.resources_bundle), labels, demand.count))
    return requests


@functools.lru_cache(maxsize=1024)
@_optional_feature("read the ages and the labels of placement groups", fallback=lambda: (0, "unknown", {}))
def group_details(group_id: str) -> tuple[int, str, dict[int, dict[str, str]]]:
    """Return when a placement group was requested, in Unix nanoseconds, its job's id, and its bundles' labels.

    `ray.util.placement_group_table` omits these fields in Ray 2.60.
    """
    from ray.core.generated import gcs_pb2

    accessor = ray._private.state.state._connect_and_get_accessor()
    row = accessor.get_placement_group_info(ray.PlacementGroupID(bytes.fromhex(group_id)))
    group = gcs_pb2.PlacementGroupTableData.FromString(row or b"")
    selectors = {bundle.bundle_id.bundle_index: dict(bundle.label_selector) for bundle in group.bundles}
    return group.stats.creation_request_received_ns, group.creator_job_id.hex(), selectors


def restart_collector_thread(start_thread: Callable[[Callable[[], None]], None]) -> None:
    """End the thread in which a worker collects garbage at Ray's request, and let `start_thread` continue its loop."""
    with _tolerate_api_change("hide Ray's thread from the program"):
        for thread in threading.enumerate():
            if thread.name == "PythonGCThread":
                thread.stop()
                thread._should_exit = False
                start_thread(thread.run)


@_optional_feature("tell whether the driver is a task", fallback=bool)
def in_worker() -> bool:
    """Return whether this process runs a Ray task or actor.

    The public `get_task_id()` could answer this too, but it logs a warning when it is called in a driver.
    """
    return bool(ray.get_runtime_context().worker.mode == ray.WORKER_MODE)


def job_stop_seconds() -> int | None:
    """Return how long `ray job stop` waits before it kills this process, or None if the process isn't in a Ray job.

    In Ray 2.55 to 2.60, the job's supervisor reads the limit from its own environment. A value that the entry point
    sets has no effect, so this process's environment may be misleading.
    """
    supervisor = _job_supervisor()
    if supervisor is None:
        return None
    text = "3"
    with contextlib.suppress(psutil.Error):
        text = supervisor.environ().get("RAY_JOB_STOP_WAIT_TIME_S", text)
    try:
        return int(text)
    except ValueError:
        logger.warning("RAY_JOB_STOP_WAIT_TIME_S=%s isn't an integer, so `ray job stop` won't wait", text)
        return 0


def _job_supervisor() -> psutil.Process | None:
    with contextlib.suppress(psutil.Error):
        for ancestor in psutil.Process().parents():
            if ancestor.name().startswith("ray::JobSupervisor"):
                return ancestor
    return None


@functools.cache
def job_resources() -> dict[str, float] | None:
    """Return the resources that this process's Ray job has reserved for its entry point, or None outside a job."""
    supervisor = _job_supervisor()
    if supervisor is None:
        return None
    actor = find_actor(ray.get_runtime_context().get_node_id(), [supervisor.pid])
    return None if actor is None else actor[0]


@_optional_feature("tell whether the driver has started the cluster", fallback=bool)
def owns_cluster() -> bool:
    """Return whether this process started the cluster to which it is connected.

    The name of a Ray session ends with the pid of the process that started the cluster.
    """
    return bool(ray.get_runtime_context().get_session_name().endswith(f"_{os.getpid()}"))


# -- joining a cluster -----------------------------------------------------------------------------------------------


@_optional_feature("tell whether the driver has its own Ray", fallback=bool)
def has_private_ray() -> bool:
    """Return whether `ray.init` started a new Ray instance for this process, instead of connecting to a cluster."""
    node = ray._private.worker._global_node
    return node is not None and bool(node.is_head())


@_optional_feature("tell whether the cluster requires a token", fallback=bool)
def token_required() -> bool:
    """Return whether the cluster that this process is connected to requires a token."""
    from ray._private.authentication.authentication_utils import is_token_auth_enabled

    return bool(is_token_auth_enabled())


@_optional_feature("switch Ray's authentication mode")
def set_auth_mode(mode: str | None) -> None:
    """Set RAY_AUTH_MODE for the next connection of this process, or unset the variable if `mode` is None.

    Ray normally reads the variable only once per process, so this function also resets Ray's cached configuration.
    """
    os.environ.pop("RAY_AUTH_MODE", None)
    if mode is not None:
        os.environ["RAY_AUTH_MODE"] = mode
    ray._raylet.Config.initialize("")
    ray._raylet.AuthenticationTokenLoader.instance().reset_cache()


def set_credentials(*, mode: str | None, token: str | None) -> None:
    """Set RAY_AUTH_MODE and RAY_AUTH_TOKEN for the next connection of this process. None unsets a variable."""
    os.environ.pop("RAY_AUTH_TOKEN", None)
    if token is not None:
        os.environ["RAY_AUTH_TOKEN"] = token
    set_auth_mode(mode)


@_optional_feature("switch Ray's authentication mode")
def use_own_token() -> None:
    """Enable token authentication for future connections, if the user has a token."""
    if ray._raylet.AuthenticationTokenLoader.instance().has_token(ignore_auth_mode=True):
        set_auth_mode("token")


@_optional_feature("check a cluster before joining it")
def check_token_and_versions(address: str) -> None:
    """Check what `ray.init` would check, but without its retries. A head that is merely slow passes.

    Raises:
        AuthenticationError: This process's token is missing or wrong.
        RuntimeError: The cluster has another version of Ray or Python.
    """
    from ray._private.authentication.authentication_token_setup import ensure_token_if_auth_enabled

    ensure_token_if_auth_enabled(create_token_if_missing=False)
    with contextlib.suppress(ray.exceptions.RpcError, ray.exceptions.GetTimeoutError):
        client = ray._raylet.InnerGcsClient.standalone(address, None, int(STORE_SECONDS * 1000))
        if metadata := client.internal_kv_get(b"CLUSTER_METADATA", namespace=b"cluster", timeout=STORE_SECONDS):
            ray._private.utils.check_version_info(json.loads(metadata), "this machine")


# -- the key-value store ---------------------------------------------------------------------------------------------


def _gcs_client() -> Any:
    from ray.experimental import internal_kv

    if internal_kv.global_gcs_client is None:
        raise ConnectionError("the connection to Ray is closed")
    return internal_kv.global_gcs_client


@_optional_feature("share the status of runs")
def put(key: bytes, value: bytes, namespace: str) -> None:
    """Write a value to the cluster's key-value store. Ray raises `RpcError` if the write times out."""
    _gcs_client().internal_kv_put(key, value, True, namespace.encode(), STORE_SECONDS)


@_optional_feature("use the bundles of the caller's placement group", fallback=bool)
def put_if_absent(key: bytes, value: bytes, namespace: str) -> bool:
    """Write a value to the cluster's key-value store unless the key exists. Return whether the value was written."""
    return bool(_gcs_client().internal_kv_put(key, value, False, namespace.encode(), STORE_SECONDS))


@_optional_feature("share the status of runs")
def get(key: bytes, namespace: str) -> bytes | None:
    """Return a value from the cluster's key-value store, or None if the key doesn't exist."""
    value: bytes | None = _gcs_client().internal_kv_get(key, namespace.encode())
    return value


@_optional_feature("share the status of runs", fallback=list)
def keys(prefix: bytes, namespace: str) -> list[bytes]:
    return list(_gcs_client().internal_kv_keys(prefix, namespace.encode()))


@_optional_feature("share the status of runs")
def delete(key: bytes, namespace: str) -> None:
    _gcs_client().internal_kv_del(key, False, namespace.encode())


class ClusterStore:
    """One namespace of a cluster's key-value store, for a process that isn't connected to the cluster as a driver.

    The constructor and all methods raise `ConnectionError` if the cluster doesn't answer or rejects the token, or if
    Ray's private API has changed.
    """

    #: The timeout of each request, in seconds.
    TIMEOUT = 3.0

    def __init__(self, address: str, namespace: bytes) -> None:
        self._options = {"namespace": namespace, "timeout": self.TIMEOUT}
        with self._translate_errors():
            self._client = ray._raylet.InnerGcsClient.standalone(address, None, int(self.TIMEOUT * 1000))

    def put(self, key: bytes, value: bytes) -> None:
        with self._translate_errors():
            self._client.internal_kv_put(key, value, True, **self._options)

    def get(self, key: bytes) -> bytes | None:
        """Return a value, or None if the key doesn't exist."""
        with self._translate_errors():
            value: bytes | None = self._client.internal_kv_get(key, **self._options)
        return value

    def values(self, prefix: bytes) -> list[bytes]:
        with self._translate_errors():
            found_keys = self._client.internal_kv_keys(prefix, **self._options)
            return list(self._client.internal_kv_multi_get(found_keys, **self._options).values()) if found_keys else []

    def delete(self, key: bytes) -> None:
        with self._translate_errors():
            self._client.internal_kv_del(key, False, **self._options)

    def has_drivers(self) -> bool:
        with self._translate_errors():
            jobs = self._client.get_all_job_info(
                skip_submission_job_info_field=True, skip_is_running_tasks_field=True, timeout=self.TIMEOUT
            )
            return any(not job.is_dead for job in jobs.values())

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except ray.exceptions.RayError as error:
            raise ConnectionError(f"Ray's head doesn't answer: {error}") from error
        except _API_CHANGE_ERRORS as error:
            raise ConnectionError(f"raylaunch can't form a cluster with Ray {ray.__version__}: {error!r}") from error


# -- Ray Data --------------------------------------------------------------------------------------------------------


def is_within_epoch(shard: Any) -> bool:
    """Return whether this process has begun to iterate a `streaming_split` shard, and hasn't ended or left that loop.

    The result is False with a release of Ray that, unlike 2.60, doesn't record this fact.
    """
    return getattr(shard, "_active_epoch", None) is not None


@_optional_feature("stop Ray Data gracefully")
def stop_reading(shards: list[Any]) -> None:
    """Shut down the Ray Data executors that feed these `streaming_split` shards, as Ray Train does.

    Killing an executor isn't enough. In Ray 2.60, its share of the cluster's CPUs and its autoscaling request would
    persist for three minutes.
    """
    from ray.data._internal.iterator.stream_split_iterator import StreamSplitDataIterator

    streams = [shard for shard in shards if isinstance(shard, StreamSplitDataIterator)]
    ray.get([stream._coord_actor.shutdown_executor.remote() for stream in streams])


# -- uploads ---------------------------------------------------------------------------------------------------------


@_optional_feature("upload the directories of a runtime_env")
def upload(runtime_env: dict[str, Any]) -> dict[str, Any] | None:
    """Upload `working_dir` and `py_modules` as `ray.init` does, and return a runtime_env with their URIs."""
    from ray._private.runtime_env.py_modules import upload_py_modules_if_needed
    from ray._private.runtime_env.working_dir import upload_working_dir_if_needed

    use_gitignore = os.environ.get("RAY_RUNTIME_ENV_IGNORE_GITIGNORE") != "1"
    uploaded_env = dict(runtime_env)
    with tempfile.TemporaryDirectory() as scratch_dir:
        uploaded_env = upload_py_modules_if_needed(
            uploaded_env, include_gitignore=use_gitignore, scratch_dir=scratch_dir
        )
        uploaded_env = upload_working_dir_if_needed(
            uploaded_env, include_gitignore=use_gitignore, scratch_dir=scratch_dir
        )
    return {key: value for key, value in uploaded_env.items() if key != "excludes"}


@_optional_feature("keep uploaded directories for nodes that join later")
def pin_upload(uri: str, seconds: int) -> None:
    """Keep an upload in the cluster for at least this many seconds from now."""
    _gcs_client().pin_runtime_env_uri(uri, seconds, STORE_SECONDS)


# -- patches (ADR 22) ------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _patched(feature: str, module: str, name: str, wrap: Callable[[Any], Any]) -> Iterator[None]:
    """Replace the attribute `name` of the module `ray.<module>` with `wrap(original)` for the duration of the block."""
    with contextlib.ExitStack() as stack:
        with _tolerate_api_change(feature):
            *class_names, attribute = name.split(".")
            owner = functools.reduce(getattr, class_names, importlib.import_module(f"ray.{module}"))
            original = getattr(owner, attribute)
            setattr(owner, attribute, wrap(original))
            stack.callback(setattr, owner, attribute, original)
        yield


def start_ray_in_new_sessions() -> contextlib.AbstractContextManager[None]:
    """Return a context manager in which `ray.init` starts its processes in new Unix sessions.

    The processes then don't receive signals from the terminal, such as the SIGINT of Ctrl-C.
    """
    return _patched(
        feature="shield its own Ray from the terminal's signals",
        module="_private.services",
        name="ConsolePopen",
        wrap=lambda popen: functools.partial(popen, start_new_session=True),
    )


def on_loopback() -> contextlib.AbstractContextManager[None]:
    """Return a context manager in which `ray.init` takes the loopback address for this machine, as it does on a Mac.

    Otherwise Ray 2.60 replaces 127.0.0.1 by the network's address, both in a new node and in the address to connect to.
    """
    return _patched(
        feature="keep its own Ray off the network",
        module="_private.ray_constants",
        name="ENABLE_RAY_CLUSTER",
        wrap=lambda _: False,
    )


def supervise_raylet_start() -> contextlib.AbstractContextManager[None]:
    """Return a context manager in which a new node tolerates slow agents, and fails as soon as its raylet has exited.

    A raylet aborts unless its two agents write their ports to files within 15 s, which is too short for their imports
    on a busy machine. Ray then waits for the dead raylet, and blames the GCS (Ray 2.55 to 2.60, ray#65983). In the
    block, the raylet knows all ports in advance, and a failed start raises `ConnectionError` with the raylet's reason.
    """
    feature = "supervise the start of its own Ray"

    def start_raylet(node: Any, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with contextlib.ExitStack() as reservations:
            with _tolerate_api_change(feature):
                _preset_agent_ports(node, reservations)
            original(node, *args, **kwargs)
            try:
                with _tolerate_api_change(feature):
                    _wait_for_raylet(node)
                    # The dashboard's agent binds its ports later, and the raylet exits if another program has one.
                    (raylet,) = raylets_of(node)
                    weakref.finalize(raylet, reservations.pop_all().close)
            except ConnectionError:
                node.kill_all_processes(check_alive=False, allow_graceful=False)
                raise

    return _patched(
        feature=feature,
        module="_private.node",
        name="Node.start_raylet",
        wrap=lambda original: functools.partialmethod(start_raylet, original),
    )


def _preset_agent_ports(node: Any, reservations: contextlib.ExitStack) -> None:
    """Tell a raylet that is about to start the ports of its agents, so that the raylet doesn't wait for the agents."""
    from ray._raylet import persist_port

    # Only a dashboard needs this service. Ray's minimal installation also marks it as absent with the port -1.
    persist_port(node.get_session_dir_path(), node.node_id, "dashboard_agent_listen_port", -1)
    for name in ("runtime_env_agent_port", "metrics_agent_port", "metrics_export_port"):
        setattr(node._ray_params, name, getattr(node._ray_params, name) or _agent_port(reservations))


def _agent_port(reservations: contextlib.ExitStack) -> int:
    """Return a free port for one of Ray's agents, and keep the port reserved until `reservations` is closed."""
    while True:
        port: int = reservations.enter_context(reserve_port()).getsockname()[1]
        if port not in _FIXED_METRICS_PORTS:
            return port


def _wait_for_raylet(node: Any) -> None:
    """Wait until a new node has joined its cluster and can create runtime environments, or raise `ConnectionError`."""
    from ray._raylet import get_port_filename

    (raylet,) = node.all_processes["raylet"]
    port_file = Path(node.get_session_dir_path(), get_port_filename(node.node_id, "runtime_env_agent_port"))
    logs = node.get_logs_dir_path()
    deadline = Deadline(RAYLET_START_TIMEOUT)

    while (exit_code := raylet.process.poll()) is None:
        if port_file.exists() and ray.NodeID.from_hex(node.node_id) in node.get_gcs_client().get_all_node_info():
            return
        if deadline.has_passed:
            raise ConnectionError(f"Ray's raylet has not started within {RAYLET_START_TIMEOUT:.0f} s (logs: {logs})")
        time.sleep(0.02)

    reason = _last_raylet_error(logs, raylet.process.pid)
    raise ConnectionError(f"Ray's raylet has exited with code {exit_code} during its start (logs: {logs}): {reason}")


def _last_raylet_error(logs: str, pid: int) -> str:
    """Return the last error that a raylet has logged. The nodes of a `LocalCluster` share the directory `logs`."""
    for path in sorted(Path(logs).glob("raylet*")):
        errors = re.findall(rf" [CEF] {pid} \d+\] (.*)", path.read_text(errors="replace"))
        if errors:
            return str(errors[-1]).strip()
    return "the raylet has logged no error, but raylet.err may show the reason"


def without_uv_upload() -> contextlib.AbstractContextManager[None]:
    """Return a context manager in which `ray.init` doesn't upload the project of `uv run`, unless the user has asked.

    Ray 2.60 reads the variable that controls the upload only when Ray is imported, which may have happened already.
    """
    name = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
    return _patched(
        feature="keep the ranks in the project of `uv run`",
        module="_private.ray_constants",
        name=name,
        wrap=lambda is_enabled: is_enabled and name in os.environ,
    )


def suppress_worker_death_messages() -> contextlib.AbstractContextManager[None]:
    """Return a context manager in which Ray prints no messages about dead workers.

    `log_to_driver=False` doesn't suppress these messages.
    """
    return _patched(
        feature="hide Ray's messages about dead workers",
        module="_private.worker",
        name="_worker_logs_enabled",
        wrap=lambda _original: False,
    )


@contextlib.contextmanager
def preserve_address_file() -> Iterator[None]:
    """Prevent Ray's `Cluster` class from overwriting or removing the host's address file during the block.

    That file may point to the user's real cluster, which a test cluster must not hide.
    """

    def do_nothing(*_args: Any) -> None:
        pass

    feature = "keep test clusters out of Ray's address file"
    with (
        _patched(feature, "_private.utils", "write_ray_address", wrap=lambda _original: do_nothing),
        _patched(feature, "_common.utils", "reset_ray_address", wrap=lambda _original: do_nothing),
    ):
        yield


@functools.cache
def hidden_workers() -> deque[tuple[str, int]]:
    """Return the (host, pid) pairs of the workers whose deaths Ray must not report.

    Every call returns the same deque. The driver adds each worker actor to the deque when the actor has started.

    raylaunch reports the deaths of its workers itself. It also kills workers with SIGKILL, for which Ray's messages
    suggest misleading reasons. The first call patches Ray to filter out those messages. The patch is never removed,
    because a message may arrive after the run has finished.
    """
    feature = "hide Ray's messages about dead workers"
    workers: deque[tuple[str, int]] = deque(maxlen=20_000)

    def print_unless_hidden(data: Any, *args: Any, **kwargs: Any) -> None:
        with _tolerate_api_change(feature):
            first_line = "".join(data["lines"][:1])
            match = re.search(r"Worker IP address: (\S+) .*Worker PID: (\d+)", first_line)
            if data["pid"] == "raylet" and match is not None:
                host, pid = match.groups()
                if (host, int(pid)) in workers:
                    return
        original_print(data, *args, **kwargs)

    with _tolerate_api_change(feature):
        original_print = ray._private.worker.print_to_stdstream
        ray._private.worker.print_to_stdstream = print_unless_hidden
    return workers


# -- for raylaunch.testing -------------------------------------------------------------------------------------------


def raylets_of(node: Any) -> list[subprocess.Popen[bytes]]:
    """Given a node of Ray's `Cluster`, return a list with its raylet process, or an empty list if it was removed."""
    return [info.process for info in node.all_processes.get("raylet", [])]
