"""All uses of Ray's private API. The checked releases have no public alternative.

Each docstring names the newest release that the function was checked with. `tests/stories/test_ray_private.py` tests
each function separately: run it first with a new release of Ray.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import importlib
import itertools
import json
import os
import re
import runpy
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import ray
import ray._common.utils
import ray._private.ray_constants
import ray._private.services
import ray._private.state
import ray._private.utils
import ray._private.worker
from ray._private.runtime_env.constants import RAY_JOB_CONFIG_JSON_ENV_VAR
from ray.experimental import internal_kv
from ray.remote_function import RemoteFunction

#: How long the key-value store may take to write a value, in seconds. It may be restarting.
STORE_SECONDS = 10.0


def in_worker() -> bool:
    """Return whether this process runs a Ray task or actor. Ray 2.61.

    `get_actor_id()` is None in a task, and `get_task_id()` logs a warning in a driver.
    """
    return bool(ray.get_runtime_context().worker.mode == ray.WORKER_MODE)


def default_address() -> str:
    """Return the address that `ray.init()` connects to by default, or '' if it starts a new cluster. Ray 2.61."""
    return ray._private.utils.read_ray_address() or ""


def running_cluster() -> str:
    """Return the address of a cluster that this machine belongs to, or ''. Prefers the last `ray start`. Ray 2.61."""
    return default_address() or joined_cluster()


def joined_cluster() -> str:
    """Return the address of a cluster of which a raylet runs on this machine, or ''. Ray 2.61."""
    ray._private.services.find_gcs_addresses.cache_clear()
    return min(ray._private.services.find_gcs_addresses(), default="")


def other_cluster() -> str:
    """Return the address of another Ray on this machine if this process has started its own, or ''. Ray 2.61.

    `ray.init()` starts a new cluster if it finds none. It doesn't find clusters that were started with `--temp-dir`.
    """
    node = ray._private.worker._global_node
    if node is None or not node.is_head():
        return ""
    ray._private.services.find_gcs_addresses.cache_clear()
    return min(ray._private.services.find_gcs_addresses() - {ray.get_runtime_context().gcs_address}, default="")


def started_here() -> bool:
    """Return whether this process has started the cluster that it is connected to. Ray 2.61.

    A session's name ends with the pid of the process that started it.
    """
    return bool(ray.get_runtime_context().get_session_name().endswith(f"_{os.getpid()}"))


def draining_nodes() -> dict[str, int]:
    """Return the ids of draining nodes, which `ray.nodes()` doesn't mark, and when they end. Ray 2.61.

    The time is in milliseconds since the epoch; 0: not known.
    """
    found: dict[str, int] = ray._private.state.state.get_draining_nodes()
    return found


def free_resources() -> dict[str, dict[str, float]]:
    """Return the free resources of each node, also of draining ones, by node id and Ray's resource names. Ray 2.61.

    `ray.available_resources()` only returns their sum.
    """
    free: dict[str, dict[str, float]] = ray._private.state.state.available_resources_per_node()
    return free


def lean_actor_class(cls: type) -> Any:
    """Return `ray.remote(cls)` for actors that handle no objects of the user. Ray 2.61.

    They don't import pyarrow and pydantic for Ray's serializers, which would delay their start by 0.3 s. Their calls
    are not in Ray's list of tasks, where they would displace those of the user.
    """
    lean = type(cls.__name__, (cls,), {"__module__": cls.__module__, "_lean": _WithoutSerializers()})
    return ray.remote(enable_task_events=False)(lean)


class _WithoutSerializers:
    """Takes effect where it is unpickled: Ray loads an actor's class before it sets up its serializers."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _skip_serializers, ()


def _skip_serializers() -> None:
    with contextlib.suppress(KeyError, AttributeError):  # in a later release, the start only takes longer
        worker = ray._private.worker.global_worker
        if not worker.actor_id.is_nil() and not worker.actors:  # not in a process that only gets a handle
            vars(sys.modules["ray.util.serialization_addons"])["apply"] = lambda _: None


@contextlib.contextmanager
def fast_actor_requests() -> Iterator[None]:
    """Let a driver request its first actors sooner. Ray 2.61.

    Ray's serializers import some libraries. Postpone that until the block ends, unless other threads may have objects
    of these libraries. Also skip a hash of the actors' classes, which Ray computes and never reads.
    """
    worker = ray._private.worker.global_worker
    addons: Any = sys.modules.get("ray.util.serialization_addons")
    postponed: list[Any] = []
    try:
        if hasattr(addons, "apply") and not any(name in sys.modules for name in ("pyarrow", "pydantic", "starlette")):
            with worker.lock, _replaced(addons, "apply", postponed.append):
                worker.get_serialization_context()
        vars(worker.function_actor_manager)["compute_collision_identifier"] = lambda _: b""
        yield
    finally:
        vars(worker.function_actor_manager).pop("compute_collision_identifier", None)
        for context in postponed:
            with worker.lock:
                try:
                    addons.apply(context)
                except BaseException:  # Ctrl-C: Ray's next call creates a complete context
                    worker.serialization_context_map.clear()
                    raise


def unpin(references: Sequence[Any]) -> None:
    """Release objects that Ray keeps forever because cloudpickle has pickled their references. Ray 2.60."""
    for reference in references:
        ray._private.worker.global_worker.core_worker.remove_object_ref_reference(reference)


def put(key: bytes, value: bytes, namespace: str) -> None:
    """Write to the cluster's key-value store. Raises `RpcError` if it doesn't answer for `STORE_SECONDS`. Ray 2.60.

    Ray's own function would wait forever for a cluster that has ended.
    """
    client = internal_kv.global_gcs_client
    client.internal_kv_put(key, value, True, namespace.encode(), STORE_SECONDS)


def get(key: bytes, namespace: str) -> bytes | None:
    """Read from the cluster's key-value store. Returns None if there is no such key. Ray 2.61."""
    found: bytes | None = internal_kv._internal_kv_get(key, namespace=namespace)
    return found


def keys(prefix: bytes, namespace: str) -> list[bytes]:
    """Return the keys in the cluster's key-value store that begin with `prefix`. Ray 2.61."""
    found: list[bytes] = internal_kv._internal_kv_list(prefix, namespace=namespace)
    return found


def delete(key: bytes, namespace: str) -> None:
    """Delete a key from the cluster's key-value store. Ray 2.61."""
    internal_kv._internal_kv_del(key, namespace=namespace)


@contextlib.contextmanager
def started_in_own_sessions() -> Iterator[None]:
    """In the block, `ray.init` starts its processes in new sessions, not in the caller's process group. Ray 2.61."""
    popen = functools.partial(ray._private.services.ConsolePopen, start_new_session=True)
    with _replaced(ray._private.services, "ConsolePopen", popen):
        yield


@contextlib.contextmanager
def sigterm_handler_kept() -> Iterator[None]:
    """In the block, `ray.init` replaces no SIGTERM handler by its own, which exits with code 15. Ray 2.60."""
    install = ray._private.utils.set_sigterm_handler

    def install_if_free(handler: Any) -> None:
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            install(handler)

    with _replaced(ray._private.utils, "set_sigterm_handler", install_if_free):
        yield


def token_required() -> bool:
    """Return whether the cluster that this process is connected to requires a token. Ray 2.61."""
    from ray._private.authentication.authentication_utils import is_token_auth_enabled

    return bool(is_token_auth_enabled())


def set_auth_mode(mode: str | None) -> None:
    """Set RAY_AUTH_MODE for the next connection of this process. None: unset. Ray 2.61.

    Ray reads the variable and the token once per process.
    """
    from ray._raylet import AuthenticationTokenLoader, Config  # type: ignore[attr-defined]

    os.environ.pop("RAY_AUTH_MODE", None)
    if mode is not None:
        os.environ["RAY_AUTH_MODE"] = mode
    Config.initialize("")
    AuthenticationTokenLoader.instance().reset_cache()


def use_own_token() -> None:
    """Connect with the user's token from now on, if there is one. Ray 2.60."""
    from ray._raylet import AuthenticationTokenLoader  # type: ignore[attr-defined]

    if AuthenticationTokenLoader.instance().has_token(ignore_auth_mode=True):
        set_auth_mode("token")


@contextlib.contextmanager
def no_notices() -> Iterator[None]:
    """In the block, Ray prints no notices of dead workers, which `log_to_driver=False` doesn't suppress. Ray 2.61."""
    with _replaced(ray._private.worker, "_worker_logs_enabled", value=False):  # Ray's debugger uses this switch
        yield


@functools.cache
def hidden_workers() -> deque[tuple[str, int]]:
    """Return a list of hosts and pids. Ray prints no notices about the deaths of these workers. Ray 2.61.

    raylaunch reports them itself. It ends workers by SIGKILL, for which Ray's notices suggest wrong reasons. They may
    arrive after the end of a run, so the list lives as long as the process.
    """
    hidden: deque[tuple[str, int]] = deque(maxlen=20_000)
    shown = ray._private.worker.print_to_stdstream

    def show(data: dict[str, Any], ignore_prefix: bool) -> None:
        about = re.search(r"Worker IP address: (\S+) .*Worker PID: (\d+)", data["lines"][0] if data["lines"] else "")
        if data["pid"] != "raylet" or about is None or (about[1], int(about[2])) not in hidden:
            shown(data, ignore_prefix)

    ray._private.worker.print_to_stdstream = show
    return hidden


# -- for workers that use Ray (rank/worker_actor.py) -----------------------------------------------------------------

#: The releases with which `register_worker` is tested. With others, workers use `connect_as_driver`.
HANDOVER_RELEASES = ("2.60.", "2.61.")
_WORKER_PROGRAM = "ray._private.workers.default_worker"


def child_env() -> dict[str, str]:
    """Return the variables with which a child of this process can connect to Ray, as a worker or a driver. Ray 2.61.

    A driver gets this process's runtime_env in the same way as the program of `ray job submit`.
    """
    context = ray.get_runtime_context()
    given = {name: value for name, value in os.environ.items() if name.startswith(("RAY_", "PYTHONBREAKPOINT"))}
    runtime_env = json.loads(context.runtime_env.serialize())
    if runtime_env.pop("worker_process_setup_hook", None):  # only this job can load it
        runtime_env.get("env_vars", {}).pop(ray._private.ray_constants.WORKER_PROCESS_SETUP_HOOK_ENV_VAR, None)
    job = json.dumps({"runtime_env": runtime_env})
    return {**given, "RAY_ADDRESS": context.gcs_address, RAY_JOB_CONFIG_JSON_ENV_VAR: job}


@functools.cache
def import_worker_modules() -> None:
    """Import what `register_worker` needs. Ray 2.61."""
    runpy.run_module(_WORKER_PROGRAM)
    # Forks lack the thread of pyarrow's jemalloc pool, so that pool returns free memory only while it is in use.
    for name in ("ray._common.usage.usage_lib", "ray._common.pydantic_compat", "pydantic.v1", "pyarrow.json"):
        with contextlib.suppress(ImportError):
            importlib.import_module(name)


def worker_arguments(command: list[str], mark: str) -> list[str]:
    """Return the arguments for `register_worker`, if this command sets up a worker with this mark, else []. Ray 2.61.

    Ray runs setup_worker.py, which imports Ray and then executes the worker's program without its own options.
    """
    own = ("--serialized-runtime-env-context=", "--language=")
    if not any(word.startswith(own[0]) and mark in word for word in command):
        return []
    # Options of Python, such as -s, may come before the program.
    program = itertools.dropwhile(lambda word: not word.endswith("default_worker.py"), command)
    return [word for word in program if not word.startswith(own)]


def register_worker(arguments: list[str]) -> None:
    """Register this process as the worker that Ray has started with this command line. Ray 2.61.

    The process keeps its signal handlers and its niceness.
    """
    worker = ray._private.worker.global_worker
    os.environ[ray._private.ray_constants.RAY_WORKER_NICENESS] = "0"  # it has inherited that of a worker
    with _signals_kept(), _replaced(sys, "argv", arguments), _replaced(worker, "main_loop", lambda: None):
        runpy.run_module(_WORKER_PROGRAM, run_name="__main__")
    atexit.unregister(ray.shutdown)  # Ray would kill the process during the user's exit handlers


def execute_calls() -> None:
    """Execute Ray's calls to this worker. End the process when Ray ends the worker. Ray 2.61."""
    try:
        ray._private.worker.global_worker.core_worker.run_task_loop()
    finally:
        os._exit(1)


def clear_in_tasks(variable: str) -> None:
    """Give this variable of the runtime_env an empty value in all tasks that this process submits. Ray 2.61."""
    submit = RemoteFunction._remote

    def submit_without(*args: Any, serialized_runtime_env_info: str | None = None, **options: Any) -> Any:
        info = json.loads(serialized_runtime_env_info or "{}")
        runtime_env = json.loads(info.get("serializedRuntimeEnv", "{}"))
        runtime_env.setdefault("env_vars", {})[variable] = ""
        info["serializedRuntimeEnv"] = json.dumps(runtime_env)
        return submit(*args, serialized_runtime_env_info=json.dumps(info), **options)

    RemoteFunction._remote = submit_without


def has_logging_config() -> bool:
    """Return whether the job was started with `ray.init(logging_config=...)`. Ray 2.61."""
    return ray._private.worker.global_worker.job_logging_config is not None


def connect_as_driver(namespace: str) -> None:
    """Connect this process to the cluster in RAY_ADDRESS as a job of its own. Ray 2.61."""
    with _signals_kept():
        ray.init(namespace=namespace, logging_level="warning", ignore_reinit_error=True)


@contextlib.contextmanager
def _signals_kept() -> Iterator[None]:
    """In the block, Ray installs no signal handlers. That for SIGTERM would abort the process after 3 s."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    with (
        _replaced(ray._private.ray_constants, "RAY_DISABLE_FAILURE_SIGNAL_HANDLER", value=True),
        _replaced(ray._private.utils, "set_sigterm_handler", lambda _: None),
    ):
        yield
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


# -- for raylaunch.testing -------------------------------------------------------------------------------------------


@contextlib.contextmanager
def no_address_file() -> Iterator[None]:
    """In the block, Ray's `Cluster` neither writes nor removes the machine's address file. Ray 2.61.

    Nothing else calls the two replaced functions while a cluster starts or ends.
    """

    def nothing(*_: Any) -> None:
        pass

    with (
        _replaced(ray._private.utils, "write_ray_address", nothing),
        _replaced(ray._common.utils, "reset_ray_address", nothing),
    ):
        yield


def drain_node(address: str, node: str, seconds: float) -> None:
    """Tell the cluster at this address that a node will be preempted in `seconds` seconds. Ray 2.61.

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
    """Return the raylet processes of a node of Ray's `Cluster`: one, or none after the node was removed. Ray 2.61."""
    return [info.process for info in node.all_processes.get("raylet", [])]


@contextlib.contextmanager
def _replaced(module: Any, name: str, value: Any) -> Iterator[None]:
    before = getattr(module, name)
    setattr(module, name, value)
    try:
        yield
    finally:
        setattr(module, name, before)
