"""Creates placement groups, and queries Ray for the state of the cluster. The behavior was checked with Ray 2.60.

Ray notifies the driver through `ready()` when a placement group is placed or removed. (That call starts no Ray task.)
However, Ray sends no notification when a node dies or is drained, or when another job is waiting for resources. The
driver loop therefore calls `survey` about once a second.

Most functions here block on Ray's GCS, so the driver loop calls them in a thread pool. A `node` argument is an entry of
`ray.nodes()`. The *capacity* of a node is the number of the run's bundles that would fit on the node if it were idle.
"""

from __future__ import annotations

import difflib
import re
import shlex
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, placement_group, placement_group_table, remove_placement_group

from raylaunch._internal.core.coordinator.actor import actor_name, group_name
from raylaunch._internal.core.coordinator.liveness import connect
from raylaunch._internal.core.driver import demand, discovery
from raylaunch._internal.core.protocol.commands import RequestBundles
from raylaunch._internal.core.protocol.events import Growth, OthersWaiting
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.node_names import matching_exclusion
from raylaunch._internal.options.resources import count_fitting, describe_resources
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.options.spellings import given
from raylaunch._internal.private_apis import ray_private
from raylaunch._internal.text import short_id

#: Matches the names that `group_name` generates, and captures the run id, the kind and the id of the group.
_GROUP_NAME_PATTERN = re.compile("raylaunch:(.+):(minimum|growth):([0-9]+)")
#: One restart makes room for at most this many equal tasks or actors.
MAX_EQUAL_REQUESTS = 16
#: `describe_shortage` truncates its text after this many lines.
MAX_SHORTAGE_LINES = 20
NODE_LABEL = "ray.io/node-id"
NODE_GROUP_LABEL = "ray.io/node-group"
#: The node id that Ray reports for a bundle that isn't placed.
NO_NODE = ""


def create_group(spec: RunSpec, command: RequestBundles) -> PlacementGroup:
    """Request a placement group from Ray. It may be pending for a long time."""
    avoid_nodes = list(command.avoid_nodes)
    if spec.exclude_nodes:
        avoid_nodes += [node["NodeID"] for node in ask_ray(ray.nodes) if _is_excluded(spec.exclude_nodes, node)]

    labels = dict(spec.label_selector or {})
    condition = node_condition(labels.get(NODE_LABEL), command.only_nodes, avoid_nodes)
    if condition is not None:
        labels[NODE_LABEL] = condition

    return placement_group(  # type: ignore[no-any-return]  # A decorator of Ray 2.60 hides the type.
        [spec.bundle_resources] * command.bundles,
        strategy=spec.placement_strategy if command.minimum else "PACK",
        name=group_name(spec.run_id, command.group, minimum=command.minimum),
        bundle_label_selector=[labels] * command.bundles if labels else None,
    )


def _remove_orphaned_groups(table: Iterable[Mapping[str, Any]]) -> None:
    """Remove the placement groups of all runs whose coordinator no longer exists.

    If the driver of a run is a Ray task, Ray keeps its placement groups until the whole job exits. The coordinator
    normally removes them when the driver dies. However, the coordinator runs on the driver's node, so the placement
    groups leak if that node dies.
    """
    # A run starts its coordinator before its first placement group. The coordinators must therefore be listed after
    # `table` was read, or a run that is just starting could be mistaken for a dead run.
    actor_names = {actor["name"] for actor in ask_ray(ray.util.list_named_actors, True)}
    for info in table:
        match = _GROUP_NAME_PATTERN.fullmatch(info["name"])
        if match and actor_name(match[1]) not in actor_names:
            group_id = ray.PlacementGroupID(bytes.fromhex(info["placement_group_id"]))
            remove_placement_group(PlacementGroup(group_id))


def _is_excluded(names: Sequence[str], node: Mapping[str, Any]) -> bool:
    return bool(matching_exclusion(names, node["NodeID"], node["NodeManagerAddress"], node["NodeManagerHostname"]))


def _live_nodes() -> list[dict[str, Any]]:
    return [node for node in ask_ray(ray.nodes) if node["Alive"]]


def unknown_node_names(names: Sequence[str]) -> list[str]:
    nodes = ask_ray(ray.nodes) if names else []
    return [name for name in names if not any(_is_excluded([name], node) for node in nodes)]


def check_topology_label(spec: RunSpec) -> None:
    """Raise `ConfigError` if no node has the label that `topology_label` names.

    The check is skipped if the cluster is too small for the run but can grow, because new nodes may have the label.
    """
    if spec.topology_label is None:
        return

    nodes = _live_nodes()
    names = sorted({name for node in nodes for name in node["Labels"]})
    if spec.topology_label in names:
        return

    is_cluster_too_small = sum(_capacity_by_node(spec, nodes).values()) < spec.bounds.min_units
    if is_cluster_too_small and _cluster_growth(nodes) is not Growth.NONE:
        return

    suggestions = difflib.get_close_matches(spec.topology_label, names, n=1, cutoff=0.8)
    hint = f"did you mean {suggestions[0]!r}?" if suggestions else f"their labels are {', '.join(names)}."
    raise ConfigError(
        f"{given('topology_label', spec.topology_label)}: no node of the cluster has this label; {hint} To set it,"
        f" use `ray start --labels={shlex.quote(spec.topology_label)}=VALUE`"
    )


def node_names(nodes: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Return each node's name for messages: "gpu-12", or "gpu-12/31f1bc35" if the host has had several nodes."""
    hosts = {node["NodeID"]: node["NodeManagerHostname"] for node in nodes}
    counts = Counter(hosts.values())
    return {node: f"{host}/{short_id(node)}" if counts[host] > 1 else host for node, host in hosts.items()}


def all_nodes() -> list[dict[str, Any]]:
    """Return the live and the dead nodes."""
    return list(ask_ray(ray.nodes))


def node_condition(user_condition: str | None, only_nodes: Sequence[str], avoid_nodes: Sequence[str]) -> str | None:
    """Return a label selector condition on the node id for a placement group, or None if any node is acceptable.

    Ray accepts only one condition per label, so the run's restrictions must be merged into the user's condition. If no
    node would remain, the user's condition is returned unchanged. If `only_nodes` isn't empty, `avoid_nodes` is
    ignored.
    """
    if not only_nodes and not avoid_nodes:
        return user_condition

    if only_nodes:
        allowed_nodes = [node for node in only_nodes if user_condition is None or _label_matches(node, user_condition)]
    elif user_condition is None:
        return f"!in({','.join(avoid_nodes)})"
    elif user_condition.startswith("!"):
        forbidden_nodes = sorted({*_listed_values(user_condition), *avoid_nodes})
        return f"!in({','.join(forbidden_nodes)})"
    else:
        allowed_nodes = [node for node in _listed_values(user_condition) if node not in avoid_nodes]
    return f"in({','.join(allowed_nodes)})" if allowed_nodes else user_condition


def nodes_of(group: PlacementGroup) -> tuple[str, ...]:
    """Return the node id of each bundle in a placement group, or `NO_NODE` for a bundle that isn't placed."""
    nodes = ask_ray(placement_group_table, group)["bundles_to_node_id"]
    return tuple(nodes[index] for index in sorted(nodes))


def needed_nodes(spec: RunSpec, nodes: Sequence[Mapping[str, Any]]) -> frozenset[str]:
    """Return the nodes that the run must use to reach its target size, even if they are busy at the moment.

    The target is the run's maximum size. It is the minimum size instead if the run doesn't grow, or if it must not keep
    idle processes (`spares=0`).
    """
    capacities = _capacity_by_node(spec, nodes)
    total_capacity = sum(capacities.values())
    if total_capacity < spec.bounds.min_units:
        return frozenset()
    if spec.placement_strategy == "STRICT_PACK" and len(capacities) > 1:
        return frozenset()  # The run will use a single node, and Ray hasn't chosen it yet.

    target_bundles = spec.bounds.max_units if spec.grow and spec.spares else spec.bounds.min_units
    # A node is needed if all other nodes together are too small for the target.
    return frozenset(node for node, capacity in capacities.items() if total_capacity - capacity < target_bundles)


def _capacity_by_node(spec: RunSpec, nodes: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    """Return the capacity of each node that matches `label_selector` and is large enough for a bundle."""
    max_per_node = 1 if spec.placement_strategy == "STRICT_SPREAD" else spec.bounds.max_units
    selector = spec.label_selector or {}

    capacities = {}
    for node in nodes:
        capacity = min(max_per_node, count_fitting(spec.bundle_resources, node["Resources"]))
        if capacity and _has_labels(node, selector):
            capacities[node["NodeID"]] = capacity
    return capacities


def suitable_nodes(spec: RunSpec) -> set[str]:
    """Return the ids of the live nodes that the run's options allow, and that are large enough for a bundle."""
    nodes = [node for node in _live_nodes() if not _is_excluded(spec.exclude_nodes, node)]
    return set(_capacity_by_node(spec, nodes))


def _has_labels(node: Mapping[str, Any], selector: Mapping[str, str]) -> bool:
    return all(_label_matches(node["Labels"].get(label), condition) for label, condition in selector.items())


def _label_matches(label_value: str | None, condition: str) -> bool:
    """Return whether a label's value satisfies a condition in Ray's syntax: `a`, `!a`, `in(a,b)` or `!in(a,b)`."""
    is_listed = label_value in _listed_values(condition)
    if condition.startswith("!"):
        return not is_listed
    return is_listed


def _listed_values(condition: str) -> list[str]:
    """Return the label values that a condition names, whether it requires or forbids them."""
    values = condition.removeprefix("!").removeprefix("in(").removesuffix(")").split(",")
    return [value.strip() for value in values]


def nodes_of_run(run_id: str) -> set[str]:
    """Return the ids of the nodes on which Ray has placed bundles of a run."""
    groups = [info for info in ask_ray(placement_group_table).values() if _owner(info)[0] == run_id]
    return {node for info in groups for node in info["bundles_to_node_id"].values()} - {NO_NODE}


@dataclass(frozen=True)
class Survey:
    """The result of polling the cluster once."""

    #: The ids of the dead nodes.
    dead: frozenset[str]
    #: For each draining node, the seconds until it terminates, or None if the time is unknown.
    draining: Mapping[str, float | None]
    #: The requests that could use this run's resources.
    others: OthersWaiting
    #: The number of usable nodes, which are alive, healthy and not excluded.
    nodes: int
    #: Whether the run's minimum size would fit on the usable nodes if they were idle.
    enough: bool
    #: Whether and how nodes can be added to the cluster.
    growth: Growth
    #: The result of `needed_nodes`.
    needed: frozenset[str]
    #: Whether the run's minimum size needs draining nodes.
    is_blocked: bool = False
    #: Whether any live node has a GPU.
    has_gpus: bool = True
    #: See `ClusterMeasured.essential_nodes`.
    essential_nodes: tuple[str, ...] = ()
    #: How many of the run's bundles would fit on the usable nodes if they were idle.
    bundles: int | None = None

    def has_same_capacity(self, previous: Survey) -> bool:
        has_same_size = (self.nodes, self.bundles, self.enough) == (previous.nodes, previous.bundles, previous.enough)
        has_same_block = self.is_blocked == previous.is_blocked and self.essential_nodes == previous.essential_nodes
        return has_same_size and has_same_block and self.growth == previous.growth


def survey(spec: RunSpec, unhealthy: frozenset[str] = frozenset(), used_groups: frozenset[int] = frozenset()) -> Survey:
    """Poll the state of the cluster. This takes a few milliseconds, but blocks while Ray's GCS is unavailable.

    If the run is still waiting for its minimum size, this also removes the placement groups of dead runs.
    `used_groups` has the ids of the run's placement groups that the latest generation uses.
    """
    nodes = ask_ray(ray.nodes)
    live_nodes = [node for node in nodes if node["Alive"]]
    healthy_nodes = [node for node in live_nodes if node["NodeID"] not in unhealthy]
    usable_nodes = [node for node in healthy_nodes if not _is_excluded(spec.exclude_nodes, node)]

    groups = _existing_groups()
    pending_groups = [info for info in groups if _is_pending(info)]
    minimum_groups = [info for info in pending_groups if _owner(info) == (spec.run_id, 0)]
    if minimum_groups:
        _remove_orphaned_groups(groups)

    # For PACK and SPREAD, Ray's feasibility check only requires that each single bundle fits on some node. The total
    # capacity must therefore be checked too.
    is_infeasible = any(info["stats"]["scheduling_state"] == "INFEASIBLE" for info in minimum_groups)
    capacities = _capacity_by_node(spec, usable_nodes)
    capacity = sum(capacities.values())
    surplus = capacity - spec.bounds.min_units

    drain_deadlines = ask_ray(ray_private.draining_nodes)
    staying_nodes = [node for node in usable_nodes if node["NodeID"] not in drain_deadlines]
    attainable_capacity = sum(_capacity_by_node(spec, staying_nodes).values())
    return Survey(
        dead=frozenset(node["NodeID"] for node in nodes if not node["Alive"]),
        draining={node: _seconds_until(deadline_ms) for node, deadline_ms in drain_deadlines.items()},
        others=_assess_others(
            spec, groups, [node for node in live_nodes if node["NodeID"] not in drain_deadlines], used_groups
        ),
        nodes=len(usable_nodes),
        essential_nodes=tuple(sorted(node for node in capacities if capacities[node] > surplus >= 0)),
        enough=capacity >= spec.bounds.min_units and not is_infeasible,
        bundles=capacity,
        growth=_cluster_growth(usable_nodes),
        needed=needed_nodes(spec, staying_nodes),
        is_blocked=attainable_capacity < spec.bounds.min_units <= capacity,
        has_gpus=any(node["Resources"].get("GPU") for node in live_nodes),
    )


def _seconds_until(deadline_ms: int) -> float | None:
    """Return the seconds until a Unix time in milliseconds. Return None for 0, which Ray uses for "no deadline"."""
    if not deadline_ms:
        return None
    return max(0.0, deadline_ms / 1000 - time.time())


def _existing_groups() -> list[Mapping[str, Any]]:
    return [info for info in ask_ray(placement_group_table).values() if info["state"] != "REMOVED"]


def _is_pending(group: Mapping[str, Any]) -> bool:
    return group["state"] in ("PENDING", "RESCHEDULING")


def _assess_others(
    spec: RunSpec, groups: Sequence[Mapping[str, Any]], nodes: Sequence[Mapping[str, Any]], used_groups: frozenset[int]
) -> OthersWaiting:
    """Read the waiting requests from Ray, and pass them to `demand.assess`. `nodes` accept new bundles."""
    if spec.claimed_bundles:  # A run that uses its caller's bundles takes no resources from other jobs.
        return OthersWaiting(waiting=False)

    reservations = _reservations(groups)
    requests = _group_requests(groups, reservations, nodes)
    if any(bundle.run == spec.run_id and bundle.growth_group for bundle in reservations):
        requests += _without_own_requests(spec, starved_requests(spec), groups)
    if not requests:
        return OthersWaiting(waiting=False)
    return demand.assess(
        spec,
        requests,
        reservations=reservations,
        total={node["NodeID"]: node["Resources"] for node in nodes},
        free=free_resources(),
        used_groups=used_groups,
        capacities=_capacity_by_node(spec, [node for node in nodes if not _is_excluded(spec.exclude_nodes, node)]),
    )


def _without_own_requests(
    spec: RunSpec, requests: Sequence[demand.Request], groups: Sequence[Mapping[str, Any]]
) -> list[demand.Request]:
    """Leave out the waiting tasks and actors that may belong to the run's own data pipeline.

    Ray 2.60 tells who has created a waiting actor, but not whose task waits. So in a run with `datasets`, only the
    actors of other Ray jobs count. In any other run, everything counts except the actors that the ranks have created.
    """
    if not requests:
        return []
    actors = ask_ray(ray_private.waiting_actors)
    if spec.has_datasets:
        foreign_shapes = [actor.resources for actor in actors if not actor.is_of_this_job]
        return [request for request in requests if request.shapes[0].resources in foreign_shapes][: len(foreign_shapes)]

    own_groups = {info["placement_group_id"] for info in groups if _owner(info)[0] == spec.run_id}
    own_shapes = [actor.resources for actor in actors if actor.creator_group in own_groups]
    other_requests = []
    for request in requests:
        if request.shapes[0].resources in own_shapes:
            own_shapes.remove(request.shapes[0].resources)
        else:
            other_requests.append(request)
    return other_requests


def _reservations(groups: Iterable[Mapping[str, Any]]) -> list[demand.Reservation]:
    """Return the placed bundles of the given placement groups."""
    reservations = []
    for info in groups:
        run, growth_group = _owner(info)
        reservations += [
            demand.Reservation(node=node, resources=info["bundles"][index], run=run, growth_group=growth_group)
            for index, node in info["bundles_to_node_id"].items()
            if node != NO_NODE
        ]
    return reservations


def _owner(group: Mapping[str, Any]) -> tuple[str, int]:
    """Return `Reservation.run` and `Reservation.growth_group` for a placement group."""
    match = _GROUP_NAME_PATTERN.fullmatch(group["name"])
    if match is None:
        return "", 0
    return match[1], int(match[3]) if match[2] == "growth" else 0


def _group_requests(
    groups: Sequence[Mapping[str, Any]], reservations: Sequence[demand.Reservation], nodes: Sequence[Mapping[str, Any]]
) -> list[demand.Request]:
    """Return the pending placement groups, with the oldest first.

    Growth groups don't count, because two elastic runs would take turns forever.
    """
    run_sizes = Counter(bundle.run for bundle in reservations if bundle.run)
    requests = {}
    for info in filter(_is_pending, groups):
        run, growth_group = _owner(info)
        is_infeasible = not run and info["stats"]["scheduling_state"] == "INFEASIBLE"
        if growth_group or is_infeasible:
            continue

        requested_at, job, selectors = ask_ray(ray_private.group_details, info["placement_group_id"])
        bundle_nodes = info["bundles_to_node_id"]
        used_nodes = set(bundle_nodes.values()) if info["strategy"] == "STRICT_SPREAD" else set()
        allowed_nodes = [node for node in nodes if node["NodeID"] not in used_nodes]
        counts = Counter(
            (frozenset(resources.items()), frozenset(selectors.get(index, {}).items()))
            for index, resources in info["bundles"].items()
            if bundle_nodes[index] == NO_NODE
        )
        shapes = tuple(
            _shape(dict(resources), selector=dict(selector), count=count, nodes=allowed_nodes)
            for (resources, selector), count in counts.items()
        )
        size = " and ".join(f"{shape.count} x {describe_resources(shape.resources)}" for shape in shapes)
        name = f"the placement group {info['name']}" if info["name"] else f"a placement group of {size}"
        requests[requested_at, info["placement_group_id"]] = demand.Request(
            name=f"run {run}" if run else f"{name} (Ray job {job})",
            shapes=shapes,
            strategy=info["strategy"],
            run=run,
            is_rescheduling=info["state"] == "RESCHEDULING",
            is_optional=run_sizes[run] >= len(info["bundles"]),
        )
    return [requests[age] for age in sorted(requests)]


def _shape(
    resources: Mapping[str, float], *, selector: Mapping[str, str], count: int, nodes: Sequence[Mapping[str, Any]]
) -> demand.Shape:
    resources = {name: amount for name, amount in sorted(resources.items()) if amount}
    suitable = [node for node in nodes if count_fitting(resources, node["Resources"]) and _has_labels(node, selector)]
    return demand.Shape(resources=resources, count=count, nodes=frozenset(node["NodeID"] for node in suitable))


def starved_requests(spec: RunSpec, caller_cpus: float = 0.0) -> list[demand.Request]:
    """Return the waiting tasks and actors that wouldn't fit on any node even after all running tasks have finished.

    Requests that don't compete with the run for any resource are ignored. So are requests that are too large for every
    node, because Ray reports these itself. `caller_cpus` is the number of CPUs of the task that has started the run.
    """
    pending = [
        (resources, selector, count)
        for resources, selector, count in ask_ray(ray_private.pending_requests)
        if any(resources.get(name) for name in spec.bundle_resources)
    ]
    if not pending:
        return []

    nodes = _live_nodes()
    draining_nodes = ask_ray(ray_private.draining_nodes)
    caller = (ask_ray(ray.get_runtime_context).get_node_id(), {"CPU": caller_cpus})
    actors = [caller, *ask_ray(ray_private.actors_outside_of_groups)]
    reservations = [demand.Reservation(node=node, resources=resources) for node, resources in actors]
    total = {node["NodeID"]: node["Resources"] for node in nodes if node["NodeID"] not in draining_nodes}
    unreserved = demand.changed(total, taken=reservations + _reservations(_existing_groups()))

    requests = []
    for resources, selector, count in pending:
        shape = _shape(resources, selector=selector, count=1, nodes=nodes)
        request = demand.Request(name=f"a task or an actor with {describe_resources(shape.resources)}", shapes=(shape,))
        if shape.nodes and not demand.fits(request, unreserved):
            requests += [request] * min(count, MAX_EQUAL_REQUESTS)
    return sorted(requests, key=lambda request: request.name)


def cpus_and_capacity(spec: RunSpec) -> tuple[float, int]:
    """Return the cluster's total number of CPUs, and the total capacity of the nodes that the run may use."""
    live_nodes = _live_nodes()
    usable_nodes = [node for node in live_nodes if not _is_excluded(spec.exclude_nodes, node)]
    cpus = sum(node["Resources"].get("CPU", 0.0) for node in live_nodes)
    capacity = sum(_capacity_by_node(spec, usable_nodes).values())
    return cpus, capacity


def _cluster_growth(nodes: Sequence[Mapping[str, Any]]) -> Growth:
    """Return how the cluster may grow. KubeRay, `ray up` and similar tools label each node with its node group."""
    if any(NODE_GROUP_LABEL in node["Labels"] for node in nodes):
        return Growth.MANAGED
    return Growth.NONE if ray_private.owns_cluster() else Growth.BY_HAND


def describe_shortage(
    spec: RunSpec, groups: list[PlacementGroup], describe_caller: Callable[[RunSpec, Mapping[str, float]], str | None]
) -> str:
    """Return a text that helps the user understand why a run can't be placed.

    The text lists the requested resources, the pending placement groups, other runs, and each node's free resources.
    `describe_caller` may add a line about the resources of the calling task (see `Caller.describe`).
    """
    bundle = describe_resources(spec.bundle_resources)
    request = f"wanted: {spec.bounds.min_units} x {bundle}, strategy {spec.placement_strategy}"
    if spec.label_selector:
        request += f", labels {spec.label_selector}"
    lines = [request]

    caller_advice = describe_caller(spec, ask_ray(ray.available_resources))
    if caller_advice:
        lines.append(caller_advice)
    if ask_ray(ray_private.has_private_ray):
        lines.append("this program has started its own Ray, whose resources are fixed")
        if address := discovery.cluster_to_join(below=None):
            lines.append(
                f"to use the cluster that already runs on this machine, set RAY_ADDRESS={shlex.quote(address)}, and"
                " leave out --standalone or ray.init's address"
            )

    for group in groups:
        info = ask_ray(placement_group_table, group)
        if info and info["state"] not in ("CREATED", "REMOVED"):
            lines.append(f"Ray: group {info['name']} is {info['state']} ({info['stats']['scheduling_state']})")
    lines += _describe_other_runs(spec)
    lines += _describe_nodes(spec)

    omitted_count = len(lines) - MAX_SHORTAGE_LINES
    if omitted_count > 0:
        lines = [*lines[:MAX_SHORTAGE_LINES], f"... and {omitted_count} more lines"]
    return "\n".join(lines)


def _describe_other_runs(spec: RunSpec) -> list[str]:
    """Return a line for each raylaunch run that holds resources that this run could use."""
    nodes = suitable_nodes(spec)
    counts = Counter(
        (bundle.run, describe_resources(dict(sorted(bundle.resources.items()))))
        for bundle in _reservations(_existing_groups())
        if bundle.node in nodes and any(bundle.resources.get(name) for name in spec.bundle_resources)
    )
    return [
        f"run {run} holds {count} x {resources} (see `raylaunch status {run}`)"
        for (run, resources), count in counts.most_common()
        if run not in ("", spec.run_id)
    ]


def _describe_nodes(spec: RunSpec) -> list[str]:
    """Return a line for each live node, with its free resources and any reason why the run can't use the node."""
    free_by_node = free_resources()
    draining_nodes = ask_ray(ray_private.draining_nodes)
    nodes = _live_nodes()
    names = node_names(all_nodes())
    nodes.sort(key=lambda node: names[node["NodeID"]])
    connection_errors = connect([(node["NodeManagerAddress"], node["NodeManagerPort"]) for node in nodes])

    lines = []
    for node, connection_error in zip(nodes, connection_errors, strict=True):
        node_id = node["NodeID"]
        free_amounts = free_by_node.get(node_id, {})
        totals = node["Resources"]
        amounts = [f"{free_amounts.get(name, 0):g}/{totals.get(name, 0):g} {name}" for name in spec.bundle_resources]

        line = f"node {names[node_id]} ({node['NodeManagerAddress']}): {', '.join(amounts)} free"
        if node_id in draining_nodes:
            line += " (draining)"
        if _is_excluded(spec.exclude_nodes, node):
            line += " (in exclude_nodes)"
        if connection_error:
            line += " (unreachable: Ray may not place any group until it can be reached)"
        lines.append(line)
    return lines


def free_resources() -> dict[str, dict[str, float]]:
    """Return a mapping from each node's id to its free resources."""
    free_by_node: dict[str, dict[str, float]] = ask_ray(ray_private.free_resources)
    return free_by_node


def total_resources() -> dict[str, dict[str, float]]:
    """Return a mapping from each live node's id to its total resources."""
    return {node["NodeID"]: node["Resources"] for node in _live_nodes()}


def ask_ray(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call one of Ray's functions, or raise `ConnectionError` if this process is no longer connected to Ray.

    The user may call `ray.shutdown()` between any two calls of a background thread. Ray 2.60 would respond to the next
    call by starting a new cluster, or by connecting to another cluster on this host.
    """
    if not ray.is_initialized():
        raise ConnectionError("the connection to Ray is closed")
    return function(*arguments)
