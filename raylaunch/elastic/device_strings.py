"""Device strings such as `cuda:0,2-3`: parse them, and resolve them for the nodes of a cluster. Pure.

    devices = auto | cpu | cuda, alone for one device, or followed by `:` and a comma list of `i`, `a-b` and `*`

One process per entry, on every node. The nodes' resources are an argument: the driver's own machine may have no GPU,
and runs no rank.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raylaunch.errors import ConfigError

GRAMMAR = (
    "'auto', 'cpu' or 'cuda', alone for one device, or with a comma-separated list of indices"
    " (i), ranges (a-b) and all (*), as in 'cuda:0,2-3' or 'cpu:*'"
)
#: Upper limit for indices; catches typos.
INDEX_LIMIT = 4096

#: Ray's resource for each kind of device.
_RESOURCE = {"cpu": "CPU", "cuda": "GPU"}


@dataclass(frozen=True)
class Devices:
    """A parsed device string. `entries`: the indices, with None for `*`; None: any one device."""

    text: str
    kind: str  # "auto", "cpu" or "cuda"
    entries: tuple[int | None, ...] | None

    @property
    def needs_nodes(self) -> bool:
        """Whether the result depends on the cluster's nodes."""
        return self.kind == "auto" or (self.entries is not None and None in self.entries)


@dataclass(frozen=True)
class NodeDevices:
    """The devices of the ranks on each node.

    Attributes:
        kind: "cpu" or "cuda".
        per_node: the number of processes on each node.
        sharing: the number of processes that share one device.
        indices: the chosen GPUs, sorted and without duplicates; None: any GPUs.
    """

    kind: str
    per_node: int
    sharing: int = 1
    indices: tuple[int, ...] | None = None

    @property
    def share(self) -> float:
        """How much of a device one process reserves."""
        return 1.0 / self.sharing

    @property
    def names(self) -> tuple[str, ...]:
        """The device of each local rank, by torch's names. If Ray chooses the GPUs, they are counted from 0."""
        if self.kind == "cpu":
            return ("cpu",) * self.per_node
        count = self.per_node // self.sharing
        chosen = self.indices if self.indices is not None else tuple(range(count))
        return tuple(f"cuda:{index}" for index in chosen for _ in range(self.sharing))


def parse_devices(text: str) -> Devices:
    """Parse a device string. Raises `ConfigError`."""
    if not isinstance(text, str):
        raise _refused(text, "must be a string")
    kind, colon, listed = text.strip(" ").partition(":")
    if kind not in ("auto", "cpu", "cuda"):
        raise _refused(text, f"unknown kind of device: {kind!r}")
    if not colon:
        return Devices(text, kind, None)
    entries: list[int | None] = []
    for item in listed.split(","):
        entries += _entries(text, item.strip(" "))
    return Devices(text, kind, tuple(entries))


def _entries(text: str, item: str) -> Sequence[int | None]:
    if item == "*":
        return (None,)
    found = re.fullmatch(r"([0-9]+)(?: *- *([0-9]+))?", item)
    if found is None:
        raise _refused(text, f"{item!r} is neither an index, nor a range, nor *" if item else "an index is missing")
    if any(len(number) > 9 or int(number) >= INDEX_LIMIT for number in found.groups(default="0")):
        raise _refused(text, f"{item!r}: indices must be below {INDEX_LIMIT}")
    first, last = int(found[1]), int(found[2] or found[1])
    if last < first:
        raise _refused(text, f"the range {item!r} ends before it begins; did you mean {last}-{first}?")
    return range(first, last + 1)


def resolve(devices: Devices, nodes: Sequence[Mapping[str, float]], min_nodes: int = 1) -> NodeDevices:
    """Return the devices that a device string stands for on a cluster.

    Args:
        devices: the parsed string.
        nodes: the resources of each node, by Ray's names. May be empty if the result doesn't depend on them.
        min_nodes: the smallest number of nodes of the run.

    Raises:
        ConfigError: the nodes don't have these devices, or some GPUs are listed more often than others.
    """
    kind = devices.kind
    if kind == "auto":
        kind = "cuda" if _held(nodes, "GPU", min_nodes) else "cpu"
    if devices.entries is None:
        return NodeDevices(kind, 1)
    resource = _RESOURCE[kind]
    count = 0
    if None in devices.entries:
        count = _held(nodes, resource, min_nodes)
        if not count:
            raise _refused(devices.text, f"{_too_few(min_nodes)} with a {resource}")
    wanted: list[int] = []
    for entry in devices.entries:
        wanted += range(count) if entry is None else (entry,)
    if kind == "cpu":  # CPU indices are only counted: the kernel chooses the CPU
        return NodeDevices(kind, len(wanted))
    given = Counter(wanted)
    if len(set(given.values())) > 1:
        raise _refused(devices.text, "each GPU must be listed equally often, so that all ranks have equal shares")
    if nodes and _held(nodes, resource, min_nodes) <= max(given):
        most = max(int(node.get(resource, 0)) for node in nodes)
        raise _refused(
            devices.text, f"{_too_few(min_nodes)} with a GPU of index {max(given)}: the most that a node has is {most}"
        )
    chosen = None if set(devices.entries) == {None} else tuple(sorted(given))
    sharing = next(iter(given.values()))
    if not (1.0 / sharing * len(wanted)).is_integer():  # the sum of 49 shares is less than one GPU in floating point
        raise _refused(devices.text, f"a GPU can't be shared by {sharing} processes; use another number")
    return NodeDevices(kind, len(wanted), sharing, chosen)


def _held(nodes: Sequence[Mapping[str, float]], resource: str, min_nodes: int) -> int:
    """Return how many of a resource each of `min_nodes` nodes can provide; 0 if there are fewer nodes."""
    counts = sorted((int(node.get(resource, 0)) for node in nodes), reverse=True)
    return counts[min_nodes - 1] if len(counts) >= min_nodes else 0


def _too_few(nodes: int) -> str:
    return "there is no node" if nodes == 1 else f"there are fewer than {nodes} nodes"


def _refused(text: object, why: str) -> ConfigError:
    return ConfigError(f"devices={text!r}: {why}. Devices are {GRAMMAR}")
