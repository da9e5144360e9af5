"""The calls of Ray's private API, for what has no public equivalent.

A new release of Ray may break any of them. That costs one feature, with one warning, and the run goes on. A few
functions replace a name in Ray, for the reasons in ADR 22. The files `test_ray_private*.py` test each function on
its own, and `make matrix` runs them with the oldest and the newest supported release.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import logging
import os
import re
import signal
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, ParamSpec, TypeVar

import ray

logger = logging.getLogger("raylaunch")

#: The timeout of a write to the key-value store, in seconds. The store may be restarting.
STORE_SECONDS = 10.0
#: Ray's log monitor doesn't forward lines with this prefix from a worker's log to the driver's console.
UNFORWARDED = ":task_name:"
#: What Python raises if a private name is gone, or has another signature or result.
_CHANGED = (ImportError, AttributeError, TypeError, KeyError)

P = ParamSpec("P")
R = TypeVar("R")


@functools.cache
def _warn_once(feature: str, error: str) -> None:
    logger.warning("with Ray %s, raylaunch can't %s, and goes on without that: %s", ray.__version__, feature, error)


@contextlib.contextmanager
def _tolerated(feature: str) -> Iterator[None]:
    """Turn a change of Ray's private API in the block into a warning."""
    try:
        yield
    except _CHANGED as error:
        _warn_once(feature, repr(error))


def _optional(feature: str, default: Callable[[], Any] = lambda: None) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Make a function return `default()` if Ray's private API has changed. `feature`: what is lost then."""

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> Any:
            with _tolerated(feature):
                return function(*args, **kwargs)
            return default()

        return call

    return decorate


# -- the cluster -----------------------------------------------------------------------------------------------------


@_optional("notice drained nodes", dict)
def draining_nodes() -> dict[str, int]:
    """Return the deadline of each draining node, in milliseconds since the epoch; 0: unknown."""
    return dict(ray._private.state.state.get_draining_nodes())


@_optional("read the free resources of each node", dict)
def free_resources() -> dict[str, dict[str, float]]:
    """Return the free resources of each node. `ray.available_resources()` returns only their sum."""
    return dict(ray._private.state.state.available_resources_per_node())


@_optional("tell which resources actors hold", list)
def actors_outside_of_groups() -> list[tuple[str, dict[str, float]]]:
    """Return the node and resources of each living actor in no placement group, except for this one."""
    from ray.core.generated import gcs_pb2

    table = ray._private.state.state._connect_and_get_accessor().get_actor_table(None, "ALIVE")
    own = ray.get_runtime_context().get_worker_id()
    return [
        (actor.address.node_id.hex(), dict(actor.required_resources))
        for actor in map(gcs_pb2.ActorTableData.FromString, table)
        if not actor.placement_group_id and actor.address.worker_id.hex() != own
    ]


@_optional("tell which tasks and actors wait for resources", list)
def pending_requests() -> list[dict[str, float]]:
    """Return the resources that waiting tasks and actors need, each kind once."""
    from ray.autoscaler.v2.sdk import get_cluster_resource_state

    state = get_cluster_resource_state(_store())
    return [dict(one.request.resources_bundle) for one in state.pending_resource_requests]


@_optional("tell whether the driver is a task", bool)
def in_worker() -> bool:
    """Return whether this process runs a Ray task or actor. `get_task_id()` would log a warning in a driver."""
    return bool(ray.get_runtime_context().worker.mode == ray.WORKER_MODE)


@_optional("tell whether the driver has started the cluster", bool)
def started_here() -> bool:
    """Return whether this process has started its cluster. A session's name ends with the pid of its starter."""
    return bool(ray.get_runtime_context().get_session_name().endswith(f"_{os.getpid()}"))


# -- joining a cluster -----------------------------------------------------------------------------------------------


@_optional("tell whether the driver has its own Ray", bool)
def has_private_ray() -> bool:
    """Return whether `ray.init` has started a new Ray for this process, instead of connecting to a cluster."""
    node = ray._private.worker._global_node
    return node is not None and bool(node.is_head())


@_optional("tell whether the cluster requires a token", bool)
def token_required() -> bool:
    """Return whether the cluster that this process is connected to requires a token."""
    from ray._private.authentication.authentication_utils import is_token_auth_enabled

    return bool(is_token_auth_enabled())


@_optional("switch Ray's authentication mode")
def set_auth_mode(mode: str | None) -> None:
    """Set RAY_AUTH_MODE for the next connection of this process; None: unset it. Ray reads it once per process."""
    os.environ.pop("RAY_AUTH_MODE", None)
    if mode is not None:
        os.environ["RAY_AUTH_MODE"] = mode
    ray._raylet.Config.initialize("")
    ray._raylet.AuthenticationTokenLoader.instance().reset_cache()


@_optional("switch Ray's authentication mode")
def use_own_token() -> None:
    """Connect with the user's token from now on, if there is one."""
    if ray._raylet.AuthenticationTokenLoader.instance().has_token(ignore_auth_mode=True):
        set_auth_mode("token")


# -- the key-value store ---------------------------------------------------------------------------------------------


def _store() -> Any:
    from ray.experimental import internal_kv

    if internal_kv.global_gcs_client is None:
        raise ConnectionError("the connection to Ray is closed")
    return internal_kv.global_gcs_client


@_optional("share the status of runs")
def put(key: bytes, value: bytes, namespace: str) -> None:
    """Write to the cluster's key-value store. Raises `RpcError` if it doesn't answer for `STORE_SECONDS`."""
    _store().internal_kv_put(key, value, True, namespace.encode(), STORE_SECONDS)


@_optional("use the bundles of the caller's placement group", bool)
def put_new(key: bytes, value: bytes, namespace: str) -> bool:
    """Write to the cluster's key-value store unless the key exists. Returns whether it has written."""
    return bool(_store().internal_kv_put(key, value, False, namespace.encode(), STORE_SECONDS))


@_optional("share the status of runs")
def get(key: bytes, namespace: str) -> bytes | None:
    """Read from the cluster's key-value store. Returns None if there is no such key."""
    found: bytes | None = _store().internal_kv_get(key, namespace.encode())
    return found


@_optional("share the status of runs", list)
def keys(prefix: bytes, namespace: str) -> list[bytes]:
    """Return the keys in the cluster's key-value store that begin with `prefix`."""
    return list(_store().internal_kv_keys(prefix, namespace.encode()))


@_optional("share the status of runs")
def delete(key: bytes, namespace: str) -> None:
    """Delete a key from the cluster's key-value store."""
    _store().internal_kv_del(key, False, namespace.encode())


# -- Ray Data --------------------------------------------------------------------------------------------------------


@_optional("stop Ray Data gracefully")
def stop_reading(shards: list[Any]) -> None:
    """Stop the executions behind these results of `streaming_split`, as Ray Train does.

    One that is only killed keeps its share of the cluster's CPUs, and its demand for nodes, for three minutes (2.60).
    """
    ray.get([shard._coord_actor.shutdown_executor.remote() for shard in shards])


# -- uploads ---------------------------------------------------------------------------------------------------------


@_optional("upload the folders of a runtime_env")
def upload(runtime_env: dict[str, Any]) -> dict[str, Any] | None:
    """Upload `working_dir` and `py_modules` as `ray.init` does, and return a runtime_env with their URIs."""
    from ray._private.runtime_env.py_modules import upload_py_modules_if_needed
    from ray._private.runtime_env.working_dir import upload_working_dir_if_needed

    gitignore = os.environ.get("RAY_RUNTIME_ENV_IGNORE_GITIGNORE") != "1"
    remote = dict(runtime_env)
    with tempfile.TemporaryDirectory() as scratch:
        remote = upload_py_modules_if_needed(remote, include_gitignore=gitignore, scratch_dir=scratch)
        remote = upload_working_dir_if_needed(remote, include_gitignore=gitignore, scratch_dir=scratch)
    return {key: value for key, value in remote.items() if key != "excludes"}


@_optional("keep uploaded folders for nodes that join later")
def pin_upload(uri: str, seconds: int) -> None:
    """Keep an upload in the cluster for at least this many seconds from now."""
    _store().pin_runtime_env_uri(uri, seconds, STORE_SECONDS)


# -- patches (ADR 22) ------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _patched(feature: str, module: str, name: str, wrap: Callable[[Any], Any]) -> Iterator[None]:
    """In the block, replace a name in a module of Ray by `wrap(original)`."""
    with contextlib.ExitStack() as stack:
        with _tolerated(feature):
            owner = importlib.import_module(f"ray.{module}")
            original = getattr(owner, name)
            setattr(owner, name, wrap(original))
            stack.callback(setattr, owner, name, original)
        yield


def started_in_own_sessions() -> contextlib.AbstractContextManager[None]:
    """In the block, `ray.init` starts its processes in new sessions, not in the caller's process group."""
    feature = "shield its own Ray from the terminal's signals"
    return _patched(
        feature, "_private.services", "ConsolePopen", lambda popen: functools.partial(popen, start_new_session=True)
    )


def sigterm_handler_kept() -> contextlib.AbstractContextManager[None]:
    """In the block, `ray.init` doesn't replace a handler of SIGTERM by its own, which exits with code 15."""

    def if_unhandled(install: Callable[[Any], None]) -> Callable[[Any], None]:
        return lambda handler: install(handler) if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL else None

    return _patched("keep its handler of SIGTERM", "_private.utils", "set_sigterm_handler", if_unhandled)


def no_notices() -> contextlib.AbstractContextManager[None]:
    """In the block, Ray prints no notices of dead workers, which `log_to_driver=False` doesn't suppress."""
    return _patched("hide Ray's notices", "_private.worker", "_worker_logs_enabled", lambda _: False)


@contextlib.contextmanager
def no_address_file() -> Iterator[None]:
    """In the block, Ray's `Cluster` neither overwrites nor removes the machine's address file, which is the user's."""
    feature = "keep test clusters out of Ray's address file"
    with (
        _patched(feature, "_private.utils", "write_ray_address", lambda _: lambda *_: None),
        _patched(feature, "_common.utils", "reset_ray_address", lambda _: lambda *_: None),
    ):
        yield


@functools.cache
def hidden_workers() -> deque[tuple[str, int]]:
    """Return a list of hosts and pids. Ray prints no notices about the deaths of these workers.

    raylaunch reports them itself. It ends workers by SIGKILL, for which Ray's notices suggest wrong reasons. They may
    arrive after the end of a run, so the list lives as long as the process.
    """
    hidden: deque[tuple[str, int]] = deque(maxlen=20_000)

    def show(data: Any, *args: Any, **kwargs: Any) -> None:
        with _tolerated("hide Ray's notices"):
            about = re.search(r"Worker IP address: (\S+) .*Worker PID: (\d+)", "".join(data["lines"][:1]))
            if data["pid"] == "raylet" and about is not None and (about[1], int(about[2])) in hidden:
                return
        original(data, *args, **kwargs)

    with _tolerated("hide Ray's notices"):
        original = ray._private.worker.print_to_stdstream
        ray._private.worker.print_to_stdstream = show
    return hidden


# -- for raylaunch.testing -------------------------------------------------------------------------------------------


def drain_node(address: str, node: str, seconds: float) -> None:
    """Tell the cluster at this address that a node will be preempted in `seconds` seconds.

    The undocumented command `ray drain-node` does the same. Raises RuntimeError if Ray refuses.
    """
    from ray._raylet import GcsClient  # type: ignore[attr-defined]
    from ray.core.generated import autoscaler_pb2

    reason = autoscaler_pb2.DrainNodeReason.Value("DRAIN_NODE_REASON_PREEMPTION")
    deadline = int((time.time() + seconds) * 1000)
    accepted, why = GcsClient(address=address).drain_node(node, reason, "test", deadline)
    if not accepted:
        raise RuntimeError(f"Ray refuses to drain node {node}: {why}")


def raylets_of(node: Any) -> list[subprocess.Popen[bytes]]:
    """Return the raylet processes of a node of Ray's `Cluster`: one, or none after the node was removed."""
    return [info.process for info in node.all_processes.get("raylet", [])]
