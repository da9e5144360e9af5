"""Finds the CPUs near a rank's GPU: torchrun's --numa-binding (AffinityMode of torch 2.13).

Everything is read from /sys and /proc, by the GPU's PCI address. torch would need CUDA for that, which only the rank
may initialise. numactl is not needed.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from raylaunch.core.protocol.command import RankCommand
from raylaunch.core.protocol.commands import Assignment


class NoBinding(Exception):  # noqa: N818 - not an error: the rank runs without binding
    """The rank can't be bound. The message says why."""


def binding(command: RankCommand, assignment: Assignment, *, use_gpu: bool) -> tuple[tuple[int, ...], str]:
    """Return the CPUs to which a rank is bound. If binding isn't possible, return () and a message for its stderr."""
    if not command.numa_binding:
        return (), ""
    gpu = assignment.devices[assignment.own_devices[0]] if use_gpu else None
    try:
        cpus = cpus_for(
            command.numa_binding,
            gpu=gpu,
            local_rank=assignment.local_rank,
            local_world_size=assignment.local_world_size,
            allowed=os.sched_getaffinity(0),
        )
    except NoBinding as why:
        return (), f"raylaunch: no NUMA binding ({command.numa_binding}) on {socket.gethostname()}: {why}"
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
        gpu: the rank's first GPU, as in CUDA_VISIBLE_DEVICES. None: the ranks are spread evenly over the NUMA nodes.
        local_rank: the rank's index among the run's ranks on the machine.
        local_world_size: the number of those ranks.
        allowed: the CPUs that the process may use.
        root: the folder that contains /sys and /proc.

    Raises:
        NoBinding: the machine has only one NUMA node, or the GPU's NUMA node is unknown.
    """
    machine = _Machine(root, frozenset(allowed))
    nodes = machine.nodes()
    if len(nodes) < 2:
        raise NoBinding("this machine has one NUMA node")
    if gpu is None:
        places = [nodes[rank * len(nodes) // local_world_size] for rank in range(local_world_size)]
        mine = local_rank
    else:  # all GPUs of the machine, so that "exclusive" also holds between runs
        places, mine = machine.nodes_of_gpus(), machine.index_of(gpu)
    if mine >= len(places):
        raise NoBinding(f"the NUMA node of GPU {gpu} is unknown")
    node = places[mine]
    peers = [number for number, place in enumerate(places) if place == node]
    cpus = machine.cpus_of(node)
    if not cpus:
        raise NoBinding(f"this process may use no CPU of NUMA node {node}")
    if mode == "socket":
        socket = machine.socket_of(min(cpus))
        cpus = frozenset(cpu for one in nodes for cpu in machine.cpus_of(one) if machine.socket_of(cpu) == socket)
    elif mode == "exclusive":
        cpus = _share(_groups(cpus, machine.core_of), peers.index(mine), len(peers), node)
    elif mode == "core-complex":
        groups = sorted(_groups(cpus, machine.cache_of), key=lambda group: (-len(group), group))
        cpus = frozenset(groups[peers.index(mine) % len(groups)])
    return sorted(cpus)


def _share(cores: Sequence[list[int]], position: int, peers: int, node: int) -> frozenset[int]:
    """Return one rank's part of a node's cores. If they can't be split evenly, the first ranks get one more."""
    if len(cores) < peers:
        raise NoBinding(f"NUMA node {node} has {len(cores)} cores for {peers} workers")
    each, more = divmod(len(cores), peers)
    start = position * each + min(position, more)
    return frozenset(cpu for core in cores[start : start + each + (position < more)] for cpu in core)


def _groups(cpus: Iterable[int], key: Callable[[int], int]) -> list[list[int]]:
    """Group the CPUs by `key`, in order."""
    found: dict[int, list[int]] = {}
    for cpu in sorted(cpus):
        found.setdefault(key(cpu), []).append(cpu)
    return [found[one] for one in sorted(found)]


class _Machine:
    """Reads the machine's CPUs, NUMA nodes and GPUs from the kernel."""

    def __init__(self, root: str, allowed: frozenset[int]) -> None:
        self._sys = Path(root, "sys")
        self._gpus = Path(root, "proc", "driver", "nvidia", "gpus")
        self._allowed = allowed

    def nodes(self) -> list[int]:
        names = [path.name[4:] for path in self._sys.glob("devices/system/node/node*")]
        return sorted(int(name) for name in names if name.isdigit())

    def cpus_of(self, node: int) -> frozenset[int]:
        return self._numbers(f"devices/system/node/node{node}/cpulist") & self._allowed

    def nodes_of_gpus(self) -> list[int]:
        """Return the NUMA node of each GPU, by index."""
        found = [self._text(f"bus/pci/devices/{address.lower()}/numa_node") for address in self._addresses()]
        return [max(0, int(text or 0)) for text in found]

    def index_of(self, gpu: str) -> int:
        """Return the index of a GPU that is given by its index, its UUID or, as CUDA allows, a prefix of that."""
        if gpu.isdigit():
            return int(gpu)
        for index, address in enumerate(self._addresses()):
            with contextlib.suppress(OSError):
                information = (self._gpus / address / "information").read_text(errors="replace")
                if re.search(rf"^GPU UUID:\s*{re.escape(gpu)}", information, re.MULTILINE):
                    return index
        raise NoBinding(f"the PCI address of GPU {gpu} is unknown")

    def _addresses(self) -> list[str]:
        """Return the GPUs' PCI addresses in ascending order, in which Ray 2.60 and NVML number them."""
        return sorted(os.listdir(self._gpus)) if self._gpus.is_dir() else []

    def socket_of(self, cpu: int) -> int:
        return int(self._text(f"devices/system/cpu/cpu{cpu}/topology/physical_package_id") or 0)

    def core_of(self, cpu: int) -> int:
        return min(self._numbers(f"devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"), default=cpu)

    def cache_of(self, cpu: int) -> int:
        """Return the first CPU that shares this CPU's largest cache."""
        folder, shared = f"devices/system/cpu/cpu{cpu}/cache", (-1, cpu)
        for path in (self._sys / folder).glob("index*"):
            if self._text(f"{folder}/{path.name}/type") in ("Unified", "Data"):
                level = int(self._text(f"{folder}/{path.name}/level") or -1)
                cpus = self._numbers(f"{folder}/{path.name}/shared_cpu_list")
                shared = max(shared, (level, min(cpus, default=cpu)))
        return shared[1]

    def _text(self, path: str) -> str:
        try:
            return (self._sys / path).read_text(encoding="ascii").strip()
        except OSError:
            return ""

    def _numbers(self, path: str) -> frozenset[int]:
        """Parse a list such as `0-3,8`."""
        found: set[int] = set()
        for part in filter(None, self._text(path).split(",")):
            first, _, last = part.partition("-")
            found |= set(range(int(first), int(last or first) + 1))
        return frozenset(found)
