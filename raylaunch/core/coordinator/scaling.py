"""Planned changes of a running group: requesting growth, using it, and leaving draining nodes.

A planned change starts a spare in every slot that will stay (unless `spares=0`), and ends the generation once the
spares are ready and the ranks have left (`graceful_exit.py`). So it takes no longer than a recovery, and isn't
charged to `max_restarts`. `grow=False` and `timeouts.min_generation_age` limit how often that happens.

With `world_sizes`, bundles that don't yet add up to the next size stay reserved and unused. Growth is requested a few
bundles at a time, so the run could otherwise never collect enough of them, and an autoscaler would remove their nodes.
"""

from __future__ import annotations

from raylaunch.core.coordinator import exclusion, failures, formation, graceful_exit, spares
from raylaunch.core.coordinator.cluster_state import Bundle, BundleState, WorkerState
from raylaunch.core.coordinator.generation import PlannedChange
from raylaunch.core.coordinator.state import CoordinatorState, NodeConstraints, Phase
from raylaunch.core.protocol.commands import Level
from raylaunch.errors import short_id

#: The batching window: how long a ready new node waits for others that are starting, so that one restart adds all.
BATCH_SECONDS = 2.0
#: The maximum number of pending growth bundles: enough for a new node, without overloading Ray.
MAX_PENDING_GROWTH = 16
#: `Notice.reason` before the group grows.
GROWTH_REASON = "new resources are available"


# -- growth ----------------------------------------------------------------------------------------------------------


def request_growth(state: CoordinatorState) -> None:
    """Request the minimum again if its group is gone; otherwise request bundles above the minimum, or withdraw them.

    Pending bundles compete for freed resources with other jobs' groups and with the run's own minimum (Ray 2.60), so
    growth requests are withdrawn while any of those are pending.
    """
    _release_colocated(state)
    if _is_complete(state):
        return
    exclusion.review(state)
    _release_unused(state)
    _release_surplus(state)
    cluster, bounds, placement = state.cluster, state.spec.bounds, state.placement
    if placement.retry_at is not None and state.now >= placement.retry_at:
        placement.schedule_retry(None)
        needed = {node.id for node in exclusion.excluded(state)}  # the minimum may not fit without them
        state.request_group(
            bounds.min_units, minimum=True, avoid=tuple(n for n in _nodes_to_avoid(state) if n not in needed)
        )
    if placement.retry_at is not None:
        state.output.wake_at(placement.retry_at)
    nodes = _nodes_for_growth(state) if cluster.nodes_changed else placement.growth_nodes
    wanted = state.phase in (Phase.RENDEZVOUS, Phase.HELD) or state.spec.grow
    blocked = cluster.minimum_pending or placement.retry_at is not None or placement.others_waiting or not wanted
    pending = cluster.requested - cluster.reserved - cluster.minimum_pending
    if pending and (blocked or nodes != placement.growth_nodes):  # Ray can't change the allowed nodes of a group
        state.release_groups([g for g in cluster.groups.values() if not g.minimum and not g.bundles[0].placed])
        pending = 0
    placement.constrain_growth(nodes)
    cluster.clear_nodes_changed()
    max_pending = 1 if state.spec.placement_strategy == "STRICT_SPREAD" else MAX_PENDING_GROWTH
    room = min(bounds.max_units - cluster.requested + exclusion.replaceable(state), max_pending - pending)
    avoid, only = nodes
    if not blocked and room > 0:
        for _ in range(room):
            state.request_group(1, minimum=False, avoid=avoid, only=only)
        state.rendezvous.record_growth_request(state.now)


def _is_complete(state: CoordinatorState) -> bool:
    """Return whether the run holds its maximum on healthy nodes. This is the fast path."""
    cluster = state.cluster
    changing = cluster.nodes_changed or cluster.draining or cluster.unhealthy or state.placement.retry_at is not None
    return not changing and cluster.reserved == cluster.requested == state.spec.bounds.max_units


def log_blocked_growth(state: CoordinatorState) -> None:
    """Log that other jobs' pending placement groups block growth, if they do."""
    if (
        state.placement.others_waiting
        and state.spec.grow
        and state.generation.world_size < state.spec.bounds.max_workers
    ):
        others = ", ".join(state.placement.other_groups[:8])
        state.log(f"the run doesn't grow while other placement groups wait for resources: {others}")


def _nodes_for_growth(state: CoordinatorState) -> NodeConstraints:
    """Return the nodes that new bundles must avoid, and the only nodes that they may use (empty: any)."""
    used = [node.id for node in state.cluster.nodes.values() if node.bundles and not node.lost]
    one_per_node = state.spec.placement_strategy == "STRICT_SPREAD"
    avoid = tuple(sorted({*_nodes_to_avoid(state), *(used if one_per_node else ())}))
    return avoid, tuple(sorted(used)) if state.spec.placement_strategy == "STRICT_PACK" else ()


def _release_unused(state: CoordinatorState) -> None:
    """Release unused growth bundles on unhealthy and draining nodes. The latter can then terminate sooner."""
    if not state.cluster.draining and not state.cluster.unhealthy:
        return
    nodes = [state.cluster.nodes[node] for node in sorted(state.cluster.draining | state.cluster.unhealthy)]
    bundles = [bundle for node in nodes for bundle in node.bundles.values()]
    state.release_groups([bundle.group for bundle in bundles if not bundle.group.minimum and not bundle.occupied])


def _release_surplus(state: CoordinatorState) -> None:
    """Release the growth bundles that no listed world size can use, while the run doesn't request further bundles."""
    is_collecting = state.spec.grow and not state.placement.others_waiting
    if not state.spec.world_sizes or is_collecting or state.phase is not Phase.RUNNING:
        return
    available = _available_bundles(state)
    will_grow = state.spec.grow and _allows_larger_size(state, available)
    # Unused bundles may be about to replace those of a draining node.
    is_changing = state.cluster.draining or state.generation.leaving is not None
    if not available or will_grow or is_changing:
        return
    growth = [group for group in state.cluster.groups.values() if not group.minimum]
    state.release_groups([group for group in growth if group.bundles[0].placed and not group.bundles[0].occupied])


def _release_colocated(state: CoordinatorState) -> None:
    """With STRICT_SPREAD, release unused growth bundles on nodes that have another bundle.

    Ray may place a lost bundle of the minimum again on a node that already has a growth bundle.
    """
    if state.spec.placement_strategy != "STRICT_SPREAD":
        return
    growth = [group for group in state.cluster.groups.values() if not group.minimum and group.bundles[0].placed]
    state.release_groups(
        [
            group
            for group in growth
            if len(state.cluster.nodes[group.bundles[0].node].bundles) > 1 and not group.bundles[0].occupied
        ]
    )


def _nodes_to_avoid(state: CoordinatorState) -> tuple[str, ...]:
    """Return the nodes that must not be used, because they are draining or unhealthy."""
    return tuple(sorted(n.id for n in state.cluster.nodes.values() if not n.lost and (n.unhealthy or n.draining)))


# -- planned changes -------------------------------------------------------------------------------------------------


def decide(state: CoordinatorState) -> None:
    """Plan a change of the running group, wait for its spares, or ask the ranks to leave."""
    generation, plan = state.generation, state.generation.plan
    if generation.collected:  # ranks that have finished aren't started again
        generation.plan_change(None)
        return _save_before_losses(state)
    if plan is None:
        draining = _reason_to_leave(state)
        reason = draining or _reason_to_grow(state)
        if not reason:
            _log_unused(state)
            return _save_before_losses(state)
        state.output.explain(reason)
        if state.spec.spares:
            spares.prepare_all(state)
        left = _until_drained(state) if draining else None
        timeout = state.spec.timeouts.start if left is None else min(left / 2, state.spec.timeouts.start)
        plan = PlannedChange(
            reason, _starting_spares(state), batch_until=state.now + BATCH_SECONDS, deadline=state.now + timeout
        )
        generation.plan_change(plan)
    draining = _reason_to_leave(state)
    if not draining and not _allows_larger_size(state, _available_bundles(state)):
        generation.plan_change(None)  # its reason no longer applies
        return _save_before_losses(state)
    late = state.now >= plan.deadline
    if (late or _batch_is_complete(state, plan)) and (_spares_ready(state, plan) or (late and draining)):
        graceful_exit.begin(state, plan.reason, graceful=bool(draining), seconds=_until_drained(state))
    elif late:  # spares hang: without them the group would not grow
        state.kill([state.cluster.workers[worker] for worker in sorted(plan.awaited & _starting_spares(state))])
        generation.plan_change(None)
        decide(state)
    else:
        state.output.wake_at(plan.deadline)
    return None


def _until_drained(state: CoordinatorState) -> float | None:
    """Return the seconds until the first draining node with ranks terminates, or None if that is unknown."""
    nodes = [state.cluster.nodes[node] for node in state.cluster.draining]
    ends = [node.ends_at for node in nodes if any(bundle.occupied for bundle in node.bundles.values())]
    known = [at for at in ends if at is not None]
    return max(0.0, min(known) - state.now) if known else None


def _available_bundles(state: CoordinatorState) -> int:
    """Return the number of unused bundles whose workers are ready or starting."""
    return state.cluster.unoccupied[BundleState.USABLE] + state.cluster.unoccupied[BundleState.STARTING]


def _allows_larger_size(state: CoordinatorState, added: int) -> bool:
    """Return whether the running generation and this many further bundles would reach a larger allowed size."""
    if not added:  # the usual case, after most events
        return False
    bounds = state.spec.bounds
    current = state.generation.world_size // bounds.unit
    return bounds.fitting_units(current + added) > current


def _log_unused(state: CoordinatorState) -> None:
    """Explain, once for each world size, why the run doesn't use workers that are ready."""
    ready = state.cluster.unoccupied[BundleState.USABLE]
    if not ready or not state.spec.world_sizes or _allows_larger_size(state, _available_bundles(state)):
        return
    size = state.generation.world_size
    next_size = next((listed for listed in state.spec.world_sizes if listed > size), None)
    is_settled = not state.cluster.unoccupied[BundleState.STARTING]
    if next_size and is_settled and state.run.first_warning(f"unused workers at size {size}"):
        reserved = size + ready * state.spec.bounds.unit
        state.log(
            f"the run uses {size} of its {reserved} reserved workers: the next of its world_sizes is {next_size}",
            Level.WARNING,
        )


def _reason_to_grow(state: CoordinatorState) -> str:
    if not state.spec.grow or not _allows_larger_size(state, state.cluster.unoccupied[BundleState.USABLE]):
        return ""
    if _next_size(state) <= state.generation.world_size // state.spec.bounds.unit:
        return ""
    report = state.run.progress.last_report
    if state.run.progress.highest_step >= 0 and (report is None or report.generation != state.generation.number):
        return ""  # the ranks are still loading their checkpoint, and wouldn't see a notice
    assert state.generation.formed_at is not None, "only a running generation grows"
    old_enough = state.generation.formed_at + state.spec.timeouts.min_generation_age
    if state.now < old_enough:
        state.output.wake_at(old_enough)
        return ""
    return GROWTH_REASON


def _reason_to_leave(state: CoordinatorState) -> str:
    """Return which draining nodes to leave, or ''. The run leaves them only if the minimum remains."""
    if not state.cluster.draining:
        return ""
    nodes = [state.cluster.nodes[node] for node in sorted(state.cluster.draining)]
    draining = [node for node in nodes if any(bundle.occupied for bundle in node.bundles.values())]
    if not draining:
        return ""
    leaving = sum(bundle.occupied for node in draining for bundle in node.bundles.values())
    staying = state.generation.world_size // state.spec.bounds.unit - leaving
    if staying + state.cluster.unoccupied[BundleState.USABLE] < state.spec.bounds.min_units:
        return ""
    return f"node {', '.join(short_id(node.id) for node in draining)} is being drained"


def _stays(state: CoordinatorState, bundle: Bundle) -> bool:
    node = state.cluster.nodes[bundle.node]
    return not (node.draining or node.lost or node.unhealthy)


def _next_size(state: CoordinatorState) -> int:
    """Return how many bundles the next generation would have. On suspect nodes, only those with ready spares count."""
    staying = sum(
        bundle.occupied
        and _stays(state, bundle)
        and (bundle.state is BundleState.USABLE or not state.cluster.nodes[bundle.node].suspect)
        for bundle in state.cluster.bundles()
    )
    available = staying + state.cluster.unoccupied[BundleState.USABLE]
    return state.spec.bounds.fitting_units(available)


def _batch_is_complete(state: CoordinatorState, plan: PlannedChange) -> bool:
    """Return whether all new bundles are ready, or have had `BATCH_SECONDS` to get ready."""
    if not state.cluster.unoccupied[BundleState.STARTING]:
        return True
    if state.now < plan.batch_until:
        state.output.wake_at(plan.batch_until)
    return state.now >= plan.batch_until


def _starting_spares(state: CoordinatorState) -> set[int]:
    """Return the ids of spares that are starting in occupied slots."""
    starting = (WorkerState.STARTING, WorkerState.WARMING)
    return {w.id for w in state.cluster.workers.values() if w.state in starting and w.slot.member is not None}


def _spares_ready(state: CoordinatorState, plan: PlannedChange) -> bool:
    """Return whether none of the spares that the plan waits for is still starting."""
    while plan.awaited:
        worker = state.cluster.workers.get(next(iter(plan.awaited)))
        starting = worker is not None and worker.state in (WorkerState.STARTING, WorkerState.WARMING)
        if worker is not None and starting and worker.slot.bundle.placed and _stays(state, worker.slot.bundle):
            return False
        plan.awaited.pop()
    return True


def _save_before_losses(state: CoordinatorState) -> None:
    """Request checkpoints if a node is draining and the run can't leave it.

    The ranks save immediately, and again `timeouts.stop` before the node terminates. At that point, programs that
    ignore notices get SIGTERM.
    """
    for node in [state.cluster.nodes[node] for node in sorted(state.cluster.draining)]:
        if not any(bundle.occupied for bundle in node.bundles.values()):
            continue
        saves, reason = 1, f"node {short_id(node.id)} is being drained"
        if node.ends_at is not None and state.now < (last := node.ends_at - state.spec.timeouts.stop):
            state.output.wake_at(last)
        elif node.ends_at is not None:
            if state.generation.ignores_notices and not state.generation.collected:
                return graceful_exit.begin(state, reason, graceful=True, seconds=_until_drained(state))
            saves = 2
        if node.saves < saves:
            node.saves = saves
            graceful_exit.announce(state, reason, leaves=False, seconds=_until_drained(state))
    return None


def restart(state: CoordinatorState) -> None:
    """End the generation, whose ranks have left, and form the next one."""
    assert state.generation.leaving is not None
    before, reason, expected = state.generation.world_size, state.generation.leaving.reason, _next_size(state)
    failures.end_generation(state)
    state.log(_restart_message(state, before, expected * state.spec.bounds.unit, reason), Level.WARNING)
    formation.begin(state, expected=expected)


def _restart_message(state: CoordinatorState, before: int, after: int, reason: str) -> str:
    """Return the log message for a planned change from `before` to an expected `after` ranks."""
    if after == before or after < state.spec.bounds.min_workers:  # below the minimum, the next size is unknown
        return f"restarting because {reason}"
    resize = f"restarting to {'grow' if after > before else 'shrink'} from {before} to {after} ranks"
    return resize if reason == GROWTH_REASON else f"{resize}: {reason}"
