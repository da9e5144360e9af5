"""Parses device strings such as "cuda:0,2-3", and resolves them against the resources of a cluster.

A device string is "auto", "cpu" or "cuda", optionally followed by a colon and a comma-separated list. Each item is an
index (`2`), an inclusive range (`0-3`), or `*` for all devices. Every node runs one rank per listed device, or a single
rank if there is no list.

`ElasticLauncher` calls `parse_devices` to check the syntax, and later `resolve` to expand "auto" and `*`. Neither
function inspects the local machine, because the driver's hardware may differ from the workers' hardware.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from raylaunch._internal.failures.errors import ConfigError

GRAMMAR = (
    "'auto', 'cpu' or 'cuda', alone for one device, or with a comma-separated list of indices"
    " (i), ranges (a-b) and all (*), as in 'cuda:0,2-3' or 'cpu:*'"
)
#: Indices must be below this number. A larger index is almost certainly a typo.
INDEX_LIMIT = 4096

#: Ray's resource for each kind of device.
_RAY_RESOURCES = {"cpu": "CPU", "cuda": "GPU"}


@dataclass(frozen=True)
class DeviceRequest:
    """A parsed device string, in which "auto" and `*` aren't resolved yet.

    Attributes:
        text: The original string, for error messages.
        kind: "auto", "cpu" or "cuda".
        entries: The listed indices and wildcards, with ranges expanded. None if the string contains no list.
    """

    text: str
    kind: str
    entries: tuple[int | Literal["*"], ...] | None

    @property
    def needs_nodes(self) -> bool:
        """Whether resolving the string requires the resources of the cluster's nodes."""
        has_wildcard = self.entries is not None and "*" in self.entries
        return self.kind == "auto" or has_wildcard


@dataclass(frozen=True)
class NodeDevices:
    """A resolved device string: the devices that the ranks use, which are the same on every node.

    Attributes:
        kind: "cpu" or "cuda".
        per_node: The number of ranks on each node.
        ranks_per_device: The number of ranks that share each device.
        indices: The requested GPU indices, sorted and without duplicates. None if Ray may choose any GPUs.
    """

    kind: str
    per_node: int
    ranks_per_device: int = 1
    indices: tuple[int, ...] | None = None

    @property
    def share(self) -> float:
        """The fraction of a device that each rank reserves."""
        return 1.0 / self.ranks_per_device

    @property
    def names(self) -> tuple[str, ...]:
        """The torch device name of each local rank. If Ray chooses the GPUs, they are numbered from 0."""
        if self.kind == "cpu":
            return ("cpu",) * self.per_node
        gpu_count = self.per_node // self.ranks_per_device
        indices = self.indices if self.indices is not None else tuple(range(gpu_count))
        return tuple(f"cuda:{index}" for index in indices for _ in range(self.ranks_per_device))


def parse_devices(text: str) -> DeviceRequest:
    """Parse a device string, or raise `ConfigError` if it is malformed."""
    if not isinstance(text, str):
        raise _device_error(text, "must be a string")
    kind, colon, items = text.strip(" ").partition(":")
    if kind not in ("auto", "cpu", "cuda"):
        raise _device_error(text, f"unknown kind of device: {kind!r}")
    if not colon:
        return DeviceRequest(text=text, kind=kind, entries=None)

    entries: list[int | Literal["*"]] = []
    for item in items.split(","):
        entries += _parse_item(text, item.strip(" "))
    return DeviceRequest(text=text, kind=kind, entries=tuple(entries))


def _parse_item(text: str, item: str) -> Sequence[int | Literal["*"]]:
    """Expand one item of the comma-separated list. `text` is the whole device string, for error messages."""
    if item == "*":
        return ("*",)
    if not item:
        raise _device_error(text, "an index is missing")

    match = re.fullmatch(r"([0-9]+)(?: *- *([0-9]+))?", item)
    if match is None:
        raise _device_error(text, f"{item!r} is neither an index, nor a range, nor *")
    # Check the length first, because `int` rejects extremely long strings.
    if any(len(number) > 9 or int(number) >= INDEX_LIMIT for number in match.groups(default="0")):
        raise _device_error(text, f"{item!r}: indices must be below {INDEX_LIMIT}")

    first = int(match[1])
    last = int(match[2] or match[1])
    if last < first:
        raise _device_error(text, f"the range {item!r} ends before it begins; did you mean {last}-{first}?")
    return range(first, last + 1)


def resolve(devices: DeviceRequest, nodes: Sequence[Mapping[str, float]], min_nodes: int = 1) -> NodeDevices:
    """Return the devices that a device string stands for on a cluster.

    Args:
        devices: The parsed device string.
        nodes: The Ray resources of each node, such as `{"CPU": 8, "GPU": 4}`. The sequence may be empty unless
            `devices.needs_nodes` is true.
        min_nodes: The minimum number of nodes in the run.

    Raises:
        ConfigError: Too few nodes have these devices, or the ranks can't share the GPUs equally.
    """
    kind = devices.kind
    if kind == "auto":
        kind = "cuda" if _capacity_per_node(nodes, "GPU", min_nodes) else "cpu"
    if devices.entries is None:
        return NodeDevices(kind=kind, per_node=1)

    resource = _RAY_RESOURCES[kind]
    device_count = _capacity_per_node(nodes, resource, min_nodes)
    if "*" in devices.entries and not device_count:
        raise _device_error(devices.text, f"{_describe_node_shortage(min_nodes)} with a {resource}")
    indices: list[int] = []
    for entry in devices.entries:
        indices += range(device_count) if entry == "*" else [entry]

    if kind == "cpu":
        # Ranks aren't pinned to CPUs, so only the number of indices matters.
        return NodeDevices(kind=kind, per_node=len(indices))

    ranks_by_gpu = Counter(indices)
    if len(set(ranks_by_gpu.values())) > 1:
        raise _device_error(devices.text, "each GPU must be listed equally often, so that all ranks have equal shares")
    highest_index = max(indices)
    if nodes and device_count <= highest_index:
        largest_count = max(int(node.get(resource, 0)) for node in nodes)
        shortage = _describe_node_shortage(min_nodes)
        raise _device_error(
            devices.text, f"{shortage} with a GPU of index {highest_index}: the most that a node has is {largest_count}"
        )

    # The ranks' fractions must add up to whole GPUs. In floating point they may not: 1 / 49 * 49 is less than 1.
    ranks_per_device = ranks_by_gpu[highest_index]
    reserved_gpus = 1.0 / ranks_per_device * len(indices)
    if not reserved_gpus.is_integer():
        raise _device_error(devices.text, f"a GPU can't be shared by {ranks_per_device} processes; use another number")

    has_only_wildcards = set(devices.entries) == {"*"}
    requested_indices = None if has_only_wildcards else tuple(sorted(ranks_by_gpu))
    return NodeDevices(kind=kind, per_node=len(indices), ranks_per_device=ranks_per_device, indices=requested_indices)


def _capacity_per_node(nodes: Sequence[Mapping[str, float]], resource: str, min_nodes: int) -> int:
    """Return the largest amount of a resource that at least `min_nodes` nodes each have, or 0 with too few nodes."""
    counts = sorted((int(node.get(resource, 0)) for node in nodes), reverse=True)
    return counts[min_nodes - 1] if len(counts) >= min_nodes else 0


def _describe_node_shortage(nodes: int) -> str:
    return "there is no node" if nodes == 1 else f"there are fewer than {nodes} nodes"


def _device_error(text: object, reason: str) -> ConfigError:
    return ConfigError(f"devices={text!r}: {reason}. Devices are {GRAMMAR}")
