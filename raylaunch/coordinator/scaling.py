"""Planned changes of a running group: requesting growth, using it, leaving draining nodes, and starting spares.

A planned change starts a spare in every slot that will stay (unless `spares=0`), and ends the generation once the
spares are ready and the ranks have left (`leaving.py`). So it takes no longer than a recovery, and isn't charged to
`max_restarts`. `grow=False` and `timeouts.min_generation_age` limit how often that happens.
"""

from __future__ import annotations

from raylaunch.coordinator import exclusion, failures, formation, leaving
from raylaunch.coordinator.cluster_state import Bundle, BundleState, WorkerState
from raylaunch.coordinator.commands import Level
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.run_state import PlannedChange, RunState
from raylaunch.errors import short_id

#: Spares start this many seconds after a generation has formed, so that they don't slow down its first steps.
SPARES_AFTER_SECONDS = 0.3
#: How long a ready new node waits for others that are starting, in seconds: one change then takes in all of them.
TOGETHER_SECONDS = 2.0
#: How many bundles above the minimum are requested at a time: enough for a new node, without overloading Ray.
GROWTH_AT_ONCE = 16


# -- growth ----------------------------------------------------------------------------------------------------------


def ask_for_growth(c: RunState) -> None:
    """Request the minimum again if its group is gone; otherwise request bundles above the minimum, or withdraw them.

    Pending bundles take freed resources from other jobs' groups and from the run's own minimum (Ray 2.60). So growth is
    withdrawn while any of those wait.
    """
    _release_doubled(c)
    if _is_complete(c):
        return
    exclusion.review(c)
    _release_unused(c)
    cluster, bounds, gathering = c.cluster, c.spec.bounds, c.gathering
    if gathering.ask_at is not None and c.now >= gathering.ask_at:
        gathering.ask_at = None
        needed = {node.id for node in exclusion.left_out(c)}  # perhaps there is no room without them
        c.request_group(bounds.min_units, minimum=True, avoid=tuple(n for n in _nodes_to_avoid(c) if n not in needed))
    if gathering.ask_at is not None:
        c.wake(gathering.ask_at)
    nodes = _nodes_for_growth(c) if cluster.moved else c.growth_nodes
    wanted = c.phase in (Phase.RENDEZVOUS, Phase.HELD) or c.spec.grow
    blocked = cluster.minimum_pending or gathering.ask_at is not None or c.others_waiting or not wanted
    pending = cluster.asked - cluster.reserved - cluster.minimum_pending
    if pending and (blocked or nodes != c.growth_nodes):  # Ray can't change the allowed nodes of a group
        c.release_groups([g for g in cluster.groups.values() if not g.minimum and not g.bundles[0].placed])
        pending = 0
    c.growth_nodes, cluster.moved = nodes, False
    at_once = 1 if c.spec.placement_strategy == "STRICT_SPREAD" else GROWTH_AT_ONCE
    room = min(bounds.max_units - cluster.asked + exclusion.replaceable(c), at_once - pending)
    if blocked or room <= 0:
        return
    avoid, only = nodes
    for _ in range(room):
        c.request_group(1, minimum=False, avoid=avoid, only=only)
    c.gathering.last_growth_asked = c.now


def _is_complete(c: RunState) -> bool:
    """Return whether the run has all bundles that it may have, on usable nodes. This is the usual case."""
    cluster = c.cluster
    changing = cluster.moved or cluster.draining or cluster.unhealthy or c.gathering.ask_at is not None
    return not changing and cluster.reserved == cluster.asked == c.spec.bounds.max_units


def tell_what_blocks(c: RunState) -> None:
    """Tell the user why the run stays smaller than it could be."""
    if c.others_waiting and c.spec.grow and c.world_size < c.spec.bounds.max_workers:
        c.tell(f"the run doesn't grow while other placement groups wait for resources: {', '.join(c.others[:8])}")


def _nodes_for_growth(c: RunState) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the nodes that new bundles must avoid, and the only nodes that they may use (empty: any)."""
    used = [node.id for node in c.cluster.nodes.values() if node.bundles and not node.lost]
    one_per_node = c.spec.placement_strategy == "STRICT_SPREAD"
    avoid = tuple(sorted({*_nodes_to_avoid(c), *(used if one_per_node else ())}))
    return avoid, tuple(sorted(used)) if c.spec.placement_strategy == "STRICT_PACK" else ()


def _release_unused(c: RunState) -> None:
    """Release unused growth bundles on unhealthy nodes, and on draining nodes, which can end sooner then."""
    if not c.cluster.draining and not c.cluster.unhealthy:
        return
    nodes = [c.cluster.nodes[node] for node in sorted(c.cluster.draining | c.cluster.unhealthy)]
    bundles = [bundle for node in nodes for bundle in node.bundles.values()]
    c.release_groups([bundle.group for bundle in bundles if not bundle.group.minimum and not bundle.occupied])


def _release_doubled(c: RunState) -> None:
    """With STRICT_SPREAD, release unused growth bundles on nodes that have another bundle.

    Ray may place a lost bundle of the minimum again on a node that already has a growth bundle.
    """
    if c.spec.placement_strategy != "STRICT_SPREAD":
        return
    growth = [group for group in c.cluster.groups.values() if not group.minimum and group.bundles[0].placed]
    c.release_groups(
        [
            group
            for group in growth
            if len(c.cluster.nodes[group.bundles[0].node].bundles) > 1 and not group.bundles[0].occupied
        ]
    )


def _nodes_to_avoid(c: RunState) -> tuple[str, ...]:
    """Return the nodes that must not be used, because they are draining or unhealthy."""
    return tuple(sorted(n.id for n in c.cluster.nodes.values() if not n.lost and (n.unhealthy or n.draining)))


# -- planned changes -------------------------------------------------------------------------------------------------


def decide(c: RunState) -> None:
    """Plan a change of the running group, wait for its spares, or ask the ranks to leave."""
    if c.collected:  # ranks that have finished aren't started again
        c.plan = None
        return _save_before_losses(c)
    if c.plan is None:
        draining = _reason_to_leave(c)
        reason = draining or _reason_to_grow(c)
        if not reason:
            return _save_before_losses(c)
        c.because(reason)
        if c.spec.spares:
            _fill(c)
        left = _until_drained(c) if draining else None
        patience = c.spec.timeouts.start if left is None else min(left / 2, c.spec.timeouts.start)
        c.plan = PlannedChange(reason, _warming(c), together=c.now + TOGETHER_SECONDS, latest=c.now + patience)
    draining = _reason_to_leave(c)
    if not draining and not _fresh(c):
        c.plan = None  # its reason no longer applies
        return _save_before_losses(c)
    late = c.now >= c.plan.latest
    if (late or _together(c, c.plan)) and (_warm(c, c.plan) or (late and draining)):
        leaving.begin(c, c.plan.reason, patient=bool(draining), seconds=_until_drained(c))
    elif late:  # spares hang: without them the group would not grow
        c.kill([c.cluster.workers[worker] for worker in sorted(c.plan.awaited & _warming(c))])
        c.plan = None
        decide(c)
    else:
        c.wake(c.plan.latest)
    return None


def _until_drained(c: RunState) -> float | None:
    """Return how many seconds the first draining node with ranks has left, or None if that isn't known."""
    nodes = [c.cluster.nodes[node] for node in c.cluster.draining]
    ends = [node.ends_at for node in nodes if any(bundle.occupied for bundle in node.bundles.values())]
    known = [at for at in ends if at is not None]
    return max(0.0, min(known) - c.now) if known else None


def _fresh(c: RunState) -> int:
    """Return the number of unused bundles whose workers are ready or starting."""
    return c.cluster.unoccupied[BundleState.USABLE] + c.cluster.unoccupied[BundleState.COMING]


def _reason_to_grow(c: RunState) -> str:
    if not c.spec.grow or not c.cluster.unoccupied[BundleState.USABLE]:
        return ""
    if _next_size(c) <= c.world_size // c.spec.bounds.unit:
        return ""
    if c.highest_step >= 0 and (c.reported is None or c.reported.generation != c.generation):
        return ""  # the ranks still load their checkpoint, and would not see a notice
    old_enough = c.formed_at + c.spec.timeouts.min_generation_age
    if c.now < old_enough:
        c.wake(old_enough)
        return ""
    return "new slots are free"


def _reason_to_leave(c: RunState) -> str:
    """Return which draining nodes to leave, or ''. The run leaves them only if the minimum remains."""
    if not c.cluster.draining:
        return ""
    nodes = [c.cluster.nodes[node] for node in sorted(c.cluster.draining)]
    draining = [node for node in nodes if any(bundle.occupied for bundle in node.bundles.values())]
    if not draining:
        return ""
    leaving = sum(bundle.occupied for node in draining for bundle in node.bundles.values())
    staying = c.world_size // c.spec.bounds.unit - leaving
    if staying + c.cluster.unoccupied[BundleState.USABLE] < c.spec.bounds.min_units:
        return ""
    return f"node {', '.join(short_id(node.id) for node in draining)} is being drained"


def _stays(c: RunState, bundle: Bundle) -> bool:
    node = c.cluster.nodes[bundle.node]
    return not (node.draining or node.lost or node.unhealthy)


def _next_size(c: RunState) -> int:
    """Return how many bundles the next generation would have. On suspect nodes, only those with ready spares count."""
    staying = sum(
        bundle.occupied
        and _stays(c, bundle)
        and (bundle.state is BundleState.USABLE or not c.cluster.nodes[bundle.node].suspect)
        for bundle in c.cluster.bundles()
    )
    return min(staying + c.cluster.unoccupied[BundleState.USABLE], c.spec.bounds.max_units)


def _together(c: RunState, plan: PlannedChange) -> bool:
    """Return whether all new bundles are ready, or have had `TOGETHER_SECONDS` to get ready."""
    if not c.cluster.unoccupied[BundleState.COMING]:
        return True
    if c.now < plan.together:
        c.wake(plan.together)
    return c.now >= plan.together


def _warming(c: RunState) -> set[int]:
    """Return the ids of spares that are starting in occupied slots."""
    starting = (WorkerState.STARTING, WorkerState.WARMING)
    return {w.id for w in c.cluster.workers.values() if w.state in starting and w.slot.member is not None}


def _warm(c: RunState, plan: PlannedChange) -> bool:
    """Return whether none of the spares that the plan waits for is still starting."""
    while plan.awaited:
        worker = c.cluster.workers.get(next(iter(plan.awaited)))
        starting = worker is not None and worker.state in (WorkerState.STARTING, WorkerState.WARMING)
        if worker is not None and starting and worker.slot.bundle.placed and _stays(c, worker.slot.bundle):
            return False
        plan.awaited.pop()
    return True


def _save_before_losses(c: RunState) -> None:
    """Tell the ranks to save and continue, if the run can't leave a node that is being drained.

    They save at once, and again `timeouts.stop` before the node's end. Programs that ignore notices get SIGTERM then.
    """
    for node in [c.cluster.nodes[node] for node in sorted(c.cluster.draining)]:
        if not any(bundle.occupied for bundle in node.bundles.values()):
            continue
        saves, reason = 1, f"node {short_id(node.id)} is being drained"
        if node.ends_at is not None and c.now < (last := node.ends_at - c.spec.timeouts.stop):
            c.wake(last)
        elif node.ends_at is not None:
            if c.ignores_notices and not c.collected:
                return leaving.begin(c, reason, patient=True, seconds=_until_drained(c))
            saves = 2
        if node.saves < saves:
            node.saves = saves
            leaving.announce(c, reason, leaves=False, seconds=_until_drained(c))
    return None


def carry_out(c: RunState) -> None:
    """End the generation, whose ranks have left, and form the next one."""
    assert c.leaving is not None
    before, reason, expected = c.world_size, c.leaving.reason, _next_size(c)
    failures.end_generation(c)
    c.tell(f"generation {c.generation} ({before} workers) ended in order to re-form: {reason}", Level.WARNING)
    formation.begin(c)
    c.gathering.expected = expected


# -- spares ----------------------------------------------------------------------------------------------------------


def replenish_spares(c: RunState) -> None:
    """Start spares for the next failure, once per generation."""
    if c.spares_due is None:
        return
    if c.now < c.spares_due:
        c.wake(c.spares_due)
        return
    c.spares_due = None
    _fill(c)


def _fill(c: RunState) -> None:
    """Start spares in occupied slots that have none, up to each node's limit."""
    for node in c.cluster.nodes.values():
        slots = [slot for bundle in node.bundles.values() for slot in bundle.slots]
        limit = c.spec.spares if c.spec.spares >= 0 else len(slots)
        allowed = limit - sum(slot.spare is not None for slot in slots)
        for slot in slots:
            if allowed > 0 and slot.spare is None and slot.member is not None and _stays(c, slot.bundle):
                c.start_worker(slot)
                allowed -= 1
