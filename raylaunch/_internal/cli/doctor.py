"""Implements `raylaunch doctor`, which checks whether a cluster is ready for runs, and suggests remedies.

A `NodeProbe` actor on each node reports the node's versions, GPUs and limits, and tests TCP connections to other nodes.
Test runs then train and recover from a killed rank (`doctor_training.py`): first with gloo on CPUs, and then with
NCCL on all GPUs, unless a GPU is in use. The last backend is tested both in actors and in forks. A final run
measures the devices and the network with that backend (`doctor_speed.py`).
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import logging
import os
import sys
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import Any

import ray
import ray.exceptions

from raylaunch._api import run
from raylaunch._deadlines import Deadline
from raylaunch._internal.cli import doctor_speed
from raylaunch._internal.cli.clusters import NoAnswerError, address_from_env, connected, running_clusters
from raylaunch._internal.cli.doctor_speed import Measurements, Speed
from raylaunch._internal.cli.doctor_training import EARLIEST_RESUMED_STEP, KILLED_STEP, TOLERANCE, train_and_compare
from raylaunch._internal.cli.node_probe import NO_LARGE_PACKETS, TORCH_TIMEOUT, NodeInfo, NodeProbe
from raylaunch._internal.core.coordinator.actor import NAMESPACE, actor_name
from raylaunch._internal.core.coordinator.decisions.handlers import version_mismatch
from raylaunch._internal.core.driver.connection import connect, disconnecting
from raylaunch._internal.core.driver.discovery import describe_other_users_clusters
from raylaunch._internal.core.driver.placement import node_names
from raylaunch._internal.core.driver.script_mistakes import ALLOW
from raylaunch._internal.core.system import cuda_driver
from raylaunch._internal.core.system.paths import ray_session_directory
from raylaunch._internal.core.system.pinned_calls import on_node
from raylaunch._internal.core.system.run_folders import LOG_DIR
from raylaunch._internal.core.system.temporary_env import environment
from raylaunch._internal.core.system.timer import calling_if_slow
from raylaunch._internal.core.system.versions import versions
from raylaunch._internal.failures.causes import SHARED_MEMORY_REMEDY
from raylaunch._internal.failures.errors import ConfigError, PlacementTimeoutError, RunFailedError, RunStoppedError
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.timeouts import Timeouts
from raylaunch._internal.plugins.status import driver_files as status_files
from raylaunch._internal.plugins.status.driver import forget
from raylaunch._internal.private_apis import ray_private
from raylaunch._internal.text import list_first, plural
from raylaunch._result import Report, RunResult

#: Timeout for each check, in seconds.
CHECK_TIMEOUT = 600.0
#: Timeout for a node's answer. Ray starts a process there, which may import torch.
NODE_TIMEOUT = TORCH_TIMEOUT + cuda_driver.PROBE_TIMEOUT + 10
NO_ANSWER = f"no answer within {NODE_TIMEOUT:g} s"
#: The number of other nodes to which each node connects.
PEERS = 8
#: The timeouts of a test run.
HANG_TIMEOUT = 60
TIMEOUTS = Timeouts(placement=15, start=90, hang=HANG_TIMEOUT, save=1, shutdown=1)
#: The ranks that measure speeds limit their all-reduces themselves. They are nearly idle while they use a slow link.
SPEED_TIMEOUTS = dataclasses.replace(TIMEOUTS, hang=None, collective=2 * doctor_speed.ALL_REDUCE_TIMEOUT)
#: The number of ranks that measure each node of a cluster without GPUs.
CPU_RANKS_PER_NODE = 2
#: How long a test run waits for its spares before a rank is killed, in seconds. The wait must not count as a hang.
SPARES_TIMEOUT = HANG_TIMEOUT - 20.0
SPARES_POLL_INTERVAL = 0.2
#: The kinds of worker, by their value of `isolation`.
WORKER_KINDS = {"actor": "actors", "process": "forks"}
#: A test rank reserves no CPU, because all CPUs may be in use. It reserves memory, because Ray refuses empty bundles.
RESOURCES = {"CPU": 0, "memory": 1 << 20}
#: The minimum requirements for a node. These values were chosen, not measured. Docker's /dev/shm has 64 MB.
MIN_SHM_BYTES = 1 << 30
MIN_DISK_BYTES = 5 << 30
MIN_OPEN_FILES = 4096
#: The memory that a worker must be able to lock for RDMA. This value was chosen, not measured.
#: Linux's default is 8 MiB, or 64 KiB on older kernels.
MIN_LOCKED_BYTES = 1 << 30
#: The maximum number of nodes that one line names.
MAX_NAMED_NODES = 3
_ALL_REDUCE = f"an all-reduce of {doctor_speed.MESSAGE_BYTES >> 20} MiB"
_HUNG_ALL_REDUCE_REMEDY = (
    "check the rate and the MTU of the links there. On GPUs, try again with NCCL_P2P_DISABLE=1, and then with"
    " NCCL_NET=Socket, to find the faulty transport"
)
_SOCKETS_REMEDY = (
    "install libibverbs1 and ibverbs-providers (for EFA, aws-ofi-nccl), give a container /dev/infiniband, and unset"
    " NCCL_IB_DISABLE"
)


@dataclasses.dataclass(frozen=True)
class Check:
    """The result of a check. `raylaunch doctor --json` prints its fields."""

    name: str
    #: Whether the check passed, or None if it was skipped.
    ok: bool | None
    #: A description of the check's findings.
    found: str
    #: Advice for the user. It is empty if there is no advice. A check that passes with advice is a warning.
    remedy: str = ""

    def __str__(self) -> str:
        state = {True: "warning" if self.remedy else "ok", False: "FAILED", None: "skipped"}[self.ok]
        return f"{state:8}{self.name:16}{self.found}{f' -> {self.remedy}' if self.remedy else ''}"


def time_limit(seconds: float) -> contextlib.AbstractContextManager[None]:
    """Exit this process if the block takes more than `seconds`. Ray then frees this process's cluster resources."""

    def abort() -> None:
        text = (
            f"raylaunch doctor: stopped after {seconds:g} s: the cluster doesn't answer. `ray status` may show more."
            " A wrong MTU has this effect too"
        )
        print(text, file=sys.__stderr__, flush=True)  # A test run redirects sys.stderr.
        os._exit(1)

    return calling_if_slow(abort, seconds=seconds)


def run_checks() -> Iterator[Check]:
    logging.getLogger("raylaunch").addHandler(logging.NullHandler())  # hides the log messages of the test runs
    clusters = running_clusters()
    if not clusters or os.environ.get("RAY_ADDRESS") == "local":
        yield from _check_this_machine()
        return
    permanent_clusters = [cluster for cluster in clusters if not cluster.ray_session_dir]
    # Avoid a standalone cluster if possible, because it shuts down when its run ends.
    if permanent_clusters and not address_from_env():
        clusters = permanent_clusters
    try:
        with connected(clusters[0].address):
            yield from _check_connected_cluster()
    except NoAnswerError as error:
        remedy = "run this command on one of its nodes, start its head with `ray start --head`, or correct RAY_ADDRESS"
        yield Check("cluster", ok=False, found=str(error), remedy=remedy)
    except ConfigError as error:  # The message already contains a remedy.
        yield Check("cluster", ok=False, found=str(error))


def _check_this_machine() -> Iterator[Check]:
    """Start a private Ray instance as `raylaunch run` would, and check its only node."""
    yield Check(
        "scope",
        ok=True,
        found="only this machine. To check several nodes without Ray, use `srun raylaunch cluster -- raylaunch doctor`",
        remedy=describe_other_users_clusters(),
    )
    try:
        with disconnecting():
            connect(Options(), log_to_driver=False)
            yield from _check_connected_cluster()
    except (ConnectionError, ConfigError) as error:  # The message already contains a remedy.
        yield Check("cluster", ok=False, found=str(error))


def _check_connected_cluster() -> Iterator[Check]:
    _show_activity("waiting for the head and the nodes to answer")
    nodes = {node["NodeID"]: node for node in ray.nodes() if node["Alive"]}
    probes = {node: on_node(node, NodeProbe).remote() for node in nodes}
    gpu_counts = {node: int(entry["Resources"].get("GPU", 0)) for node, entry in nodes.items()}
    host_names = node_names(list(nodes.values()))
    node_infos, errors = _gather(
        {node: probe.facts.remote(host_names[node], gpu_counts[node]) for node, probe in probes.items()}
    )
    names = {node: f"{host_names[node]} ({entry['NodeManagerAddress']})" for node, entry in nodes.items()}
    yield check_cluster(names, errors)

    token = ray_private.token_required()
    yield Check(
        "authentication",
        ok=True,
        found="this process has the token that the cluster requires"
        if token
        else "the cluster requires no token: anyone who can reach its ports can use it",
    )
    if not node_infos:
        return
    yield from check_nodes(list(node_infos.values()), versions())
    probes = {node: probes[node] for node in node_infos}
    yield _check_connections(probes, names)

    for check in _check_in_runs(nodes, node_infos=node_infos, probes=probes):
        # A lost node would look like a busy cluster, or like a fault of the other nodes.
        _, lost_nodes = _gather({node: probe.ping.remote() for node, probe in probes.items()})
        if lost_nodes:
            found = _group_by_problem({names[node]: "lost during the checks" for node in lost_nodes})
            remedy = (
                "unless an autoscaler has removed the node, check its network and its log raylet.out; then try again"
            )
            yield Check("cluster", ok=False, found=found, remedy=remedy)
            return
        yield check


def _check_in_runs(
    nodes: Mapping[str, Any], *, node_infos: Mapping[str, NodeInfo], probes: Mapping[str, Any]
) -> Iterator[Check]:
    """Train and measure on the nodes that have answered. `nodes` has Ray's entries for all nodes, by their ids."""
    # Test gloo with a rank on each node that has CPUs.
    gloo_nodes = [node for node in node_infos if nodes[node]["Resources"].get("CPU")] or list(node_infos)
    gloo_options = {
        "num_workers": max(2, len(gloo_nodes)),
        "placement_strategy": "STRICT_SPREAD" if len(gloo_nodes) > 1 else "auto",
        "exclude_nodes": tuple(nodes.keys() - gloo_nodes),
    }
    gpus = sum(info.ray_gpus for info in node_infos.values())
    gloo_isolations = ["process"] if gpus else list(WORKER_KINDS)  # Actors start slowly, so they are tested only once.
    for isolation in gloo_isolations:
        yield _check_training("gloo", isolation=isolation, probes=probes, options=gloo_options)
    if not gpus:
        gloo_options.update(num_workers=CPU_RANKS_PER_NODE * len(gloo_nodes), workers_per_node=CPU_RANKS_PER_NODE)
        yield from _measure_speeds("gloo", node_infos=node_infos, probes=probes, options=gloo_options)
        return

    used = gpus - sum(int(free.get("GPU", 0)) for free in ray_private.free_resources().values())
    if any(info.cuda_error or info.old_driver or _describe_missing_gpus(info) for info in node_infos.values()):
        yield Check("NCCL", ok=None, found="torch can't use all GPUs")
    elif used > 0:
        yield Check("NCCL", ok=None, found=f"{used}/{gpus} GPUs are in use", remedy="try again when they are free")
    else:
        nccl_options = {"num_workers": gpus, "use_gpu": True, "exclude_nodes": tuple(nodes.keys() - node_infos)}
        for isolation in WORKER_KINDS:
            yield _check_training("nccl", isolation=isolation, probes=probes, options=nccl_options)
        yield from _measure_speeds("nccl", node_infos=node_infos, probes=probes, options=nccl_options)


def _show_activity(activity: str) -> None:
    print(f"({activity} ...)", file=sys.stderr, flush=True)  # noqa: T201 - A check may take minutes.


def _gather(calls: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the answers of the nodes that answer in time, and the errors of the others."""
    nodes = {call: node for node, call in calls.items()}
    answered, pending = ray.wait(list(nodes), num_returns=len(nodes), timeout=NODE_TIMEOUT)
    answers: dict[str, Any] = {}
    errors = {nodes[call]: NO_ANSWER for call in pending}
    for call in answered:
        try:
            answers[nodes[call]] = ray.get(call)
        except ray.exceptions.RayError as error:
            errors[nodes[call]] = str(error).strip().splitlines()[-1]
    return answers, errors


def check_cluster(names: Mapping[str, str], errors: Mapping[str, str]) -> Check:
    """Report the nodes whose probes have failed. Both arguments have the nodes' ids as keys."""
    if not errors:
        return Check(
            "cluster", ok=True, found=f"{plural(len(names), 'node')} at {ray.get_runtime_context().gcs_address}"
        )
    remedy = "restart Ray there, with the same Python packages as here; look at its log raylet.out"
    if NO_ANSWER in errors.values():
        remedy = f"open all ports between the nodes and check their MTU, or {remedy}"
    elif all("No module named 'raylaunch" in error for error in errors.values()):
        remedy = "install raylaunch there, or submit `raylaunch doctor` as a job with a wheel, as the README shows"
    return Check(
        "cluster",
        ok=False,
        found=_group_by_problem({names[node]: error for node, error in errors.items()}),
        remedy=remedy,
    )


def check_nodes(node_infos: Sequence[NodeInfo], local_versions: Mapping[str, str]) -> Iterator[Check]:
    """Check each node's versions, GPUs and limits. `local_versions` are the package versions of this process."""

    def check(name: str, problem: Callable[[NodeInfo], str], found: str, remedy: str) -> Check:
        """Check all nodes. The callback `problem` describes a node's problem, or returns "" for a healthy node."""
        problems = {f"{info.node} ({info.host})": text for info in node_infos if (text := problem(info))}
        return (
            Check(name, ok=False, found=_group_by_problem(problems), remedy=remedy)
            if problems
            else Check(name, ok=True, found=found)
        )

    version_list = ", ".join([f"{name} {version}" for name, version in local_versions.items()])
    yield check(
        "versions",
        lambda info: version_mismatch(local_versions, info.versions),
        f"{version_list} everywhere",
        "install the same versions on all nodes",
    )
    total = sum(info.ray_gpus for info in node_infos)
    yield check(
        "GPUs",
        _describe_missing_gpus,
        f"{total}, which torch sees too" if total else "none",
        "look at `nvidia-smi` there, and whether torch was built for this version of CUDA",
    )
    if total:
        yield check("GPU driver", lambda info: info.old_driver, "not too old for torch", cuda_driver.OLD_DRIVER_REMEDY)
        yield check(
            "CUDA",
            lambda info: cuda_driver.describe(info.cuda_error) if info.cuda_error else "",
            "cuInit reports no error",
            "; ".join(dict.fromkeys(cuda_driver.remedy(info.cuda_error) for info in node_infos if info.cuda_error)),
        )
    yield check(
        "/dev/shm",  # noqa: S108 - its name
        lambda info: f"{_gigabytes(info.free_shm)} free" if info.free_shm < MIN_SHM_BYTES else "",
        f"at least {_gigabytes(min(info.free_shm for info in node_infos))} free",
        SHARED_MEMORY_REMEDY,
    )
    yield check(
        "open files",
        lambda info: f"at most {info.open_files}" if info.open_files < MIN_OPEN_FILES else "",
        f"at least {min(info.open_files for info in node_infos)} per process",
        "run `ulimit -n $(ulimit -Hn)` before `ray start`; if that is too few, raise nofile in"
        " /etc/security/limits.conf and log in again, or start the container with --ulimit nofile=65536",
    )
    yield check(
        "locked memory",
        _low_lock_limit,
        "enough for RDMA"
        if any(info.locked_memory is not None for info in node_infos)
        else "no node has an RDMA device",
        "raise `ulimit -l` where Ray starts: with memlock in /etc/security/limits.conf, Docker's --ulimit memlock=-1,"
        " srun's --propagate=NONE, or the capability IPC_LOCK in a Pod that runs as root",
    )
    yield check(
        "log disk",
        lambda info: (
            f"{_gigabytes(info.free_disk)} free for {info.log_root}" if info.free_disk < MIN_DISK_BYTES else ""
        ),
        f"at least {_gigabytes(min(info.free_disk for info in node_infos))} free",
        "free some space, or give `ray start` a --temp-dir on another disk; or give each run a log_dir or --log-dir",
    )


def _low_lock_limit(info: NodeInfo) -> str:
    """Describe the node's `ulimit -l`, or return "" if it suffices. A low limit makes NCCL fail in ibv_reg_mr."""
    if info.locked_memory is None or info.locked_memory >= MIN_LOCKED_BYTES:
        return ""
    return f"at most {info.locked_memory // 1024:.0f} KiB"


def _describe_missing_gpus(info: NodeInfo) -> str:
    """Return why torch can't use all GPUs that Ray counts on a node, or "" if torch sees them all."""
    if isinstance(info.torch_gpus, str):
        return f"{info.torch_gpus}, Ray counts {info.ray_gpus}"
    if info.torch_gpus < info.ray_gpus:
        return f"torch sees {info.torch_gpus}, Ray counts {info.ray_gpus}"
    return ""


def _check_connections(probes: Mapping[str, Any], names: Mapping[str, str]) -> Check:
    """Check TCP connections from each node to `PEERS` others."""
    endpoints, errors = _gather({node: probe.listen.remote() for node, probe in probes.items()})
    nodes = list(endpoints)
    # The nodes form a ring, in which each node connects to its successors.
    peers = {}
    for index, node in enumerate(nodes):
        successors = nodes[index + 1 :] + nodes[:index]
        peers[node] = {names[peer]: endpoints[peer] for peer in successors[:PEERS]}

    answers, connect_errors = _gather({node: probes[node].unreachable.remote(peers[node]) for node in nodes})
    problems = {}
    remedy = "open all ports between the nodes: runs use arbitrary free ports"
    for node, found in answers.items():
        texts = [f"{problem} {peer}" for peer, problem in found.items()]
        if texts:
            problems[names[node]] = ", ".join(texts[:MAX_NAMED_NODES])
        if NO_LARGE_PACKETS in found.values():
            remedy = "give the nodes no larger MTU than the network between them has; `ip link` shows a node's MTU"
    problems.update({names[node]: error for node, error in (errors | connect_errors).items()})
    if problems:
        return Check("TCP", ok=False, found=_group_by_problem(problems), remedy=remedy)
    if len(nodes) == 1 and len(names) > 1:
        return Check("TCP", ok=None, found="only one node answers")
    return Check("TCP", ok=True, found="every node reaches the others" if len(nodes) > 1 else "there is only one node")


@contextlib.contextmanager
def _test_run(activity: str, *, probes: Mapping[str, Any]) -> Iterator[str]:
    """Provide the id for a run, and remove the run's status and logs afterwards. Only a failed run shows its output."""
    _show_activity(activity)
    run_id = f"doctor-{uuid.uuid4().hex[:8]}"
    output = io.StringIO()
    variables = {ALLOW: "copies", LOG_DIR: None}  # The probes remove the logs only from the default location.
    try:
        # srun may have started one doctor on each node.
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output), environment(variables):
            yield run_id
    except (RunFailedError, RunStoppedError, ConfigError) as error:
        details, _, _ = str(error).partition("\njournal: ")  # The journal is removed below.
        print(output.getvalue() + details, file=sys.stderr, flush=True)  # noqa: T201 - a message
        raise
    finally:
        forget(run_id)
        status_files.remove(ray_session_directory(), run_id)
        _gather({node: probe.remove_logs.remote(run_id) for node, probe in probes.items()})


def _describe_failed_run(name: str, error: Exception, *, backend: str, has_started: bool) -> Check:
    summary = str(error).splitlines()[0]
    if isinstance(error, PlacementTimeoutError) and not has_started:
        return Check(name, ok=None, found=summary, remedy="try again when the cluster has free capacity")
    remedy = f"if no check above has failed, set {backend.upper()}_SOCKET_IFNAME to the network interface's name"
    if backend == "nccl":
        remedy += "; NCCL_DEBUG=INFO shows more"
    return Check(name, ok=False, found=summary, remedy=remedy)


def _check_training(backend: str, *, isolation: str, probes: Mapping[str, Any], options: Mapping[str, Any]) -> Check:
    """Train in a separate run, and kill one of its ranks. The `options` of `run` place the ranks."""
    ranks = options["num_workers"]
    name = {"gloo": "gloo", "nccl": "NCCL"}[backend] + f" in {WORKER_KINDS[isolation]}"
    devices: set[str] = set()
    ready_spares = 0

    def on_report(report: Report) -> None:
        nonlocal ready_spares
        if "awaits_kill" in report.metrics:
            ready_spares = _kill_last_rank(run_id, ranks=ranks, probes=probes)
        else:
            devices.add(report.metrics["device"])

    try:
        with _test_run(f"training with {name}", probes=probes) as run_id:
            result = run(
                train_and_compare,
                on_report=on_report,
                resources_per_worker=RESOURCES,
                backend=backend,
                max_restarts=1,
                isolation=isolation,
                preload=("raylaunch.state._state",),
                timeouts=TIMEOUTS,
                run_id=run_id,
                **options,
            )
        check = check_recovery(name, result)
    except (RunFailedError, RunStoppedError, ConfigError) as error:
        check = _describe_failed_run(name, error, backend=backend, has_started=bool(devices))
    hardware = " and ".join(sorted(devices)) or "unknown devices"
    workers = f"{plural(ranks, 'rank')} and {plural(ready_spares, 'ready spare')}"
    return dataclasses.replace(check, found=f"{workers} on {hardware}: {check.found}")


def _kill_last_rank(run_id: str, *, ranks: int, probes: Mapping[str, Any]) -> int:
    """Wait a limited time for a spare for each rank, kill the last rank, and return how many spares were ready."""
    deadline = Deadline(SPARES_TIMEOUT)
    # If the run fails for another reason, its coordinator may be gone. The run's own error then explains more.
    with contextlib.suppress(ValueError, ray.exceptions.RayError):
        coordinator = ray.get_actor(actor_name(run_id), namespace=NAMESPACE)
        while (status := ray.get(coordinator.status.remote())).generation == 1 and len(status.members) == ranks:
            if status.ready_spares >= ranks or deadline.has_passed:
                member = status.members[ranks - 1]
                probes[member.node].kill.remote(member.process)
                return int(status.ready_spares)
            time.sleep(SPARES_POLL_INTERVAL)
    return 0


def check_recovery(name: str, result: RunResult) -> Check:
    """Check that the ranks of a test run have resumed after the kill, and have reached the undisturbed weights."""
    resumed_step = min(step for step, _ in result)
    wrong_ranks = [rank for rank, (_, difference) in enumerate(result) if not difference <= TOLERANCE]  # NaN is wrong.
    weights = f"wrong weights on {plural(len(wrong_ranks), 'rank')}" if wrong_ranks else "same weights as undisturbed"
    found = (
        f"killed a rank at step {KILLED_STEP}, resumed at step {resumed_step} after"
        f" {result.costs.recovery_seconds:.1f} s, {weights}; {result.costs.elapsed_seconds:.0f} s in all"
    )
    if wrong_ranks or result.restart_count != 1 or resumed_step < EARLIEST_RESUMED_STEP:
        causes = "; ".join(recovery.cause for recovery in result.recoveries)
        remedy = "if no check above has failed, report this table as a bug, and don't rely on recoveries here"
        return Check(name, ok=False, found=f"{found}. Restarts: {causes}", remedy=remedy)
    return Check(name, ok=True, found=found)


def _measure_speeds(
    backend: str, *, node_infos: Mapping[str, NodeInfo], probes: Mapping[str, Any], options: Mapping[str, Any]
) -> Iterator[Check]:
    """Measure the devices and the network in a separate run. The `options` of `run` place the ranks."""
    group_by_rank: dict[int, Sequence[str]] = {}

    def on_report(report: Report) -> None:
        group_by_rank[report.rank] = report.metrics["unfinished_group"]

    try:
        with _test_run("measuring the devices and the network", probes=probes) as run_id:
            result = run(
                doctor_speed.measure,
                kwargs={"backend": backend, "node_names": {node: info.node for node, info in node_infos.items()}},
                on_report=on_report,
                resources_per_worker=RESOURCES,
                backend="gloo",
                max_restarts=0,
                spares=0,
                timeouts=SPEED_TIMEOUTS,
                run_id=run_id,
                **options,
            )
    except (RunFailedError, RunStoppedError, ConfigError) as error:
        if unfinished_groups := [" + ".join(nodes) for nodes in group_by_rank.values() if nodes]:
            problem = f"{_ALL_REDUCE} has failed, or has taken more than {doctor_speed.ALL_REDUCE_TIMEOUT:g} s"
            found = _group_by_problem(dict.fromkeys(unfinished_groups, problem))
            yield Check("speed", ok=False, found=found, remedy=_HUNG_ALL_REDUCE_REMEDY)
        else:
            yield _describe_failed_run("speed", error, backend=backend, has_started=bool(group_by_rank))
        return
    yield from check_speeds(list(result))
    if backend == "nccl":
        yield check_transports(list(result), rdma_nodes={info.node for info in node_infos.values() if info.has_rdma})


def check_speeds(ranks: Sequence[Measurements]) -> Iterator[Check]:
    """Compare the devices, the bandwidths within the nodes, and the bandwidths between the nodes."""
    devices = [Speed(rank.device, kind=rank.model, value=rank.gigaflops) for rank in ranks]
    yield _compare("matmul", devices, unit="GFLOP/s", remedy="look for throttling and for other programs there")

    # An all-reduce is complete when its last rank has finished.
    bandwidths: dict[doctor_speed.Group, float] = {}
    for rank in ranks:
        for group, bandwidth in rank.bandwidths.items():
            bandwidths[group] = min(bandwidth, bandwidths.get(group, bandwidth))
    kinds = {rank.node: rank.node_kind for rank in ranks}

    def speeds_in_groups_of(size: int) -> list[Speed]:
        groups = [group for group in bandwidths if len(group) == size]
        return [Speed(node, kind=kinds[node], value=bandwidths[group]) for group in groups for node in group]

    if speeds := speeds_in_groups_of(1):
        remedy = "look for other programs there, and for missing links in `nvidia-smi topo -m`"
        yield _compare("within nodes", speeds, unit="GB/s of bus bandwidth", remedy=remedy)
    if len(kinds) > 2 and (speeds := speeds_in_groups_of(2)):
        remedy = "check the rates of the network's links there with `ibstat` or `ethtool`"
        yield _compare("pairs of nodes", speeds, unit="GB/s of bus bandwidth", remedy=remedy)
    if len(kinds) > 1:
        found = f"{bandwidths[tuple(kinds)]:.3g} GB/s of bus bandwidth in {_ALL_REDUCE} on {len(ranks)} ranks"
        yield Check("between nodes", ok=True, found=found)


def _compare(name: str, speeds: Sequence[Speed], *, unit: str, remedy: str) -> Check:
    """Name the devices or nodes whose best result is much slower than the others."""
    best = doctor_speed.best_speeds(speeds)
    problems = [
        f"{speed.name} reaches {_rounded(speed.value)} instead of {_rounded(median)} {unit}"
        for speed, median in doctor_speed.find_slow(best).items()
    ]
    if problems:
        remedy += "; meanwhile, avoid the node with exclude_nodes or --exclude-node"
        return Check(name, ok=False, found="; ".join(problems), remedy=remedy)
    found = f"{_rounded(best[-1].value)} {unit}"
    if len(best) > 1:
        found = f"{_rounded(best[0].value)} to {found}; the slowest is {best[0].name}"
    return Check(name, ok=True, found=found)


def check_transports(ranks: Sequence[Measurements], *, rdma_nodes: Container[str]) -> Check:
    """Name NCCL's transports, and warn if NCCL connects several nodes through TCP although they could use RDMA."""
    name = "NCCL transport"
    transports: dict[str, set[str]] = defaultdict(set)
    for rank in ranks:
        transports[rank.node] |= rank.transports
    if not any(transports.values()):
        return Check(name, ok=None, found="NCCL has logged no transport")

    found = _group_by_problem({node: ", ".join(sorted(names)) for node, names in transports.items()})
    if len(transports) == 1:
        return Check(name, ok=True, found=f"{found}; one node needs no network")
    problems = {
        node: "NCCL uses sockets, although there are RDMA devices"
        for node, names in transports.items()
        if "Socket" in names and node in rdma_nodes
    }
    if problems:
        return Check(name, ok=True, found=_group_by_problem(problems), remedy=_SOCKETS_REMEDY)
    return Check(name, ok=True, found=found)


def _rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _group_by_problem(problems: Mapping[str, str]) -> str:
    """Return a text that lists each problem once, with the first nodes that have it."""
    nodes_by_problem: dict[str, list[str]] = defaultdict(list)
    for node_name, problem in problems.items():
        nodes_by_problem[problem].append(node_name)
    return "; ".join(f"{list_first(names, MAX_NAMED_NODES)}: {problem}" for problem, names in nodes_by_problem.items())


def _gigabytes(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB"
