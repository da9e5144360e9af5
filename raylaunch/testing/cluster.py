"""Ray clusters of several nodes on this machine, for tests that kill, pause or drain nodes and workers.

    with LocalCluster(nodes=2, cpus=2) as cluster:
        run = cluster.start_run(train, num_workers=2)
        run.running()
        cluster.kill_node(cluster.nodes[1])

All nodes share one IP address. GPUs may be fake: `gpus=2` works on a machine without any, with `backend="gloo"`.

Other Ray clusters are not affected. Ray 2.60 writes the address of the newest cluster to a file, and a plain
`ray.init()` connects to that address. A LocalCluster's address is not written there. While this process is connected,
RAY_ADDRESS is set to the LocalCluster's address, so that programs started by the test connect to it too.
"""

from __future__ import annotations

import contextlib
import glob
import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import Any

import psutil
import ray
import ray.exceptions
from ray.cluster_utils import Cluster
from ray.util.placement_group import placement_group_table

from raylaunch import ray_private
from raylaunch.core.coordinator.actor import NAMESPACE, Member, Status, actor_name
from raylaunch.core.driver.loop import abandon_all_runs
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.exit_record import exit_record_path
from raylaunch.core.system.env import FAKE_GPUS
from raylaunch.core.system.linux import open_files, open_pidfd
from raylaunch.core.system.paths import log_root
from raylaunch.errors import ConfigError
from raylaunch.testing import cluster_reaper
from raylaunch.testing.background_run import BackgroundRun
from raylaunch.testing.cluster_reaper import KILL_SECONDS, MARK, processes

#: Shorter than Ray's defaults (5 s, 3 s, 10 s, 5 times): Ray declares a dead node dead after about 2 s instead of 15.
#: Tests with `fast_health_checks=False` use the defaults.
FAST_HEALTH_CHECKS = {
    "health_check_initial_delay_ms": 1000,
    "health_check_period_ms": 500,
    "health_check_timeout_ms": 1000,
    "health_check_failure_threshold": 2,
}

RAY_ADDRESS = "RAY_ADDRESS"
#: Timeout for a call to a run's coordinator. Ray needs 1.7 s to restart it.
STATUS_TIMEOUT = 30.0
#: Timeout for the runs to end when this process disconnects.
END_TIMEOUT = 10.0
#: Timeout for Ray to release the resources of processes that have exited.
RELEASE_TIMEOUT = 5.0


class LocalCluster:
    """A Ray cluster of processes on this machine. This process is its driver, connected to the first node.

    Create it on the main thread, in a process that is not connected to Ray. The cluster's processes end with this
    process, also when it is killed.

    Args:
        nodes: number of nodes.
        cpus: CPUs of each node. May be more than the machine has.
        gpus: GPUs of each node. They are fake if the machine has fewer.
        fast_health_checks: declare a dead node dead after about 2 s instead of 15.

    Attributes:
        nodes: the live nodes: Ray's own objects, each with a `node_id`. The first is the driver's.
        address: for `ray.init(address=...)` in another process.
        log_dir: Ray's log folder, with the workers' output. Its subfolder `raylaunch` has the journals. It is not
            deleted.

    Raises:
        ConfigError: an argument is invalid, or this process or thread can't have a cluster. Nothing was started.
    """

    def __init__(self, nodes: int = 1, cpus: int = 2, gpus: int = 0, *, fast_health_checks: bool = True) -> None:
        _check_count("nodes", nodes, 1)
        _check_count("cpus", cpus, 0)
        _check_count("gpus", gpus, 0)
        _check_main_thread()
        _check_not_connected()
        self.cpus, self.gpus = cpus, gpus
        self.nodes: list[Any] = []
        self.address = self.log_dir = ""
        self._mark = uuid.uuid4().hex
        self._cluster = Cluster()
        own = open_pidfd(os.getpid())
        self._reaper = subprocess.Popen(
            [sys.executable, "-I", "-S", cluster_reaper.__file__, self._mark, str(own)],
            stdin=subprocess.PIPE,
            pass_fds=[own],
            start_new_session=True,  # Ctrl-C in a terminal doesn't reach it
        )
        os.close(own)
        self._ray_address: str | None = None  # the variable's value before `connect`
        self._connected = self._changed = self._shut_down = False
        try:
            # With a port, Ray 2.61 logs an error if another program has it.
            settings: dict[str, Any] = {"_system_config": FAST_HEALTH_CHECKS} if fast_health_checks else {}
            # Tests need neither Ray's autoscaler nor its log monitor, and each is a process.
            self.add_node(
                include_dashboard=False, dashboard_port=None, no_monitor=True, include_log_monitor=False, **settings
            )
            self.address = self._cluster.address
            for _ in range(nodes - 1):
                self.add_node()
            self._changed = False
            self.connect()
            self.log_dir = os.path.dirname(log_root())
        except BaseException:
            self.shutdown()
            raise

    # -- the driver's connection -------------------------------------------------------------------------------------

    def connect(self) -> None:
        """Connect this process to the cluster again, after `disconnect`. A new cluster is already connected."""
        self._check_not_shut_down()
        if self._connected and ray.is_initialized():
            return
        self.disconnect()  # the program may have called ray.shutdown() itself
        _check_not_connected()
        self._ray_address = os.environ.get(RAY_ADDRESS)
        os.environ[RAY_ADDRESS] = self.address
        self._connected = True
        # With an explicit address: a plain ray.init() connects to the newest cluster of the machine.
        with sigterm_untouched():
            ray.init(address=self.address, log_to_driver=False)

    def disconnect(self) -> None:
        """Disconnect from the cluster. This ends all runs, actors and placement groups of this process.

        Raises:
            RuntimeError: a run did not end.
        """
        if not self._connected:
            return
        self._connected = False
        try:
            abandon_all_runs(END_TIMEOUT)
            ray.shutdown()
            # A run that was still starting ends by itself when the connection is closed. Until then, its Ray calls may
            # reconnect (Ray 2.60). So RAY_ADDRESS keeps this cluster's address, and `ray.shutdown()` is called again.
            deadline = time.monotonic() + END_TIMEOUT
            runs = _run_threads()
            for thread in runs:
                thread.join(max(0.0, deadline - time.monotonic()))
            ray.shutdown()
        finally:
            set_environment({RAY_ADDRESS: self._ray_address})
        if alive := [thread.name for thread in runs if thread.is_alive()]:
            raise RuntimeError(f"{', '.join(alive)}: still running {END_TIMEOUT:g} s after ray.shutdown()")

    # -- runs, workers and nodes -------------------------------------------------------------------------------------

    def start_run(self, train_fn: Callable[..., Any], **arguments: Any) -> BackgroundRun:
        """Start `raylaunch.run(train_fn, **arguments)` in the background."""
        self._check_connected()
        return BackgroundRun(self, train_fn, arguments)

    def status(self, run: BackgroundRun | str) -> Status:
        """Return the state of a run: `phase`, `generation`, `members` by rank, `ready_spares`, `restarts`.

        Args:
            run: the run, or its id.

        Raises:
            ConfigError: no such run is going on.
            TimeoutError: its coordinator doesn't answer. It may be restarting.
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
        return status

    def member(self, run: BackgroundRun | str, rank: int) -> Member:
        """Return a rank's `node`, `host` and `process.pid`. Raises ConfigError if there is no such rank."""
        members = self.status(run).members
        if rank not in members:
            now = f"ranks {sorted(members)}" if members else "none: no generation runs; wait for run.running()"
            raise ConfigError(f"rank={rank!r}: must be a rank of the run, which has {now}")
        return members[rank]

    def kill_worker(self, run: BackgroundRun | str, rank: int) -> None:
        """Kill a rank's process with SIGKILL."""
        os.kill(_rank_of(self.member(run, rank).process), signal.SIGKILL)

    def pause_worker(self, run: BackgroundRun | str, rank: int) -> int:
        """Stop a rank's process with SIGSTOP. Returns its pid; SIGCONT continues it."""
        pid = _rank_of(self.member(run, rank).process)
        os.kill(pid, signal.SIGSTOP)
        return pid

    def add_node(self, *, cpus: int | None = None, gpus: int | None = None, **options: Any) -> Any:
        """Add a node, and return it when Ray has registered it.

        Args:
            cpus: its CPUs; default: as the other nodes.
            gpus: its GPUs; default: as the other nodes.
            options: Ray's other options of a node: `labels={"zone": "a"}`, `resources={"disk": 1}`.
        """
        self._check_not_shut_down()
        if wrong := {"num_cpus", "num_gpus"} & options.keys():
            raise ConfigError(f"{', '.join(sorted(wrong))}: no such argument; write cpus=, gpus=")
        _check_main_thread()
        cpus, gpus = self.cpus if cpus is None else cpus, self.gpus if gpus is None else gpus
        _check_count("cpus", cpus, 0)
        _check_count("gpus", gpus, 0)
        if gpus > len(glob.glob("/dev/nvidia[0-9]*")):
            options["env_vars"] = {FAKE_GPUS: "1", **options.get("env_vars", {})}
        with ray_private.no_address_file(), sigterm_untouched(), environment({MARK: self._mark, RAY_ADDRESS: None}):
            node = self._cluster.add_node(num_cpus=cpus, num_gpus=gpus, **options)
        self.nodes.append(node)
        self._changed = True
        return node

    def kill_node(self, node: Any) -> None:
        """Kill a node's raylet and its child processes, to simulate a power failure. The ranks end at once."""
        self.kill_nodes([node])

    def kill_nodes(self, nodes: Sequence[Any]) -> None:
        """Kill several nodes at once, but not the first one: Ray would end the driver with it."""
        victims = list(nodes)
        for node in victims:
            self._check_node(node)
            if node is self.nodes[0]:
                raise ConfigError(
                    f"node={_describe(node)}: the driver's own node can't be killed: Ray would end this process with it"
                )
        raylets = [psutil.Process(raylet.pid) for node in victims for raylet in ray_private.raylets_of(node)]
        for process in [one for raylet in raylets for one in (raylet, *raylet.children(recursive=True))]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        for node in victims:
            self.forget_node(node)

    def forget_node(self, node: Any) -> None:
        """Remove what is left of a node that has died."""
        self._check_node(node)
        self.nodes.remove(node)
        self._changed = True
        self._cluster.remove_node(node, allow_graceful=False)  # reaps the raylet, and ends its helper processes

    def drain_node(self, node: Any, *, seconds: float = 60.0) -> None:
        """Tell Ray that a node will be preempted in `seconds`. The node keeps working until it is killed."""
        self._check_node(node)
        if not seconds > 0:
            raise ConfigError(f"seconds={seconds!r}: must be more than 0")
        self._changed = True
        ray_private.drain_node(self.address, node.node_id, seconds)

    # -- shutdown ----------------------------------------------------------------------------------------------------

    def as_new(self) -> bool:
        """Return whether another test can use the cluster: no node was added or lost, and nothing runs on it.

        Waits up to 5 s for processes that are ending.
        """
        if self._shut_down or self._changed or any(_raylet_ended(node) for node in self.nodes):
            return False
        deadline = time.monotonic() + RELEASE_TIMEOUT
        while self._in_use():
            if time.monotonic() > deadline:
                return False
            time.sleep(0.05)
        return True

    def shutdown(self) -> None:
        """Disconnect, and end the cluster and everything that was started in it."""
        if self._shut_down:
            return
        self._shut_down = True
        try:
            self.disconnect()
        finally:
            self.nodes.clear()
            try:
                with ray_private.no_address_file():
                    self._cluster.shutdown()
            finally:
                self._reap()

    def __enter__(self) -> LocalCluster:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.shutdown()

    # -- internals ---------------------------------------------------------------------------------------------------

    def _in_use(self) -> bool:
        """Return whether anything of a run is left. Actors and placement groups are checked only while connected."""
        if any("RAYLAUNCH_RUN_ID" in environment for _, environment in processes(self._mark)):
            return True
        if not self._connected:
            return False
        groups = any(info["state"] != "REMOVED" for info in placement_group_table().values())
        actors = ray.util.list_named_actors(all_namespaces=True)
        return bool(groups or actors or _amounts(ray.available_resources()) != _amounts(ray.cluster_resources()))

    def _reap(self) -> None:
        """End all processes of the cluster that are left, also those in sessions of their own."""
        assert self._reaper.stdin is not None, "it was given a pipe"
        self._reaper.stdin.close()
        # Not 0: the reaper did not start, or some processes have not ended.
        if self._reaper.wait(2 * KILL_SECONDS) != 0 and not cluster_reaper.reap(self._mark):
            left = [pid for pid, _ in processes(self._mark)]
            raise RuntimeError(f"processes {left} of the cluster have not ended {KILL_SECONDS:g} s after SIGKILL")

    def _check_not_shut_down(self) -> None:
        if self._shut_down:
            raise ConfigError("this LocalCluster has been shut down")

    def _check_connected(self) -> None:
        self._check_not_shut_down()
        if not self._connected or not ray.is_initialized():
            raise ConfigError("this process is not connected to its LocalCluster; call its connect()")

    def _check_node(self, node: Any) -> None:
        self._check_not_shut_down()
        if not any(node is known for known in self.nodes):
            known = ", ".join(map(_describe, self.nodes))
            raise ConfigError(f"node={_describe(node)}: must be one of the cluster's `nodes`, which are {known}")


def _check_count(name: str, value: Any, minimum: int) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or value < minimum:
        raise ConfigError(f"{name}={value!r}: must be a whole number, {minimum} or more")


def _check_main_thread() -> None:
    if threading.current_thread() is not threading.main_thread():
        raise ConfigError(
            "LocalCluster: nodes can be started only on the main thread: Ray sets a signal handler there, and the nodes"
            " end with the thread that started them"
        )


def _check_not_connected() -> None:
    if ray.is_initialized():
        raise ConfigError(
            "LocalCluster: this process is already connected to a Ray cluster, and can't connect to a second one;"
            " call ray.shutdown() first, or shut down the other LocalCluster"
        )


def _describe(node: Any) -> str:
    return str(getattr(node, "node_id", None) or repr(node))[:60]


def _amounts(resources: dict[str, float]) -> dict[str, float]:
    """Return only CPUs and GPUs: some memory is always in use."""
    return {name: resources.get(name, 0.0) for name in ("CPU", "GPU")}


def _run_threads() -> list[threading.Thread]:
    """Return the threads of this process's runs."""
    return [thread for thread in threading.enumerate() if thread.name.startswith("raylaunch-")]


def _raylet_ended(node: Any) -> bool:
    return all(raylet.poll() is not None for raylet in ray_private.raylets_of(node))


def _rank_of(worker: Process) -> int:
    """Return the pid of a worker's rank: a process forked for it, or else the worker itself."""
    name = exit_record_path("", worker).name
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):  # it has ended, or belongs to another user
            if process.pid != worker.pid and os.getsid(process.pid) == process.pid:
                held = {os.path.basename(path) for path in open_files(process.pid)}
                token = process.environ().get("RAYLAUNCH_TOKEN", "")
                if name in held or token.endswith(f"-{worker.pid}-{worker.started}"):
                    return int(process.pid)
    return worker.pid


class ClusterKeeper:
    """Keeps a test's cluster for the next test, if that needs the same arguments and nothing has changed in it."""

    def __init__(self) -> None:
        self._cluster: LocalCluster | None = None
        self._arguments: dict[str, Any] = {}

    def take(self, arguments: dict[str, Any]) -> LocalCluster:
        """Return an unused cluster with these arguments. This process is its driver."""
        if self._cluster is None or arguments != self._arguments or not self._reconnect(self._cluster):
            self.close()
            self._cluster, self._arguments = LocalCluster(**arguments), arguments
        return self._cluster

    def give_back(self) -> None:
        """Disconnect from the cluster, which ends the test's runs. Shut it down if the test has changed it."""
        if self._cluster is None:
            return
        try:
            self._cluster.disconnect()
        except BaseException:
            self.close()
            raise
        if not self._cluster.as_new():
            self.close()

    def close(self) -> None:
        """Shut the cluster down."""
        cluster, self._cluster = self._cluster, None
        if cluster is not None:
            cluster.shutdown()

    @staticmethod
    def _reconnect(cluster: LocalCluster) -> bool:
        if not cluster.as_new():  # it was shut down or has died since the last test
            return False
        try:
            cluster.connect()
        except (OSError, RuntimeError):  # it runs, but doesn't answer
            return False
        return cluster.as_new()


# -- keeping Ray 2.60 from changing this process's signal handler and environment --------------------------------------


@contextlib.contextmanager
def sigterm_untouched() -> Iterator[None]:
    """Restore the SIGTERM handler at the end of the block.

    Ray 2.60 sets its own handler, which ends the cluster and raises SystemExit. pytest then reports a failed test. The
    handler isn't needed: the kernel ends a cluster's processes with the process that started them (PR_SET_PDEATHSIG).
    """
    before = signal.getsignal(signal.SIGTERM)
    try:
        yield
    finally:
        if before is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, before)


@contextlib.contextmanager
def environment(variables: dict[str, str | None]) -> Iterator[None]:
    """Change environment variables of this process for the block. None removes a variable."""
    before = {name: os.environ.get(name) for name in variables}
    set_environment(variables)
    try:
        yield
    finally:
        set_environment(before)


def set_environment(variables: dict[str, str | None]) -> None:
    """Set environment variables of this process. None removes a variable."""
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
