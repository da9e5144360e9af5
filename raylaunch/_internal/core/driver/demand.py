"""Estimates what the waiting requests of a shared cluster need from this run (ADR 58).

Ray tells only that a request waits, and not for which resources. So this module tries to place each request itself,
on a copy of the cluster's resources. The attempts answer three questions:

1. On which nodes does the request lack resources that this run's growth could take?
2. Which of this run's growth groups would make the request fit?
3. If several runs wait for their minimum sizes, which runs could train, and whose workers do they need?

`placement.survey` reads the input from Ray, and `coordinator/decisions/sharing.py` decides what follows from the
answers. The functions are pure, so the drivers of all runs agree without talking to each other.
"""

from __future__ import annotations

import bisect
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from raylaunch._internal.core.protocol.events import OthersWaiting, WaitingRequest
from raylaunch._internal.options.resources import count_fitting
from raylaunch._internal.options.run_spec import RunSpec

#: Amounts of resources, by the node's id and the resource's name.
Resources = Mapping[str, Mapping[str, float]]

#: A long queue would fill the journal. Beyond this number, only the requests that the run could help are reported.
MAX_LISTED_REQUESTS = 8


@dataclass(frozen=True, kw_only=True)
class Shape:
    """Equal bundles for which a request waits."""

    resources: Mapping[str, float]
    count: int
    #: The nodes that have the required labels, and that are large enough for one of the bundles.
    nodes: frozenset[str]


@dataclass(frozen=True, kw_only=True)
class Request:
    """A placement group, a task or an actor that waits for resources."""

    name: str
    shapes: tuple[Shape, ...]
    strategy: str = "PACK"
    #: If a raylaunch run waits for its minimum size, this is the run's id.
    run: str = ""
    #: Whether the request is for the bundles that a placement group has lost.
    is_rescheduling: bool = False
    #: Whether the run still has its minimum size, because growth groups replace the lost bundles.
    is_optional: bool = False


@dataclass(frozen=True, kw_only=True)
class Reservation:
    """Resources that are in use on a node. The remaining fields describe a bundle of a raylaunch run."""

    node: str
    resources: Mapping[str, float]
    run: str = ""
    #: The id of the bundle's growth group, or 0 for a bundle of the minimum group.
    growth_group: int = 0


def assess(
    spec: RunSpec,
    requests: Sequence[Request],
    *,
    reservations: Sequence[Reservation],
    total: Resources,
    free: Resources,
    capacities: Mapping[str, int],
    used_groups: Collection[int],
) -> OthersWaiting:
    """Return the event that tells a run's coordinator about the requests that could use the run's resources.

    Args:
        spec: The run's options.
        requests: The waiting requests, with the oldest first. The growth groups of runs don't count.
        reservations: The bundles that Ray has placed.
        total: The resources of the idle cluster.
        free: The resources that are free now.
        capacities: How many of the run's bundles each suitable node could hold.
        used_groups: The ids of the run's placement groups that the latest generation uses.
    """
    own_bundles = [bundle for bundle in reservations if bundle.run == spec.run_id]
    borrowed = [bundle for bundle in own_bundles if bundle.growth_group]
    own_counts = Counter(bundle.node for bundle in own_bundles)
    suitable_nodes = set(own_counts if own_counts and spec.placement_strategy == "STRICT_PACK" else capacities)
    own_request = next((request for request in requests if request.run == spec.run_id), None)
    requests = [request for request in requests if not request.is_optional]
    total_beside_minimum = changed(total, taken=[bundle for bundle in own_bundles if not bundle.growth_group])
    listed = []
    younger_runs: set[str] = set()
    fits_later = False
    stalls_others = False
    if own_request is None or own_request.is_optional:
        total = total_beside_minimum  # A request that needs the run's minimum can't start before the run ends.
    elif own_bundles or own_request.is_rescheduling:
        listed = _blocked_runs(own_request, requests, reservations, free)
        younger_runs = {request.name for request in requests[requests.index(own_request) + 1 :] if request.run}
        fits_later = fits(own_request, total_beside_minimum)
        _, unwanted = _place(own_request, free)
        stalls_others = any(fits(request, unwanted) for request in requests if request is not own_request)

    # Ray 2.60 places no new group before the lost bundles of the run's minimum group (ray#65970).
    repair: list[Reservation] = []
    remaining = free
    if own_request is not None:
        repair = _needed_bundles(own_request, borrowed, free, used_groups=used_groups) or []
        unplaced, remaining = _place(own_request, changed(free, released=repair))
        borrowed = [] if unplaced else [bundle for bundle in borrowed if bundle not in repair]

    contested_nodes: set[str] = set()
    for request in requests:
        if request is own_request or not fits(request, total):
            continue
        nodes = _contested_nodes(request, spec, free) & suitable_nodes
        needed = _needed_bundles(request, borrowed, remaining, used_groups=used_groups)
        contested_nodes |= nodes
        # If the request waits for other jobs too, the run only refrains from growing where the request waits.
        unused = [bundle for bundle in borrowed if bundle.node in nodes and bundle.growth_group not in used_groups]
        groups = tuple(bundle.growth_group for bundle in (unused if needed is None else repair + needed))
        if groups or (nodes and len(listed) < MAX_LISTED_REQUESTS):
            turn = _count_earlier_lenders(spec.run_id, request, reservations, free) if needed else 0
            listed.append(WaitingRequest(name=request.name, needed_groups=groups, turn=turn))

        if needed is not None:  # One restart can serve several requests, so the next request sees the remainder.
            borrowed = [bundle for bundle in borrowed if bundle not in needed]
            _, remaining = _place(request, changed(remaining, released=needed))

    nodes_for_growth = {node for node in suitable_nodes if own_counts[node] < capacities.get(node, 0)}
    blocks_growth = bool(contested_nodes) and nodes_for_growth <= contested_nodes
    return OthersWaiting(
        waiting=blocks_growth,
        requests=tuple(replace(request, is_younger=request.name in younger_runs) for request in listed),
        nodes=() if blocks_growth else tuple(sorted(contested_nodes)),
        fits_later=fits_later,
        stalls_others=stalls_others,
    )


def _contested_nodes(request: Request, spec: RunSpec, free: Resources) -> set[str]:
    """Return the nodes on which a request waits for the kinds of resource that the run uses."""
    shapes = []
    for shape in request.shapes:
        resources = {name: amount for name, amount in shape.resources.items() if spec.bundle_resources.get(name)}
        if resources:
            shapes.append(replace(shape, resources=resources))
    # Ray 2.60 takes up to a second to retry a request that fits now. A growth group must not overtake that request.
    if not fits(request, free):
        shapes, _ = _place(replace(request, shapes=tuple(shapes)), free)
    return {node for shape in shapes for node in shape.nodes}


def _needed_bundles(
    request: Request, borrowed: Sequence[Reservation], free: Resources, *, used_groups: Collection[int]
) -> list[Reservation] | None:
    """Return the growth bundles to release for a request, or None if no release would make the request fit."""
    candidates = [bundle for bundle in borrowed if any(bundle.node in shape.nodes for shape in request.shapes)]
    counts = Counter(bundle.node for bundle in candidates)

    def preference(bundle: Reservation) -> tuple[bool, int, int, str, int]:
        # A large bundle needs fewest releases on a node that is partly free. Otherwise the run vacates whole nodes.
        free_count = count_fitting(bundle.resources, free.get(bundle.node, {}))
        needs_restart = bundle.growth_group in used_groups
        return needs_restart, -free_count, -counts[bundle.node], bundle.node, -bundle.growth_group

    choices = [[bundle] for bundle in sorted(candidates, key=preference)]
    return _smallest_release(request, choices, free)


def _count_earlier_lenders(run_id: str, request: Request, reservations: Sequence[Reservation], free: Resources) -> int:
    """Return the number of runs that could make a request fit too, and whose ids precede this run's id."""
    borrowed_by_run = defaultdict(list)
    for bundle in reservations:
        if bundle.growth_group and bundle.run < run_id:
            borrowed_by_run[bundle.run].append(bundle)
    return sum(fits(request, changed(free, released=bundles)) for bundles in borrowed_by_run.values())


def _blocked_runs(
    own_request: Request, requests: Sequence[Request], reservations: Sequence[Reservation], free: Resources
) -> list[WaitingRequest]:
    """Return the waiting runs that could train, but only if this waiting run released its workers.

    The search ends at the oldest run that could train and that holds workers, so two such runs never both release. It
    goes on past a run without workers, because the coordinators may keep their workers from that run.
    """
    blocked = []
    waiting_runs = [request for request in requests if request.run]
    held = {request.run: [bundle for bundle in reservations if bundle.run == request.run] for request in waiting_runs}
    for request in waiting_runs:
        choices = [held[rival.run] for rival in reversed(waiting_runs) if rival is not request]
        # Ray replaces all lost bundles of a group at once, so a run may even be blocked by its own growth groups.
        choices.append([bundle for bundle in held[request.run] if bundle.growth_group])
        needed = _smallest_release(request, choices, free)
        if needed is None:
            continue
        # Ray 2.60 places no new group while it is retrying the lost bundles of another group (ray#65970).
        blocks_queue = own_request.is_rescheduling and not request.is_rescheduling
        if blocks_queue or any(bundle.run == own_request.run for bundle in needed):
            blocked.append(WaitingRequest(name=request.name, needs_all=True, holds_workers=bool(held[request.run])))
        if held[request.run]:
            break
    return blocked


def _smallest_release(request: Request, choices: list[list[Reservation]], free: Resources) -> list[Reservation] | None:
    """Return reservations without which a request would fit, or None if all choices together don't suffice.

    A choice can only be released as a whole. Earlier choices are preferred, and no choice in the result is superfluous.
    """

    def suffices(chosen: list[list[Reservation]]) -> bool:
        return fits(request, changed(free, released=[bundle for choice in chosen for bundle in choice]))

    if not suffices(choices):
        return None
    count = bisect.bisect_left(range(len(choices)), True, key=lambda length: suffices(choices[:length]))
    chosen = choices[:count]
    for index in reversed(range(count - 1)):
        if suffices(chosen[:index] + chosen[index + 1 :]):
            del chosen[index]
    return [bundle for choice in chosen for bundle in choice]


def changed(free: Resources, *, released: Iterable[Reservation] = (), taken: Iterable[Reservation] = ()) -> Resources:
    """Return the resources that would be free after some reservations have been released or taken."""
    result = dict(free)
    for sign, reservations in ((1, released), (-1, taken)):
        for reservation in reservations:
            result[reservation.node] = _add(result.get(reservation.node, {}), reservation.resources, times=sign)
    return result


def _add(amounts: Mapping[str, float], bundle: Mapping[str, float], *, times: int) -> dict[str, float]:
    return {**amounts, **{name: amounts.get(name, 0.0) + times * amount for name, amount in bundle.items()}}


def fits(request: Request, free: Resources) -> bool:
    unplaced, _ = _place(request, free)
    return not unplaced


def _place(request: Request, free: Resources) -> tuple[list[Shape], Resources]:
    """Place a request's bundles, and return the shapes that don't fit and the resources that remain.

    The estimate is greedy. It begins with the most demanding bundles, and puts each on the smallest possible node.
    """
    shapes = sorted(request.shapes, key=lambda shape: (-len(shape.nodes), _size(shape.resources)), reverse=True)
    if request.strategy == "STRICT_PACK" and shapes:
        resources: dict[str, float] = {}
        for shape in shapes:
            resources = _add(resources, shape.resources, times=shape.count)
        shapes = [Shape(resources=resources, count=1, nodes=frozenset.intersection(*[shape.nodes for shape in shapes]))]

    remaining = dict(free)
    used_nodes = set()
    unplaced = []
    for shape in shapes:
        missing_count = shape.count
        for node in sorted(shape.nodes & remaining.keys(), key=lambda node: (_size(remaining[node]), node)):
            count = min(missing_count, count_fitting(shape.resources, remaining[node]))
            if request.strategy == "STRICT_SPREAD":
                count = 0 if node in used_nodes else min(count, 1)
            if count > 0:
                missing_count -= count
                used_nodes.add(node)
                remaining[node] = _add(remaining[node], shape.resources, times=-count)
        if missing_count:
            unplaced.append(shape)
    return unplaced, remaining


def _size(resources: Mapping[str, float]) -> tuple[float, float]:
    return resources.get("GPU", 0.0), resources.get("CPU", 0.0)
