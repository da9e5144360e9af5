"""`LocalCluster`: a Ray cluster of several nodes on this machine, for tests that kill, pause or drain parts of it.

The cluster is built on `ray.cluster_utils`. Each node is a separate raylet, and all nodes listen on loopback. The
pytest plugin uses `ClusterCache` to reuse a cluster between tests.

A LocalCluster doesn't affect other Ray clusters on the machine. Ray 2.60 normally writes the address of the newest
cluster to a file, which a plain `ray.init()` reads, but a LocalCluster suppresses that file. Instead, it sets
RAY_ADDRESS and a token of its own while this process is connected, so that only the programs started by the test find
the cluster, and may use it.
"""

from __future__ import annotations

import contextlib
import glob
import itertools
import logging
import os
import secrets
import signal
import tempfile
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import Any, Literal

import psutil
import ray
import ray.exceptions
from ray.cluster_utils import Cluster
from ray.util.placement_group import placement_group_table

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.coordinator.actor import NAMESPACE, Member, Status, actor_name
from raylaunch._internal.core.driver.connection import close_own_connection
from raylaunch._internal.core.driver.loop import abandon_all_runs
from raylaunch._internal.core.driver.private_ray import off_the_network
from raylaunch._internal.core.driver.signals import replace_handlers
from raylaunch._internal.core.node.processes import find_marked, find_tree, kill_tree
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.exit_record import locate_ranks
from raylaunch._internal.core.rank.progress import wait_until
from raylaunch._internal.core.system import auth_token, own_ray
from raylaunch._internal.core.system.cuda_driver import gpu_uuids
from raylaunch._internal.core.system.env import CUDA, FAKE_GPUS, LOCAL_CLUSTER, NCCL_HOST_ID, NO_GPU_MASKS, device_order
from raylaunch._internal.core.system.paths import log_root
from raylaunch._internal.core.system.procfs import environ_of, own_process
from raylaunch._internal.core.system.ray_limits import object_store_bytes, save_address_space
from raylaunch._internal.core.system.temporary_env import environment
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster.keeper import Keeper, KeeperSettings
from raylaunch._internal.job_cluster.slurm import GPU_DEVICE_FILES
from raylaunch._internal.options.checks import check_integer, integer_from, or_auto
from raylaunch._internal.private_apis import ray_private
from raylaunch._public import set_public_module
from raylaunch.testing._background_run import BackgroundRun, RunSummary, T

logger = logging.getLogger("raylaunch")

#: With these settings, Ray detects a dead node in about 2 s instead of 15 s. Ray's defaults are an initial delay
#: of 5 s, a period of 3 s, a timeout of 10 s and a threshold of 5 failures.
FAST_HEALTH_CHECKS = {
    "health_check_initial_delay_ms": 1000,
    "health_check_period_ms": 500,
    "health_check_timeout_ms": 1000,
    "health_check_failure_threshold": 2,
}

RAY_ADDRESS = "RAY_ADDRESS"
#: The timeout of a status request to a run's coordinator, in seconds. It allows for the coordinator's restart.
STATUS_TIMEOUT = 30.0
#: How long the runs may take to terminate when this process disconnects, in seconds.
DISCONNECT_TIMEOUT = 10.0
#: How long Ray may take to release the resources of processes that have exited, in seconds.
RELEASE_TIMEOUT = 5.0
#: The memory from which the size of a node's object store follows. The store gets 150 MiB, as in Ray's own tests.
NODE_MEMORY_BYTES = 500 << 20
#: Every node that this process has started. Ray 2.61 keeps an ended node only in a handler of `atexit`. Since Python
#: 3.13, the forks of `multiprocessing` clear these handlers, and a fork can crash if it finalizes a node's connection.
_started_nodes: list[Any] = []


class LocalCluster:
    """A Ray cluster whose nodes all run on this machine. The calling process connects to it as the driver.

    Create the cluster on the main thread, in a process that isn't connected to Ray. The cluster's processes are
    terminated when this process exits, even if it is killed.

    The cluster listens only on loopback, and requires a token of its own unless RAY_AUTH_MODE is "disabled". While this
    process is connected, its environment has all that a subprocess needs for `ray.init()`.

    Args:
        nodes: The number of nodes.
        cpus: The number of CPUs that each node advertises. It may exceed the machine's CPU count.
        gpus: The number of GPUs of each node. Each node gets its own GPUs, from those in CUDA_VISIBLE_DEVICES. If the
            machine has too few GPUs for all nodes, the GPUs are fake: Ray schedules them, but CUDA can't use them, so
            runs need `backend="gloo"`.
        share_gpus: Whether several nodes may use the same GPU, so that one GPU is enough for NCCL between any number of
            nodes. Each node has its own NCCL_HOSTID, so NCCL takes the nodes for separate hosts. The GPUs of one node
            are still distinct, and each rank needs its own part of the GPU's memory.
        fast_health_checks: Whether Ray should detect a dead node in about 2 seconds instead of 15.

    Attributes:
        nodes: The live nodes, as Ray's node objects with a `node_id` attribute. The driver runs on the first node.
        address: The address that a subprocess can pass to `ray.init`.
        log_dir: Ray's log directory, which contains the workers' output and is kept after shutdown. The journals of the
            runs are in its subdirectory `raylaunch`.

    Raises:
        ConfigError: An argument is invalid, this isn't the main thread, or the process is already connected to Ray.

    Example:
        ::

            with LocalCluster(nodes=2, cpus=1) as cluster:
                run = cluster.start_run(train, num_workers=(1, 2))
                run.running()
                cluster.kill_node(cluster.nodes[1])
                assert run.result().world_size == 1
    """

    def __init__(
        self, nodes: int = 1, cpus: int = 2, gpus: int = 0, *, share_gpus: bool = False, fast_health_checks: bool = True
    ) -> None:
        check_integer("nodes", nodes, minimum=1)
        self.cpus = check_integer("cpus", cpus, minimum=0)
        self.gpus = check_integer("gpus", gpus, minimum=0)
        _check_main_thread()
        _check_not_connected()

        self.nodes: list[Any] = []
        self.address = ""
        self.log_dir = ""
        #: Every process of the cluster inherits this environment variable.
        self._marker = (LOCAL_CLUSTER, uuid.uuid4().hex)
        self._cluster = Cluster()
        #: The real GPUs that the nodes may take, and those that each node has taken, by the node's id.
        self._real_gpus = _visible_gpus()
        self._gpus_by_node: dict[str, tuple[str, ...]] = {}
        self._shares_gpus = share_gpus
        if len(self._real_gpus) < nodes * gpus and not share_gpus:
            self._real_gpus = []  # The first nodes should be alike, so all their GPUs are fake.

        keeper_settings = KeeperSettings(owner=own_process(), marker=self._marker)
        with tempfile.TemporaryDirectory(prefix="local-cluster-") as directory:  # Only a failed start needs the log.
            self._keeper = Keeper(keeper_settings, log_directory=directory, environ=os.environ)

        self._token = None if auth_token.is_disabled() else secrets.token_hex(32)
        #: Undoes the changes that `connect` has made to this process.
        self._connection = contextlib.ExitStack()
        self._is_connected = False
        #: Whether a node was added, drained or removed after the cluster had started.
        self._nodes_changed = False
        self._is_shut_down = False

        try:
            settings: dict[str, Any] = {"_system_config": FAST_HEALTH_CHECKS} if fast_health_checks else {}
            settings["temp_dir"] = own_ray.make_temp_dir()
            # Tests need neither Ray's autoscaler nor its log monitor, which would each cost a process.
            self.add_node(no_monitor=True, include_log_monitor=False, **own_ray.HEAD_OPTIONS, **settings)
            self.address = self._cluster.address
            for _ in range(nodes - 1):
                self.add_node()
            self._nodes_changed = False
            self.connect()
            self.log_dir = os.path.dirname(log_root())
        except BaseException:
            self.shutdown()
            raise

    # -- the driver's connection -------------------------------------------------------------------------------------

    def connect(self) -> None:
        """Connect this process to the cluster again, after `ray.shutdown`. A new cluster is already connected."""
        self._check_not_shut_down()
        if self._is_connected and ray.is_initialized():
            return
        self._disconnect()  # Clean up, in case the test has called ray.shutdown() itself.
        _check_not_connected()

        self._connection.enter_context(self._access())
        self._connection.enter_context(environment({RAY_ADDRESS: self.address}))
        self._is_connected = True
        # Pass the address explicitly, because a plain ray.init() may connect to another cluster on this machine.
        debugger = {"PYTHONBREAKPOINT": os.environ.get("PYTHONBREAKPOINT")}  # `ray.init` sets this variable.
        with sigterm_untouched(), environment(debugger), ray_private.without_uv_upload():
            ray.init(address=self.address, log_to_driver=False)

    @contextlib.contextmanager
    def _access(self) -> Iterator[None]:
        """Let this process and its new children reach the cluster during the block. A connected process already can."""
        with contextlib.ExitStack() as undo:
            if not self._is_connected:
                undo.enter_context(off_the_network())
                users_mode = os.environ.get("RAY_AUTH_MODE")
                users_token = os.environ.get("RAY_AUTH_TOKEN")
                undo.callback(ray_private.set_credentials, mode=users_mode, token=users_token)
                ray_private.set_credentials(mode="token" if self._token else "disabled", token=self._token)
            yield

    def _disconnect(self) -> None:
        """Disconnect from the cluster. This terminates this process's runs, actors and placement groups.

        Raises:
            RuntimeError: A run didn't terminate in time.
        """
        if not self._is_connected:
            return
        self._is_connected = False
        try:
            abandon_all_runs(DISCONNECT_TIMEOUT)
            ray.shutdown()
            # A run that was still starting fails once the connection is closed, but its Ray calls may reconnect first
            # (Ray 2.60). Keep RAY_ADDRESS on this cluster until the run has exited, and then disconnect again.
            deadline = Deadline(DISCONNECT_TIMEOUT)
            run_threads = _run_threads()
            for thread in run_threads:
                thread.join(deadline.remaining)
            ray.shutdown()
        finally:
            self._connection.close()

        stuck_threads = [thread.name for thread in run_threads if thread.is_alive()]
        if stuck_threads:
            raise RuntimeError(
                f"{', '.join(stuck_threads)}: still running {DISCONNECT_TIMEOUT:g} s after ray.shutdown()"
            )

    # -- runs, workers and nodes -------------------------------------------------------------------------------------

    def start_run(self, train_fn: Callable[..., T], **arguments: Any) -> BackgroundRun[T]:
        """Call `raylaunch.run(train_fn, **arguments)` in a background thread, and return immediately."""
        self._check_connected()
        return BackgroundRun(self, train_fn, arguments)

    def status(self, run: BackgroundRun | str) -> RunSummary:
        """Return the current status of a run.

        Args:
            run: The run, or its ID.

        Raises:
            ConfigError: The cluster has no active run with this ID.
            TimeoutError: The run's coordinator doesn't answer, perhaps because it is restarting.
        """
        self._check_connected()
        run_id = run.id if isinstance(run, BackgroundRun) else run
        try:
            coordinator = ray.get_actor(actor_name(run_id), namespace=NAMESPACE)
        except ValueError as error:
            raise ConfigError(f"run={run_id!r}: no such run is going on in the cluster at {self.address}") from error

        try:
            status: Status = ray.get(coordinator.status.remote(), timeout=STATUS_TIMEOUT)
        except (ray.exceptions.RayActorError, ray.exceptions.GetTimeoutError) as error:
            raise TimeoutError(f"run={run_id!r}: its coordinator does not answer: {error}") from error
        return RunSummary(
            is_running=status.phase == "running",
            generation=status.generation,
            world_size=len(status.members),
            ready_spares=status.ready_spares,
            _details=status,
        )

    def kill_worker(self, run: BackgroundRun | str, rank: int) -> None:
        """Kill a rank's process with SIGKILL. Raise `ConfigError` if the run currently has no such rank."""
        pid = _rank_pid(self._member(run, rank).process)
        os.kill(pid, signal.SIGKILL)

    def pause_worker(self, run: BackgroundRun | str, rank: int) -> int:
        """Pause a rank's process with SIGSTOP, and return its pid. Send SIGCONT to that pid to resume the rank."""
        pid = _rank_pid(self._member(run, rank).process)
        os.kill(pid, signal.SIGSTOP)
        return pid

    def add_node(
        self, *, cpus: int | Literal["auto"] = "auto", gpus: int | Literal["auto"] = "auto", **options: Any
    ) -> Any:
        """Add a node, wait until Ray has registered it, and return it.

        Args:
            cpus: The node's number of CPUs. "auto" selects the cluster's `cpus`.
            gpus: The node's number of GPUs. "auto" selects the cluster's `gpus`. The node may take the GPUs of a dead
                node. With `share_gpus`, it takes the GPUs that the fewest nodes use. If too few GPUs are available, the
                node's GPUs are fake.
            options: Further node options for Ray, such as `labels={"zone": "a"}` or `resources={"disk": 1}`.

        Raises:
            ConfigError: An argument is invalid, or this isn't the main thread.
        """
        self._check_not_shut_down()
        invalid_names = {"num_cpus", "num_gpus"} & options.keys()
        if invalid_names:
            raise ConfigError(f"{', '.join(sorted(invalid_names))}: no such argument; write cpus=, gpus=")
        _check_main_thread()
        or_auto(integer_from(0))("cpus", cpus)
        or_auto(integer_from(0))("gpus", gpus)
        cpus = self.cpus if cpus == "auto" else int(cpus)
        gpus = self.gpus if gpus == "auto" else int(gpus)

        options.setdefault("object_store_memory", object_store_bytes(NODE_MEMORY_BYTES))
        given_variables = options.pop("env_vars", None) or {}
        variables = {
            # Within a host, NCCL 2.30 connects ranks through P2P or shared memory instead of the network. On GPUs
            # without P2P, that has failed between ranks with different masks (nccl#1838, ray#64109).
            NCCL_HOST_ID: f"local-cluster-{uuid.uuid4().hex}",
            **self._gpu_variables(gpus, mask=given_variables.get(CUDA)),
            **given_variables,
        }
        with (
            self._access(),
            own_ray.starting(own_ray.VARIABLES | save_address_space()),
            ray_private.supervise_raylet_start(),
            ray_private.preserve_address_file(),
            sigterm_untouched(),
            environment(dict([self._marker])),
            # Ray 2.60 compares the node's number of GPUs with the mask of this process.
            environment({RAY_ADDRESS: None, CUDA: variables.get(CUDA)}),
        ):
            node = self._cluster.add_node(num_cpus=cpus, num_gpus=gpus, env_vars=variables, **options)
        self._gpus_by_node[node.node_id] = () if variables.get(FAKE_GPUS) else device_order(variables)[:gpus]
        self.nodes.append(node)
        _started_nodes.append(node)
        self._nodes_changed = True
        return node

    def kill_node(self, node: Any) -> None:
        """Simulate a power failure by killing a node's raylet and all of its descendants, including the ranks.

        Raises:
            ConfigError: The node isn't in `nodes`, or is the first node, whose loss would terminate this process.
        """
        self.kill_nodes([node])

    def kill_nodes(self, nodes: Sequence[Any]) -> None:
        """Kill several nodes at the same time. See `kill_node`."""
        victims = list(nodes)
        for node in victims:
            self._check_node(node)
            if node is self.nodes[0]:
                raise ConfigError(
                    f"node={_describe_node(node)}: the driver's own node can't be killed,"
                    " because Ray would terminate this process with it"
                )

        # List all processes before killing any, so that the nodes die together and no orphan is missed.
        victim_processes = []
        for node in victims:
            for raylet in ray_private.raylets_of(node):
                victim_processes += find_tree(psutil.Process(raylet.pid))
        kill_tree(lambda: victim_processes, seconds=0.0)

        for node in victims:
            self._forget_node(node)

    def drain_node(self, node: Any, *, deadline_seconds: float = 60.0) -> None:
        """Tell Ray that a node will be preempted in `deadline_seconds`. The node works until it is killed."""
        self._check_node(node)
        if not deadline_seconds > 0:
            raise ConfigError(f"{deadline_seconds=}: must be more than 0")
        self._nodes_changed = True
        ray_private.drain_node(self.address, node.node_id, deadline_seconds)

    # -- shutdown ----------------------------------------------------------------------------------------------------

    def _is_reusable(self) -> bool:
        """Return whether another test can reuse the cluster: its nodes are unchanged, and nothing is running on them.

        The method waits up to 5 seconds for processes that are still exiting.
        """
        if self._is_shut_down or self._nodes_changed or any(_has_raylet_exited(node) for node in self.nodes):
            return False

        return wait_until(lambda: not self._is_in_use(), RELEASE_TIMEOUT)

    def shutdown(self) -> None:
        """Disconnect, and kill the cluster together with every process that was started in it."""
        if self._is_shut_down:
            return
        self._is_shut_down = True
        try:
            self._disconnect()
        finally:
            self.nodes.clear()
            try:
                with self._access(), ray_private.preserve_address_file():
                    self._cluster.shutdown()
            finally:
                self._keeper.close()

    def __enter__(self) -> LocalCluster:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.shutdown()

    # -- internals ---------------------------------------------------------------------------------------------------

    def _member(self, run: BackgroundRun | str, rank: int) -> Member:
        """Return where a rank runs.

        Raises:
            ConfigError: The run currently has no such rank.
        """
        members = self.status(run)._details.members
        if not members:
            raise ConfigError(f"rank={rank!r}: the run has no ranks at the moment; call run.running() to wait for them")
        if rank not in members:
            raise ConfigError(f"rank={rank!r}: must be a rank of the run, which has ranks {sorted(members)}")
        return members[rank]

    def _forget_node(self, node: Any) -> None:
        """Remove a dead node from `nodes`, and kill its remaining helper processes."""
        self._check_node(node)
        self.nodes.remove(node)
        self._nodes_changed = True
        self._cluster.remove_node(node, allow_graceful=False)

    def _gpu_variables(self, count: int, *, mask: str | None) -> dict[str, str]:
        """Return the variables that give a new node `count` GPUs. `mask` is the caller's own choice, if any."""
        if count == 0:
            return {CUDA: "", FAKE_GPUS: "1"} if _installed_gpus() else {}

        live_nodes = [node for node in self.nodes if not _has_raylet_exited(node)]
        node_counts = Counter(gpu for node in live_nodes for gpu in self._gpus_by_node[node.node_id])
        available_gpus = [gpu for gpu in self._real_gpus if self._shares_gpus or not node_counts[gpu]]
        if mask is not None and self._real_gpus:
            return {}
        if count <= len(available_gpus):
            return {CUDA: ",".join(sorted(available_gpus, key=node_counts.__getitem__)[:count])}

        if visible_gpus := _visible_gpus():
            logger.warning(
                "LocalCluster: a node gets fake GPUs, because this machine has too few GPUs to give each node its own."
                " Its ranks get no real GPU, so they need backend='gloo'. To let the nodes share the real GPUs"
                " instead, pass share_gpus=True, and request at most gpus=%d for each node",
                len(visible_gpus),
            )
        exported_gpus = device_order(os.environ)
        if count <= len(exported_gpus) and os.environ.get(CUDA) not in NO_GPU_MASKS:
            return {CUDA: ",".join(exported_gpus), FAKE_GPUS: "1"}
        return {FAKE_GPUS: "1"}

    def _is_in_use(self) -> bool:
        """Return whether a run has left processes, actors, placement groups or reserved resources behind.

        While this process is disconnected from Ray, only the processes can be checked.
        """
        if any("RAYLAUNCH_RUN_ID" in environ_of(process.pid) for process in find_marked(self._marker)):
            return True
        if not self._is_connected:
            return False

        has_placement_groups = any(info["state"] != "REMOVED" for info in placement_group_table().values())
        has_named_actors = bool(ray.util.list_named_actors(all_namespaces=True))
        if has_placement_groups or has_named_actors:
            return True
        return _cpus_and_gpus(ray.available_resources()) != _cpus_and_gpus(ray.cluster_resources())

    def _check_not_shut_down(self) -> None:
        if self._is_shut_down:
            raise ConfigError("this LocalCluster has been shut down")

    def _check_connected(self) -> None:
        self._check_not_shut_down()
        if not self._is_connected or not ray.is_initialized():
            raise ConfigError("this process is not connected to its LocalCluster; call its connect()")

    def _check_node(self, node: Any) -> None:
        self._check_not_shut_down()
        if not any(node is live_node for live_node in self.nodes):
            node_ids = ", ".join(map(_describe_node, self.nodes))
            raise ConfigError(
                f"node={_describe_node(node)}: must be one of the cluster's `nodes`, which are {node_ids}"
            )


def _installed_gpus() -> list[str]:
    """Return the indices of this machine's GPUs. WSL has no device files for them, and a container may lack NVML."""
    count = len(gpu_uuids()) or len(glob.glob(GPU_DEVICE_FILES))
    return [str(index) for index in range(count)]


def _visible_gpus() -> list[str]:
    """Return the real GPUs that this process may use, with the names that they have in CUDA_VISIBLE_DEVICES."""
    installed_gpus = _installed_gpus()
    if CUDA not in os.environ or not installed_gpus:
        return installed_gpus

    def exists(name: str) -> bool:
        return name in installed_gpus or name.startswith(("GPU-", "MIG-"))

    # For CUDA, the first invalid entry ends the mask.
    return list(itertools.takewhile(exists, os.environ[CUDA].split(",")))


def _check_main_thread() -> None:
    if threading.current_thread() is not threading.main_thread():
        raise ConfigError(
            "LocalCluster: nodes can be started only on the main thread, because Ray installs a signal handler, and"
            " because a node dies when the thread that started it exits"
        )


def _check_not_connected() -> None:
    if ray.is_initialized():
        raise ConfigError(
            "LocalCluster: this process is already connected to a Ray cluster, and can't connect to a second one;"
            " call ray.shutdown() first, or shut down the other LocalCluster"
        )


def _describe_node(node: Any) -> str:
    return str(getattr(node, "node_id", None) or repr(node))[:60]


def _cpus_and_gpus(resources: dict[str, float]) -> dict[str, float]:
    """Return the CPU and GPU counts. Memory is left out, because even an idle cluster uses some."""
    return {name: resources.get(name, 0.0) for name in ("CPU", "GPU")}


def _run_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name.startswith("raylaunch-")]


def _has_raylet_exited(node: Any) -> bool:
    return all(raylet.poll() is not None for raylet in ray_private.raylets_of(node))


def _rank_pid(worker: Process) -> int:
    """Return the pid of the process that runs a worker's rank.

    Usually this is the worker itself, but the rank of a script is a separate process.
    """
    return next((pid for pid, _ in locate_ranks({0: worker}).values()), worker.pid)


class ClusterCache:
    """Reuses a cluster between tests, as long as they request the same arguments and leave its nodes unchanged."""

    def __init__(self) -> None:
        self._cluster: LocalCluster | None = None
        self._arguments: dict[str, Any] = {}

    def take(self, arguments: dict[str, Any]) -> LocalCluster:
        """Connect to an idle cluster with the given `LocalCluster` arguments, starting a new cluster if necessary."""
        close_own_connection()  # An earlier test may have called `raylaunch.run` without a cluster.
        if self._cluster is None or arguments != self._arguments or not self._try_reconnect(self._cluster):
            self.close()
            self._cluster = LocalCluster(**arguments)
            self._arguments = arguments
        return self._cluster

    def give_back(self) -> None:
        """Disconnect, which terminates the test's runs. Shut the cluster down if it can't be reused."""
        if self._cluster is None:
            return
        try:
            self._cluster._disconnect()
        except BaseException:
            self.close()
            raise
        if not self._cluster._is_reusable():
            self.close()

    def close(self) -> None:
        """Shut the cluster down."""
        cluster = self._cluster
        self._cluster = None
        if cluster is not None:
            cluster.shutdown()

    @staticmethod
    def _try_reconnect(cluster: LocalCluster) -> bool:
        """Reconnect to the previous test's cluster, and return whether the cluster can be reused."""
        if not cluster._is_reusable():  # The cluster was shut down or has died since the previous test.
            return False
        try:
            cluster.connect()
        except (OSError, RuntimeError):  # The cluster is running, but doesn't answer.
            return False
        return cluster._is_reusable()


# -- keeping Ray 2.60 from changing this process's signal handler ------------------------------------------------------


def sigterm_untouched() -> contextlib.AbstractContextManager[None]:
    """Restore the SIGTERM handler at the end of the `with` block.

    Ray 2.60 installs a handler that shuts down the cluster and raises SystemExit, which pytest reports as a failed
    test. That handler isn't needed, because the kernel kills a cluster's processes when their parent dies
    (PR_SET_PDEATHSIG).
    """
    handler: Any = signal.getsignal(signal.SIGTERM)  # The result is None for a handler that C code has installed.
    return replace_handlers({} if handler is None else {signal.SIGTERM: handler})


set_public_module("raylaunch.testing", LocalCluster)
