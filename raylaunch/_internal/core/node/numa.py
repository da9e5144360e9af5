"""Finds the CPUs that are close to a rank's GPU, for the option `numa_binding` (`AffinityMode` in torch 2.13).

The node agent calls this module when it promotes a worker. torch's own implementation asks CUDA for the GPU's PCI
address, but only the rank may initialize CUDA. So this module reads everything from /sys and /proc. It doesn't need
numactl. In this module, "node" always means a NUMA node.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.system.optional_files import read_or_empty

_UNKNOWN_CACHE_LEVEL = -1


class NumaBindingError(Exception):
    """The rank can't be bound to CPUs, for the reason in the message. The rank then runs without a binding."""


def choose_cpu_binding(mode: str | None, assignment: Assignment, *, use_gpu: bool) -> tuple[tuple[int, ...], str]:
    """Return the CPUs to bind a rank to, and a warning for the rank's stderr.

    The tuple of CPUs is empty if binding is turned off or impossible. The warning is empty unless binding is
    impossible.
    """
    if mode is None:
        return (), ""
    gpu = assignment.devices[assignment.own_devices[0]] if use_gpu else None
    try:
        cpus = cpus_for(
            mode,
            gpu=gpu,
            local_rank=assignment.local_rank,
            local_world_size=assignment.local_world_size,
            allowed=os.sched_getaffinity(0),
        )
    except NumaBindingError as error:
        return (), f"raylaunch: no NUMA binding ({mode}) on {socket.gethostname()}: {error}"
    return tuple(cpus), ""


def cpus_for(
    mode: str,
    *,
    gpu: str | None,
    local_rank: int,
    local_world_size: int,
    allowed: Iterable[int],
    root: str = "/",
) -> list[int]:
    """Return the CPUs for one rank.

    Args:
        mode: node, socket, exclusive or core-complex.
        gpu: the rank's first GPU, as in CUDA_VISIBLE_DEVICES. Without a GPU, the ranks are spread evenly over the NUMA
            nodes.
        local_rank: the rank's index among the run's ranks on the machine.
        local_world_size: the number of those ranks.
        allowed: the CPUs that the process may use.
        root: the directory that contains /sys, /proc and /dev.

    Raises:
        NumaBindingError: the machine has only one NUMA node, or the GPU's NUMA node is unknown.
    """
    machine = _MachineTopology(root, frozenset(allowed))
    nodes = machine.nodes()
    if len(nodes) < 2:
        raise NumaBindingError("this machine has one NUMA node")

    # The CPUs are divided among consumers, which are either the local ranks or the GPUs.
    if gpu is None:
        consumer_nodes = [nodes[rank * len(nodes) // local_world_size] for rank in range(local_world_size)]
        consumer = local_rank
    else:
        # Count all GPUs of the machine, so that "exclusive" also keeps different runs apart.
        consumer_nodes = machine.nodes_of_gpus()
        consumer = machine.index_of(gpu)

    node = consumer_nodes[consumer]
    position_on_node = consumer_nodes[:consumer].count(node)
    cpus = machine.cpus_of(node)
    if not cpus:
        raise NumaBindingError(f"this process may use no CPU of NUMA node {node}")

    if mode == "socket":
        cpus = machine.cpus_of_socket(machine.socket_of(min(cpus)))
    elif mode == "exclusive":
        cores = _group_cpus(cpus, machine.core_of)
        cpus = _exclusive_cpus(cores, position=position_on_node, peers=consumer_nodes.count(node), node=node)
    elif mode == "core-complex":
        complexes = _group_cpus(cpus, machine.cache_of)
        complexes.sort(key=lambda group: (-len(group), group))  # largest first
        cpus = frozenset(complexes[position_on_node % len(complexes)])
    return sorted(cpus)


def _exclusive_cpus(cores: Sequence[list[int]], position: int, peers: int, node: int) -> frozenset[int]:
    """Divide a node's cores among `peers` ranks, and return the CPUs of the rank at `position`.

    If the cores can't be divided evenly, the first ranks receive one extra core each.
    """
    if len(cores) < peers:
        raise NumaBindingError(f"NUMA node {node} has {len(cores)} cores for {peers} workers")
    cores_per_rank, remainder = divmod(len(cores), peers)
    start = position * cores_per_rank + min(position, remainder)
    count = cores_per_rank + 1 if position < remainder else cores_per_rank
    return frozenset(cpu for core in cores[start : start + count] for cpu in core)


def _group_cpus(cpus: Iterable[int], key: Callable[[int], int]) -> list[list[int]]:
    """Group the CPUs by `key`, and return the groups in the order of their keys."""
    groups: dict[int, list[int]] = {}
    for cpu in sorted(cpus):
        groups.setdefault(key(cpu), []).append(cpu)
    return [groups[group_key] for group_key in sorted(groups)]


class _MachineTopology:
    """Reads the machine's CPUs, NUMA nodes and GPUs from the kernel."""

    def __init__(self, root: str, allowed: frozenset[int]) -> None:
        self._sys = Path(root, "sys")
        self._dev = Path(root, "dev")
        self._gpus = Path(root, "proc", "driver", "nvidia", "gpus")
        self._allowed = allowed

    def nodes(self) -> list[int]:
        """Return the ids of the NUMA nodes in ascending order."""
        names = [path.name.removeprefix("node") for path in self._sys.glob("devices/system/node/node*")]
        return sorted(int(name) for name in names if name.isdigit())

    def cpus_of(self, node: int) -> frozenset[int]:
        """Return the CPUs of a NUMA node that this process may use."""
        return self._read_cpu_list(f"devices/system/node/node{node}/cpulist") & self._allowed

    def cpus_of_socket(self, socket_id: int) -> frozenset[int]:
        """Return the CPUs of a socket that this process may use."""
        usable_cpus = [cpu for node in self.nodes() for cpu in self.cpus_of(node)]
        return frozenset(cpu for cpu in usable_cpus if self.socket_of(cpu) == socket_id)

    def nodes_of_gpus(self) -> list[int]:
        """Return the NUMA node of each GPU, in the order of the GPU indices."""
        nodes = []
        for address in self._pci_addresses():
            text = self._read_text(f"bus/pci/devices/{address.lower()}/numa_node")
            nodes.append(max(0, int(text or 0)))  # the kernel reports -1 if the node is unknown
        return nodes

    def index_of(self, gpu: str) -> int:
        """Return a GPU's index among all GPUs of the machine.

        As in CUDA_VISIBLE_DEVICES, `gpu` is a UUID, a UUID prefix, or an index among the accessible GPUs. Slurm and
        containers deny access to the GPUs of other jobs, which /proc may still list.
        """
        accessible_count = 0
        for index, address in enumerate(self._pci_addresses()):
            information = read_or_empty(self._gpus / address / "information")
            minor = re.search(r"^Device Minor:\s*(\d+)", information, re.MULTILINE)
            if not information or (minor and not os.access(self._dev / f"nvidia{minor[1]}", os.R_OK)):
                continue
            has_uuid = re.search(rf"^GPU UUID:\s*{re.escape(gpu)}", information, re.MULTILINE)
            if has_uuid or gpu == str(accessible_count):
                return index
            accessible_count += 1
        raise NumaBindingError(f"the PCI address of GPU {gpu} is unknown")

    def _pci_addresses(self) -> list[str]:
        """Return the GPUs' PCI addresses in ascending order, which is how Ray 2.60 and NVML number GPUs."""
        return sorted(os.listdir(self._gpus)) if self._gpus.is_dir() else []

    def socket_of(self, cpu: int) -> int:
        return int(self._read_text(f"devices/system/cpu/cpu{cpu}/topology/physical_package_id") or 0)

    def core_of(self, cpu: int) -> int:
        """Identify a CPU's physical core by the lowest CPU number on that core."""
        return min(self._read_cpu_list(f"devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"), default=cpu)

    def cache_of(self, cpu: int) -> int:
        """Identify a CPU's last-level cache by the lowest CPU number that shares the cache."""
        directory = f"devices/system/cpu/cpu{cpu}/cache"
        caches = [(_UNKNOWN_CACHE_LEVEL, cpu)]
        for path in (self._sys / directory).glob("index*"):
            if self._read_text(f"{directory}/{path.name}/type") in ("Unified", "Data"):
                level = int(self._read_text(f"{directory}/{path.name}/level") or _UNKNOWN_CACHE_LEVEL)
                cpus = self._read_cpu_list(f"{directory}/{path.name}/shared_cpu_list")
                caches.append((level, min(cpus, default=cpu)))
        _, lowest_cpu = max(caches)
        return lowest_cpu

    def _read_text(self, path: str) -> str:
        """Return the contents of a file under /sys, or an empty string if the file can't be read."""
        return read_or_empty(self._sys / path).strip()

    def _read_cpu_list(self, path: str) -> frozenset[int]:
        """Read a file under /sys that contains a CPU list such as `0-3,8`."""
        cpus: set[int] = set()
        for part in filter(None, self._read_text(path).split(",")):
            first, _, last = part.partition("-")
            cpus |= set(range(int(first), int(last or first) + 1))
        return frozenset(cpus)
