"""Placement groups and nodes: requests groups from Ray, and reports free resources. Checked with Ray 2.60.

Ray notifies the driver when a group is placed or removed (`ready()` is an awaitable that starts no task in 2.60). It
doesn't notify about dead or draining nodes and other jobs' groups, so the driver calls `survey` once a second.
"""

from __future__ import annotations

import difflib
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, placement_group, placement_group_table, remove_placement_group

from raylaunch import ray_private
from raylaunch.core.coordinator.actor import actor_name, group_name
from raylaunch.core.coordinator.liveness import connect
from raylaunch.core.driver import discovery
from raylaunch.core.protocol.commands import RequestBundles
from raylaunch.core.protocol.events import Growth
from raylaunch.errors import ConfigError, short_id
from raylaunch.options import RunSpec, count_fitting, describe_resources, excluded_as

#: The names of runs' placement groups: see `group_name`.
_GROUP = re.compile("raylaunch:(.+):(?:minimum|growth):[0-9]+")
#: How many lines `shortage` returns at most.
SHOWN_LINES = 20
NODE_LABEL, NODE_GROUP_LABEL = "ray.io/node-id", "ray.io/node-group"


def create_group(spec: RunSpec, command: RequestBundles) -> PlacementGroup:
    """Request a placement group from Ray. It may be pending for a long time."""
    labels = dict(spec.label_selector or {})
    names = spec.exclude_nodes
    excluded = [node["NodeID"] for node in ask_ray(ray.nodes) if _excluded(names, node)] if names else []
    condition = node_condition(labels.get(NODE_LABEL), command.only_nodes, (*command.avoid_nodes, *excluded))
    if condition is not None:
        labels[NODE_LABEL] = condition
    return placement_group(
        [spec.bundle_resources] * command.bundles,
        strategy=spec.placement_strategy if command.minimum else "PACK",
        name=group_name(spec.run_id, command.group, minimum=command.minimum),
        bundle_label_selector=[labels] * command.bundles if labels else None,
    )


def _remove_abandoned(table: Iterable[Mapping[str, Any]]) -> None:
    """Remove the groups of runs whose coordinator is gone.

    If a driver is a Ray task, Ray keeps its groups until the end of the job. The coordinator removes them when the
    driver dies, but not if their node dies.
    """
    # The coordinators are listed after the groups, because a run starts its coordinator before its first group.
    groups = [
        (found[1], info["placement_group_id"])
        for info in table
        if info["state"] != "REMOVED" and (found := _GROUP.fullmatch(info["name"]))
    ]
    coordinators = {actor["name"] for actor in ask_ray(ray.util.list_named_actors, True)}
    for run_id, group in groups:
        if actor_name(run_id) not in coordinators:
            remove_placement_group(PlacementGroup(ray.PlacementGroupID(bytes.fromhex(group))))


def _excluded(names: Sequence[str], node: Mapping[str, Any]) -> str:
    return excluded_as(names, node["NodeID"], node["NodeManagerAddress"], node["NodeManagerHostname"])


def unknown_names(names: Sequence[str]) -> list[str]:
    """Return the names in `exclude_nodes` that match no node of the cluster."""
    nodes = ask_ray(ray.nodes) if names else []
    return [name for name in names if not any(_excluded([name], node) for node in nodes)]


def check_topology_label(spec: RunSpec) -> None:
    """Raise `ConfigError` if no node has `topology_label`, unless the run's nodes have yet to join the cluster."""
    if spec.topology_label is None:
        return
    nodes = [node for node in ask_ray(ray.nodes) if node["Alive"]]
    names = sorted({name for node in nodes for name in node["Labels"]})
    too_small = sum(_room(spec, nodes).values()) < spec.bounds.min_units
    if spec.topology_label in names or (too_small and _growth_of(nodes) is not Growth.NONE):
        return
    near = difflib.get_close_matches(spec.topology_label, names, n=1, cutoff=0.8)
    hint = f"did you mean {near[0]!r}?" if near else f"their labels are {', '.join(names)}."
    raise ConfigError(
        f"topology_label={spec.topology_label!r}: no node of the cluster has this label; {hint} To set it, use"
        f" `ray start --labels={spec.topology_label}=VALUE`"
    )


def label_values(label: str) -> dict[str, str]:
    """Return the value of a label on each node, or "" where it is missing."""
    return {node["NodeID"]: node["Labels"].get(label, "") for node in ask_ray(ray.nodes)}


def node_condition(own: str | None, only: Sequence[str], avoid: Sequence[str]) -> str | None:
    """Return the label condition for the nodes that a group may use; None: all. `own`: the user's condition.

    Ray accepts only one condition per label. A user's condition that isn't a list, `in(...)`, can't be combined.
    """
    if own is not None:
        listed = re.fullmatch(r"in\(([^()]*)\)", own)
        nodes = listed[1].split(",") if listed is not None else []
        left = [node for node in nodes if (node in only if only else node not in avoid)]
        return f"in({','.join(left)})" if left else own
    if only:
        return f"in({','.join(only)})"
    return f"!in({','.join(avoid)})" if avoid else None


def nodes_of(group: PlacementGroup) -> tuple[str, ...]:
    """Return the node id of each bundle of a placed group."""
    nodes = placement_group_table(group)["bundles_to_node_id"]
    return tuple(nodes[index] for index in sorted(nodes))


def needed_nodes(spec: RunSpec, nodes: Sequence[Mapping[str, Any]]) -> frozenset[str]:
    """Return the nodes without which the run can't reach its size, whether or not they are free now.

    The size is the maximum, or the minimum if the run doesn't grow or must keep no idle processes (`spares=0`).
    """
    room = _room(spec, nodes)
    total = sum(room.values())
    if total < spec.bounds.min_units or (spec.placement_strategy == "STRICT_PACK" and len(room) > 1):
        return frozenset()
    size = spec.bounds.max_units if spec.grow and spec.spares else spec.bounds.min_units
    return frozenset(node for node, fitting in room.items() if total - fitting < size)


def _room(spec: RunSpec, nodes: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    """Return how many of the run's bundles each suitable node could hold if it were idle."""
    most = 1 if spec.placement_strategy == "STRICT_SPREAD" else spec.bounds.max_units
    return {
        node["NodeID"]: fitting
        for node in nodes
        if (fitting := min(most, count_fitting(spec.bundle_resources, node["Resources"])))
        and all(_matches(node["Labels"].get(key), wanted) for key, wanted in (spec.label_selector or {}).items())
    }


def suitable_nodes(spec: RunSpec) -> set[str]:
    """Return the living nodes that the run's options allow."""
    return set(
        _room(spec, [one for one in ask_ray(ray.nodes) if one["Alive"] and not _excluded(spec.exclude_nodes, one)])
    )


def _matches(label: str | None, condition: str) -> bool:
    """Return whether a label's value meets a condition of Ray: `a`, `!a`, `in(a,b)` or `!in(a,b)`."""
    values = condition.removeprefix("!").removeprefix("in(").removesuffix(")").split(",")
    return (label in [value.strip() for value in values]) != condition.startswith("!")


def nodes_of_run(run_id: str) -> set[str]:
    """Return the nodes that have bundles of a run."""
    names = tuple(group_name(run_id, 0, minimum=minimum)[:-1] for minimum in (True, False))
    groups = [info for info in ask_ray(placement_group_table).values() if info["name"].startswith(names)]
    return {node for info in groups for node in info["bundles_to_node_id"].values() if node}


@dataclass(frozen=True)
class Survey:
    """The state of the cluster that Ray doesn't notify about."""

    dead: frozenset[str]
    #: Draining nodes, and the seconds until they end. None: not known.
    draining: Mapping[str, float | None]
    #: The names of other jobs' groups, and of other runs' minimums, that wait for resources.
    others_waiting: tuple[str, ...]
    nodes: int
    #: Whether the nodes could hold the run's minimum if nothing else ran there.
    enough: bool
    growth: Growth
    #: See `needed_nodes`.
    needed: frozenset[str]


def survey(spec: RunSpec, unhealthy: frozenset[str] = frozenset()) -> Survey:
    """Read the state of the cluster. Blocks for some milliseconds, or until Ray's GCS answers."""
    nodes = ask_ray(ray.nodes)
    living = [node for node in nodes if node["Alive"]]
    usable = [node for node in living if node["NodeID"] not in unhealthy and not _excluded(spec.exclude_nodes, node)]
    groups = ask_ray(placement_group_table).values()
    pending = [info for info in groups if info["state"] in ("PENDING", "RESCHEDULING")]
    own, minimum = f"raylaunch:{spec.run_id}:", group_name(spec.run_id, 0, minimum=True)[:-1]
    if any(info["name"].startswith(minimum) for info in pending):
        _remove_abandoned(groups)
    # For PACK and SPREAD, Ray only checks that each bundle fits somewhere. `fits` counts how many fit together.
    infeasible = [info for info in pending if info["stats"]["scheduling_state"] == "INFEASIBLE"]
    fits = sum(count_fitting(spec.bundle_resources, node["Resources"]) for node in usable)
    draining = ask_ray(ray_private.draining_nodes)
    return Survey(
        dead=frozenset(node["NodeID"] for node in nodes if not node["Alive"]),
        draining={node: max(0.0, ends / 1000 - time.time()) if ends else None for node, ends in draining.items()},
        others_waiting=tuple(
            info["name"] or "(without a name)"
            for info in pending
            if not spec.borrowed  # a run in its caller's bundles takes nothing from others
            if not info["name"].startswith(own) and not _is_for_growth(info["name"]) and _fits(info, living)
        ),
        nodes=len(usable),
        enough=fits >= spec.bounds.min_units and not any(info["name"].startswith(minimum) for info in infeasible),
        growth=_growth_of(usable),
        needed=needed_nodes(spec, [node for node in usable if node["NodeID"] not in draining]),
    )


def cpus_and_capacity(spec: RunSpec) -> tuple[float, int]:
    """Return the cluster's CPUs, and how many of the run's bundles the cluster could hold if it were idle."""
    living = [node for node in ask_ray(ray.nodes) if node["Alive"]]
    usable = [node for node in living if not _excluded(spec.exclude_nodes, node)]
    cpus = sum(node["Resources"].get("CPU", 0.0) for node in living)
    return cpus, sum(_room(spec, usable).values())


def _fits(group: Mapping[str, Any], nodes: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a pending group could be placed on an idle cluster. A group that can't must not block growth.

    The largest bundles come first, and take the smallest nodes.
    """
    if group["stats"]["scheduling_state"] == "INFEASIBLE":
        return False
    free = sorted((dict(node["Resources"]) for node in nodes), key=_size)
    wanted = Counter(tuple(sorted(bundle.items())) for bundle in group["bundles"].values())
    for kind in sorted(wanted, key=lambda kind: _size(dict(kind)), reverse=True):
        bundle, left = dict(kind), wanted[kind]
        for node in free:
            if taken := min(left, count_fitting(bundle, node)):
                left -= taken
                node.update({name: node[name] - taken * amount for name, amount in kind if amount})
        if left:
            return False
    return True


def _size(resources: Mapping[str, float]) -> tuple[float, float]:
    return resources.get("GPU", 0.0), resources.get("CPU", 0.0)


def _growth_of(nodes: Sequence[Mapping[str, Any]]) -> Growth:
    """Return how the cluster may grow. KubeRay, `ray up` and similar tools label each node with its node group."""
    if any(NODE_GROUP_LABEL in node["Labels"] for node in nodes):
        return Growth.MANAGED
    return Growth.NONE if ray_private.started_here() else Growth.BY_HAND


def _is_for_growth(name: str) -> bool:
    """Return whether a group is for a run's growth. Two runs that both wait to grow must not block each other."""
    return name.startswith("raylaunch:") and ":growth:" in name


def shortage(spec: RunSpec, groups: list[PlacementGroup], holder: Callable[[RunSpec, Mapping[str, float]], str]) -> str:
    """Return lines for the user: the wanted resources, each node's free resources, and pending groups.

    `holder` returns a line about what the run's caller holds, from the cluster's free resources.
    """
    wanted = spec.bundle_resources
    available = free_resources()
    draining = ask_ray(ray_private.draining_nodes)
    lines = [f"wanted: {spec.bounds.min_units} x {describe_resources(wanted)}, strategy {spec.placement_strategy}"]
    if spec.label_selector:
        lines[0] += f", labels {spec.label_selector}"
    if held := holder(spec, ask_ray(ray.available_resources)):
        lines.append(held)
    if ask_ray(ray_private.has_private_ray) and (address := discovery.cluster_to_join(below=None)):
        lines.append(
            "this program has started its own Ray; to use the cluster that already runs on this machine, set"
            f" RAY_ADDRESS={address}, and leave out --standalone or ray.init's address"
        )
    for group in groups:
        info = ask_ray(placement_group_table, group)
        if info and info["state"] not in ("CREATED", "REMOVED"):
            lines.append(f"Ray: group {info['name']} is {info['state']} ({info['stats']['scheduling_state']})")
    nodes = sorted((node for node in ask_ray(ray.nodes) if node["Alive"]), key=lambda node: str(node["NodeID"]))
    errors = connect([(node["NodeManagerAddress"], node["NodeManagerPort"]) for node in nodes])
    for node, error in zip(nodes, errors, strict=True):
        free, total = available.get(node["NodeID"], {}), node["Resources"]
        parts = [f"{name} {free.get(name, 0):g} of {total.get(name, 0):g}" for name in wanted]
        note = " (draining)" if node["NodeID"] in draining else ""
        note += " (in exclude_nodes)" if _excluded(spec.exclude_nodes, node) else ""
        note += " (unreachable: Ray may not place any group until it can be reached)" if error else ""
        lines.append(
            f"node {short_id(node['NodeID'])} ({node['NodeManagerAddress']}) has free: {', '.join(parts)}{note}"
        )
    more = [f"... and {len(lines) - SHOWN_LINES} more nodes"] if len(lines) > SHOWN_LINES else []
    return "\n".join(lines[:SHOWN_LINES] + more)


def free_resources() -> dict[str, dict[str, float]]:
    """Return the free resources of each node, by node id and Ray's resource names."""
    free: dict[str, dict[str, float]] = ask_ray(ray_private.free_resources)
    return free


def total_resources() -> dict[str, dict[str, float]]:
    """Return the total resources of each living node, by node id and Ray's resource names."""
    return {node["NodeID"]: node["Resources"] for node in ask_ray(ray.nodes) if node["Alive"]}


def ask_ray(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function of Ray if this process is connected; otherwise raise ConnectionError.

    The session may end while a thread makes several calls. Without a session, Ray 2.60 would start a new one or connect
    to another cluster on the machine.
    """
    if not ray.is_initialized():
        raise ConnectionError("the connection to Ray is closed")
    return function(*arguments)
