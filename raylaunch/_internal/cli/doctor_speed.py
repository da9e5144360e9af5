"""The run with which `raylaunch doctor` measures the speed of the devices and of the network.

A collective is as slow as its slowest member, so an all-reduce of all ranks can't show which node is slow. The ranks
therefore also all-reduce within each node, and in pairs of nodes. A node has a slow link if all of its pairs are slow.
Groups without a common node are measured at the same time, so the number of rounds doesn't depend on the cluster.

The load of other programs varies. Results that are compared are therefore measured at the same time, or in turns, and
a bandwidth is the median of several repetitions.

The functions import torch themselves, because the doctor must also work where torch can't be imported.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray

from raylaunch._context import get_context
from raylaunch._deadlines import Deadline
from raylaunch._internal.core.system.timer import calling_if_slow

if TYPE_CHECKING:
    from torch import Tensor
    from torch.distributed import ProcessGroup

#: Small messages take other paths through NCCL. In ray#61073, 16 MB worked, and 64 MB hung.
MESSAGE_BYTES = 64 << 20
#: The number of rows of the square matrices. A short multiplication often runs without a preemption on a busy CPU.
CPU_MATRIX_SIZE = 256
GPU_MATRIX_SIZE = 2048
MULTIPLICATION_SECONDS = 3.0
#: The number of rounds in which the nodes form pairs.
PAIR_ROUNDS = 4
#: A series of rounds is repeated this often, unless the repetitions have taken `REPETITIONS_SECONDS`.
REPETITIONS = 20
REPETITIONS_SECONDS = 20.0
#: A rank exits if an all-reduce or NCCL's start takes this many seconds, and shows the last lines of NCCL's log.
ALL_REDUCE_TIMEOUT = 90.0
SHOWN_LOG_LINES = 10
#: A device or a node is slow if it reaches less than this share of the median. The value was chosen, not measured.
SLOW_SHARE = 0.5
#: The name of the network, and the faster paths, in the log of NCCL 2.
_TRANSPORT = re.compile(r"(?<=Using network ).+|(?<= via )(?:P2P|SHM)|(?<=/)GDRDMA")

#: The names of the nodes whose ranks all-reduce together.
Group = tuple[str, ...]


@dataclasses.dataclass
class Measurements:
    """The results of one rank."""

    node: str
    #: The rank's device in messages, and the device's model.
    device: str
    model: str
    #: The number and the model of the node's devices. Only nodes of one kind are compared.
    node_kind: str
    gigaflops: float = 0.0
    #: The bus bandwidth of each group that includes this rank, in GB/s.
    bandwidths: dict[Group, float] = dataclasses.field(default_factory=dict)
    #: The transports that NCCL has chosen, such as "P2P" and "Socket".
    transports: frozenset[str] = frozenset()


@dataclasses.dataclass(frozen=True)
class Speed:
    """A result of a device or a node. A higher value is better, and only results of the same kind are comparable."""

    name: str
    kind: str
    value: float


def best_speeds(speeds: Sequence[Speed]) -> list[Speed]:
    """Return the best result of each device or node, beginning with the slowest."""
    best = {speed.name: speed for speed in sorted(speeds, key=lambda speed: speed.value)}
    return sorted(best.values(), key=lambda speed: speed.value)


def find_slow(speeds: Sequence[Speed]) -> dict[Speed, float]:
    """Return the results that are far below the median of their kind, each with that median."""
    medians = {
        kind: statistics.median_high(speed.value for speed in speeds if speed.kind == kind)
        for kind in {speed.kind for speed in speeds}
    }
    return {speed: medians[speed.kind] for speed in speeds if speed.value < SLOW_SHARE * medians[speed.kind]}


def bus_bandwidth(*, ranks: int, seconds: float) -> float:
    """Return the bus bandwidth of an all-reduce in GB/s, as doc/PERFORMANCE.md of NVIDIA's nccl-tests defines it."""
    return MESSAGE_BYTES / seconds * 2 * (ranks - 1) / ranks / 1e9


def plan_rounds(node_kinds: Mapping[str, str]) -> list[list[Group]]:
    """Return the groups of each round: first single nodes, then pairs of the same kind, and finally all nodes."""
    nodes_by_kind = defaultdict(list)
    for node, kind in node_kinds.items():
        nodes_by_kind[kind].append(node)

    rounds: list[list[Group]] = [[(node,) for node in node_kinds]]
    for round_number in range(PAIR_ROUNDS):
        pairs: list[Group] = []
        for nodes in nodes_by_kind.values():
            for index, node in enumerate(nodes):
                partner = (round_number - index) % len(nodes)  # The partner's partner is this node.
                if index < partner and round_number < len(nodes):
                    pairs.append((node, nodes[partner]))
        rounds.append(pairs)
    if [tuple(node_kinds)] not in rounds:
        rounds.append([tuple(node_kinds)])
    return [groups for groups in rounds if groups]


def parse_transports(nccl_log: str) -> frozenset[str]:
    return frozenset(_TRANSPORT.findall(nccl_log))


def measure(backend: str, node_names: Mapping[str, str]) -> Measurements:
    """Measure this rank's device and groups. The default process group must use gloo, so that NCCL hasn't started."""
    import torch

    node = node_names[ray.get_runtime_context().get_node_id()]
    device = node
    model = "CPU"
    if backend == "nccl":
        gpu = os.environ["CUDA_VISIBLE_DEVICES"].split(",")[torch.cuda.current_device()]
        device = f"GPU {gpu} of {node}"
        model = torch.cuda.get_device_name()
    results = Measurements(node, device=device, model=model, node_kind=f"{get_context().local_world_size} {model}")
    results.gigaflops = _multiply_matrices()

    # Only NCCL's log shows its transports. A file without a name disappears even if this rank is killed.
    with tempfile.TemporaryFile() as log:
        os.environ.update(NCCL_DEBUG="INFO", NCCL_DEBUG_SUBSYS="INIT", NCCL_DEBUG_FILE=f"/proc/self/fd/{log.fileno()}")
        local_round, *network_rounds = _join_groups(results, backend)
        # A slow link allows few repetitions, so the nodes themselves have a series of their own.
        results.bandwidths = _repeat_series([local_round]) | _repeat_series(network_rounds)
        results.transports = parse_transports(_read_nccl_log())
    return results


def _read_nccl_log() -> str:
    return Path(os.environ["NCCL_DEBUG_FILE"]).read_text(errors="replace")


@contextlib.contextmanager
def _watching(nodes: Group) -> Iterator[None]:
    """Exit if the block hangs. The reports let the doctor name a group that has failed or hung."""

    def give_up() -> None:
        print(*_read_nccl_log().splitlines()[-SHOWN_LOG_LINES:], sep="\n", flush=True)  # noqa: T201
        os._exit(1)

    context = get_context()
    if context.local_rank == 0:
        context.report({"unfinished_group": nodes})
    with calling_if_slow(give_up, seconds=ALL_REDUCE_TIMEOUT):
        yield
    if context.local_rank == 0:
        context.report({"unfinished_group": ()})


def _join_groups(results: Measurements, backend: str) -> list[dict[Group, ProcessGroup]]:
    """Create all process groups, and return this rank's group for each round. In some rounds, a rank has no group."""
    import torch.distributed as dist

    device_id = get_context().device if backend == "nccl" else None
    members: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(members, results)
    rounds: list[dict[Group, ProcessGroup]] = []
    for groups in plan_rounds({member.node: member.node_kind for member in members}):
        dist.barrier()
        rounds.append({})
        for nodes in groups:
            ranks = [rank for rank, member in enumerate(members) if member.node in nodes]
            if len(ranks) == 1:
                continue
            if results.node in nodes:
                with _watching(nodes):
                    rounds[-1][nodes] = dist.new_group(ranks, backend=backend, device_id=device_id)
            else:
                dist.new_group(ranks, backend=backend)  # torch requires this call from all ranks.
    return rounds


def _repeat_series(rounds: Sequence[Mapping[Group, ProcessGroup]]) -> dict[Group, float]:
    """Return the median bus bandwidth of each of this rank's groups."""
    import torch
    import torch.distributed as dist

    message = torch.zeros(MESSAGE_BYTES // torch.float32.itemsize, device=get_context().device)
    samples = defaultdict(list)
    for repetition in range(REPETITIONS):
        for groups in rounds:
            dist.barrier()
            for nodes, process_group in groups.items():
                with _watching(nodes):
                    samples[nodes].append(_all_reduce(message, process_group))

        if repetition == 0:  # The first series may spend most of its time on connections.
            deadline = Deadline(REPETITIONS_SECONDS)
        is_late = torch.tensor(deadline.has_passed)
        dist.broadcast(is_late, src=0)
        if is_late:
            break
    return {nodes: statistics.median_high(bandwidths) for nodes, bandwidths in samples.items()}


def _all_reduce(message: Tensor, process_group: ProcessGroup) -> float:
    """Return the bus bandwidth of one all-reduce."""
    import torch.distributed as dist

    dist.all_reduce(message[:1], group=process_group)  # The ranks then begin at the same time.
    seconds = _time_call(lambda: dist.all_reduce(message, group=process_group))
    return bus_bandwidth(ranks=process_group.size(), seconds=seconds)


def _multiply_matrices() -> float:
    """Return the speed of the fastest of several multiplications in float32, in GFLOP/s."""
    import torch

    device = get_context().device
    size = CPU_MATRIX_SIZE if device.type == "cpu" else GPU_MATRIX_SIZE
    matrix = torch.rand(size, size, device=device)
    durations = [_time_call(lambda: matrix @ matrix)]  # The first call may spend seconds on loading cuBLAS.
    torch.distributed.barrier()
    deadline = Deadline(MULTIPLICATION_SECONDS)
    while not deadline.has_passed:
        durations.append(_time_call(lambda: matrix @ matrix))
    return 2 * size**3 / min(durations) / 1e9


def _time_call(call: Callable[[], object]) -> float:
    """Return how many seconds a call takes, including the kernels that the call has queued."""
    import torch

    device_module = torch.get_device_module(get_context().device)
    device_module.synchronize()
    started_at = time.perf_counter()
    call()
    device_module.synchronize()
    return time.perf_counter() - started_at
