"""Grows a run when resources become available, and replaces the nodes that it can no longer use.

Requesting resources
--------------------

The run doesn't search for free nodes. While it is below its maximum size, it keeps a few growth groups pending, which
are placement groups of one bundle each. Ray places them when resources become free, and an autoscaler sees them as
demand. The transition functions call `update_placement_groups` to keep these requests up to date.

In Ray 2.60, all pending placement groups compete for freed resources. Growth could therefore starve another job, or
the run's own minimum group. So the growth requests avoid the nodes for which another job waits, and are withdrawn
while the minimum group waits.

Ray applies STRICT_SPREAD only within a placement group, so two growth groups can land on a node that has room for both.
The run then releases one of them. This can't repeat, because each new request avoids the nodes that the run uses.
Ray can likewise place a lost bundle of the minimum group beside a growth group. If ranks use that growth group and no
rank uses the minimum group, the run releases the minimum group, and continues with growth groups alone.

With `world_sizes`, new bundles stay reserved but unused until they add up to the next listed size. If the run released
them, it could never collect enough bundles, and an autoscaler would remove their nodes. The same applies after a
size has failed (see `failures.review_failed_growth`). But the user hasn't asked for that gap, so the run collects
bundles only for a while. It then releases them, and tries again later or when the cluster changes.

Planned changes
---------------

A process group can't be resized, so adding or removing nodes takes a restart. Unlike a restart after a failure, such a
*planned change* can be prepared while the ranks keep training. `transitions.running` drives these steps:

1. `advance_planned_change` notices that new bundles are ready, that ranks run on a draining node, or that another job
   needs bundles (see `sharing.py`). It starts a spare in every slot, unless the user has set `spares=0`.
2. When the spares are ready, it asks the ranks to save a checkpoint and exit (see `graceful_exit.py`).
3. When the ranks have exited, `restart` begins a rendezvous, which promotes the spares.

A planned change doesn't count against `max_restarts`. Users can make growth less frequent with
`timeouts.min_generation_age`, or disable it with `grow=False`.

Replacing nodes
---------------

Ray moves a bundle only when it declares the bundle's node dead. The run doesn't wait for that if a node is draining,
unhealthy (see `exclusion.py`) or abandoned (see `outages.py`). The bundles on such a node don't count towards the
maximum size, so the growth requests also ask for their replacements.

During a drain, the ranks save and keep training, and one planned change moves them when the replacements are
ready. The run shrinks instead if no replacement is in sight, or if half of the warning has passed. If the run would
fall below its minimum size, it keeps training on the draining node for as long as it can.

Ray 2.60 can't release a single bundle of the minimum group. While ranks use other bundles of that group, the bundle
stays on the replaced node, and Ray places it again after that node has terminated. The run then has more bundles than
it can use. Another planned change moves the ranks back into the minimum group, and releases the replacement.
"""

from __future__ import annotations

from raylaunch._internal.core.coordinator.cluster_state import PREPARING_STATES, BundleState, Node, Worker
from raylaunch._internal.core.coordinator.decisions import (
    exclusion,
    failures,
    formation,
    graceful_exit,
    recovery,
    sharing,
    spares,
)
from raylaunch._internal.core.coordinator.generation import PlannedChange
from raylaunch._internal.core.coordinator.state import CoordinatorState, NodeConstraints, Phase
from raylaunch._internal.core.protocol.commands import Level
from raylaunch._internal.core.protocol.events import Growth
from raylaunch._internal.failures.endings import EndKind

#: How long a planned change waits for further new bundles that are starting, so that one restart can add them all.
BATCH_SECONDS = 2.0
#: The same for growth, which isn't urgent. Nodes that boot together become ready seconds apart. The value is chosen.
GROWTH_BATCH_SECONDS = 30.0
#: The maximum number of pending growth groups. This is enough to fill a new node, and doesn't overload Ray.
MAX_PENDING_GROWTH = 16
#: To grow beyond a failed size, a run collects bundles for this long in each period. The values are chosen.
COLLECTION_SECONDS = 300.0
COLLECTION_PERIOD_SECONDS = 1800.0
#: The reason of the notice before the run grows.
GROWTH_REASON = "new resources are available"
#: The reason of the notice before the ranks move back into the minimum group.
SURPLUS_REASON = "the run has reserved more resources than it can use"
#: An autoscaler is given time to add a node only if a drain's warning is at least this long. The value is chosen.
LONG_WARNING_SECONDS = 60.0
#: In a job's cluster, the ranks exit this long before a needed node terminates. It is Kubernetes's grace period.
JOB_EXIT_SECONDS = 30.0


# -- requesting resources --------------------------------------------------------------------------------------------


def update_placement_groups(state: CoordinatorState) -> None:
    _release_colocated_bundles(state)
    sharing.give_back_unused_groups(state)
    if _is_fully_placed(state):
        return
    exclusion.review_exclusions(state)
    _release_surplus_replacements(state)
    _release_bundles_on_bad_nodes(state)
    _release_replaced_minimum_group(state)
    _release_leftover_bundles(state)
    _withdraw_outdated_minimum_group(state)
    _retry_minimum_group(state)
    _update_growth_requests(state)


def _is_fully_placed(state: CoordinatorState) -> bool:
    """Return whether the run has reserved its maximum size on healthy nodes, so that there is nothing to update."""
    cluster = state.cluster
    if cluster.nodes_changed or cluster.nodes_to_replace:
        return False
    if state.placement.retry_at is not None or state.run.sizes.failed:
        return False
    return cluster.reserved == cluster.requested == state.spec.bounds.max_units


def _withdraw_outdated_minimum_group(state: CoordinatorState) -> None:
    """Request a pending minimum group anew if it avoids a node that is no longer silent."""
    cluster = state.cluster
    is_pending = cluster.minimum_pending == state.minimum_group_units
    if is_pending and state.placement.avoided_silent_nodes - _silent_nodes(state) - cluster.dead_nodes:
        state.release_groups([group for group in cluster.groups.values() if group.minimum])
        state.placement.schedule_retry(state.now)


def _retry_minimum_group(state: CoordinatorState) -> None:
    retry_at = state.placement.retry_at
    if retry_at is None:
        return
    if not state.poll_time(retry_at):
        return

    state.placement.schedule_retry(None)
    # Excluded nodes are allowed unless they were rejected, because the minimum group may not fit without them.
    excluded_ids = {node.id for node in exclusion.excluded_nodes(state)}
    state.placement.avoided_silent_nodes = _silent_nodes(state)
    avoided_ids = (state.cluster.nodes_to_replace - excluded_ids) | _silent_nodes(state)
    state.request_group(state.minimum_group_units, minimum=True, avoid=tuple(sorted(avoided_ids)))


def _update_growth_requests(state: CoordinatorState) -> None:
    """Withdraw pending growth groups that are unwanted or outdated, and request new ones up to the maximum size."""
    cluster = state.cluster
    placement = state.placement
    missing_count = state.spec.bounds.max_units - cluster.reserved + _count_bundles_to_replace(state)
    may_request = _may_request_growth(state, missing_count)
    constraints = _growth_constraints(state) if cluster.nodes_changed else placement.growth_constraints

    # Ray can't change the constraints of a placement group, so outdated requests have to be replaced.
    are_outdated = constraints.invalidates(placement.growth_constraints)
    are_unwanted = not may_request or cluster.growth_pending > missing_count
    if cluster.growth_pending and (are_outdated or are_unwanted):
        state.release_groups([bundle.group for bundle in cluster.growth_bundles() if not bundle.placed])
    placement.constrain_growth(constraints)
    cluster.clear_nodes_changed()
    if not may_request:
        return

    request_count = min(missing_count, MAX_PENDING_GROWTH) - cluster.growth_pending
    if request_count > 0:
        avoided_ids = tuple(sorted(constraints.taken.union(constraints.avoid)))
        for _ in range(request_count):
            state.request_group(bundles=1, minimum=False, avoid=avoided_ids, only=constraints.only)
        state.rendezvous.record_growth_request(state.now)


def _count_bundles_to_replace(state: CoordinatorState) -> int:
    """Return the number of bundles that are on draining or abandoned nodes, or that sit unused on unhealthy nodes."""
    if state.spec.placement_strategy == "STRICT_PACK":  # A replacement would have to be on the same node.
        return 0
    cluster = state.cluster
    is_pinned_to_nodes = "ray.io/node-id" in (state.spec.label_selector or {})
    leaving_ids = set() if is_pinned_to_nodes else cluster.leaving_nodes
    count = 0
    for node_id in leaving_ids | cluster.unhealthy_nodes:
        for bundle in cluster.nodes[node_id].bundles.values():
            if node_id in leaving_ids or not bundle.occupied:
                count += 1
    return count


def _may_request_growth(state: CoordinatorState, missing_count: int) -> bool:
    """Return whether the run, which lacks `missing_count` bundles for its maximum size, may have growth requests."""
    cluster = state.cluster
    # Ray places the lost bundles of the minimum group all at once. If some of these bundles have been replaced, the run
    # needs fewer resources than Ray is waiting for.
    awaits_minimum_group = 0 < cluster.minimum_pending <= missing_count or state.placement.retry_at is not None
    gives_way = _has_minimum(state) and (state.placement.others.waiting or not sharing.poll_handover(state))
    if awaits_minimum_group or gives_way:
        return False
    # Even with `grow=False`, a new generation starts as large as it can, and a drain leads to a new generation.
    expects_generation = state.phase is Phase.RENDEZVOUS or bool(_draining_nodes_with_ranks(state))
    return expects_generation or _wants_more_bundles(state)


def _has_minimum(state: CoordinatorState) -> bool:
    """Return whether growth is optional. A run that has released its minimum group may depend on growth groups."""
    cluster = state.cluster
    abandoned_count = sum(len(cluster.nodes[node_id].bundles) for node_id in cluster.abandoned_nodes)
    return cluster.reserved - abandoned_count + cluster.minimum_pending >= state.spec.bounds.min_units


def _wants_more_bundles(state: CoordinatorState) -> bool:
    """Return whether the live generation should collect bundles for growth. Request a `Tick` for the next change."""
    is_below_failed_size = state.generation.world_size < max(state.run.sizes.failed, default=0)
    if not state.spec.grow or not is_below_failed_size:
        return state.spec.grow

    capacity = state.placement.capacity
    changed_at = max(state.generation.promoted_at, capacity.at if capacity else 0.0)
    elapsed = (state.now - changed_at) % COLLECTION_PERIOD_SECONDS
    is_collecting = elapsed < COLLECTION_SECONDS
    state.output.wake_at(state.now - elapsed + (COLLECTION_SECONDS if is_collecting else COLLECTION_PERIOD_SECONDS))
    return is_collecting and _allows_larger_size(state, state.spec.bounds.max_units)


def log_blocked_growth(state: CoordinatorState) -> None:
    """Tell the user if the run would grow, but is giving way to the placement groups of other jobs."""
    wants_to_grow = state.spec.grow and state.generation.world_size < state.spec.bounds.max_workers
    if wants_to_grow and state.placement.others.waiting and sharing.poll_handover(state):
        names = ", ".join(dict.fromkeys(request.name for request in state.placement.others.requests))
        state.log(f"the run doesn't grow while other jobs wait for resources: {names}")


def _growth_constraints(state: CoordinatorState) -> NodeConstraints:
    """Return the constraints that keep growth groups on healthy nodes, and extend the placement strategy to them."""
    used_ids = {node.id for node in state.cluster.nodes.values() if node.bundles and not node.lost}
    avoided_ids = state.cluster.nodes_to_replace | _silent_nodes(state)
    if _has_minimum(state):
        avoided_ids.update(state.placement.others.nodes)
    taken_ids = used_ids if state.spec.placement_strategy == "STRICT_SPREAD" else set()
    required_ids = used_ids if state.spec.placement_strategy == "STRICT_PACK" else set()
    return NodeConstraints(
        avoid=tuple(sorted(avoided_ids)), only=tuple(sorted(required_ids)), taken=frozenset(taken_ids)
    )


def _silent_nodes(state: CoordinatorState) -> set[str]:
    """Return the ids of the nodes that don't answer. While Ray 2.60 waits for such a node, it places no other group."""
    return state.cluster.abandoned_nodes.union(state.cluster.outages)


def _release_surplus_replacements(state: CoordinatorState) -> None:
    """Release unused growth groups beyond the run's maximum size. They are left over when a replaced bundle returns."""
    if state.phase is Phase.RENDEZVOUS and state.run.progress.steps.saved() is not None:
        return  # The next generation may need the snapshot of `State` on the nodes of these groups.
    cluster = state.cluster
    surplus = _staying_bundle_count(state) + cluster.unoccupied[BundleState.USABLE] - state.spec.bounds.max_units
    if surplus <= 0:
        return
    bundles = cluster.growth_bundles()
    unused_groups = [bundle.group for bundle in bundles if bundle.state is BundleState.USABLE and not bundle.occupied]
    state.release_groups(unused_groups[-surplus:])


def _release_bundles_on_bad_nodes(state: CoordinatorState) -> None:
    """Release unused growth groups on unhealthy or draining nodes. A draining node can then terminate sooner.

    The groups on an abandoned node stay, because Ray would otherwise try to place a waiting group there.
    """
    cluster = state.cluster
    bad_bundles = []
    for node_id in sorted(cluster.draining_nodes | cluster.unhealthy_nodes):
        bundles = cluster.nodes[node_id].bundles.values()
        bad_bundles += [bundle for bundle in bundles if not bundle.group.minimum and not bundle.occupied]

    kept_bundles = set()
    if formation.available_bundle_count(state) < state.spec.bounds.min_units:
        # The run may have to readmit its excluded nodes, and another job could take released resources. Without a
        # limit, an outage on all nodes would make the run collect every resource that becomes free.
        fallback_ids = {node.id for node in exclusion.excluded_nodes(state)}
        candidates = [bundle for bundle in bad_bundles if bundle.node not in cluster.draining_nodes]
        candidates.sort(key=lambda bundle: (bundle.node not in fallback_ids, bundle.group.id))
        kept_bundles = set(candidates[: state.spec.bounds.min_units])
    state.release_groups([bundle.group for bundle in bad_bundles if bundle not in kept_bundles])


def _release_replaced_minimum_group(state: CoordinatorState) -> None:
    """Release the minimum group if only leaving nodes have its bundles, and growth groups have taken its place.

    Ray then terminates a draining node, so a run releases the group only when it has moved, and has made a step.
    """
    cluster = state.cluster
    has_moved = state.phase is Phase.RUNNING and not recovery.is_setting_up(state)
    leaving_ids = cluster.leaving_nodes
    if not leaving_ids or not has_moved:
        return
    bundles = [bundle for bundle in cluster.bundles() if bundle.group.minimum and bundle.placed]
    is_unusable = all(bundle.node in leaving_ids and not bundle.occupied for bundle in bundles)
    is_replaced = cluster.reserved - len(bundles) >= state.spec.bounds.min_units
    if bundles and is_unusable and is_replaced:
        state.release_groups([bundles[0].group])


def _release_leftover_bundles(state: CoordinatorState) -> None:
    """Release unused growth groups if the run can't use them to reach a larger allowed size.

    The run keeps these groups for as long as it may request further bundles.
    """
    has_gaps = state.spec.world_sizes or state.run.sizes.failed
    more_may_follow = _wants_more_bundles(state) and not state.placement.others.waiting
    if not has_gaps or more_may_follow or state.phase is not Phase.RUNNING:
        return

    unused_count = _unused_bundle_count(state)
    will_grow = state.spec.grow and _allows_larger_size(state, unused_count)
    # Unused bundles may be about to replace the bundles of a draining node.
    is_changing = state.cluster.draining_nodes or state.generation.exit_request is not None
    if not unused_count or will_grow or is_changing:
        return
    bundles = state.cluster.growth_bundles()
    state.release_groups([bundle.group for bundle in bundles if bundle.placed and not bundle.occupied])


def _release_colocated_bundles(state: CoordinatorState) -> None:
    """With STRICT_SPREAD, release the placement groups that have no ranks, and share a node with another bundle.

    The run can't use two bundles on a node, and the program's own tasks, such as Ray Data's, may need the resources.
    Groups are released one by one, so that the node keeps a bundle. The minimum group comes last, so it is released
    only if the other bundle has ranks.
    """
    if state.spec.placement_strategy != "STRICT_SPREAD":
        return
    nodes = state.cluster.nodes
    for group in sorted(state.cluster.groups.values(), key=lambda group: (group.minimum, -group.id)):
        if any(bundle.occupied for bundle in group.bundles):
            continue
        if any(bundle.placed and len(nodes[bundle.node].bundles) > 1 for bundle in group.bundles):
            state.release_groups([group])


# -- planned changes -------------------------------------------------------------------------------------------------


def advance_planned_change(state: CoordinatorState) -> None:
    """Plan a change if one is needed, and ask the ranks to exit once its spares are ready."""
    generation = state.generation
    if generation.has_finished_rank:  # Some ranks have finished training, and must not be started again.
        _continue_unchanged(state)
        return

    drain_reason = _reason_to_vacate_nodes(state)
    is_drain = drain_reason is not None
    sharing_reason = _poll_giving_back(state)
    plan = generation.plan
    if plan is None:
        if not is_drain and not sharing_reason and not _poll_growth(state):
            _log_unused_workers(state)
            _continue_unchanged(state)
            return
        plan = _plan_change(state, drain_reason or sharing_reason or _growth_reason(state), is_drain=is_drain)

    if is_drain:
        _advance_drain(state, plan)
    elif sharing_reason or _allows_larger_size(state, _unused_bundle_count(state)) or _may_give_up_surplus(state):
        plan.reason = sharing_reason or _growth_reason(state)
        _request_exit_when_ready(state, plan, is_drain=False)
    else:  # The reason for the change no longer applies.
        spares.dismiss_after_plan(state)
        _continue_unchanged(state)


def _growth_reason(state: CoordinatorState) -> str:
    return SURPLUS_REASON if _may_give_up_surplus(state) else GROWTH_REASON


def _poll_giving_back(state: CoordinatorState) -> str | None:
    """Return the reason for a restart that gives resources back, if one is due. Unused bundles need no restart."""
    owed = sharing.poll_owed_groups(state)
    if any(group.bundles[0].occupied for group in owed):
        return sharing.describe(owed) if _poll_restart_allowed(state) else None
    if owed:
        state.log(sharing.describe(owed))
        sharing.give_back(state, owed)
        update_placement_groups(state)
    return None


def _continue_unchanged(state: CoordinatorState) -> None:
    """Keep the live generation, even if some of its nodes are draining."""
    state.generation.drop_plan()
    _save_before_termination(state)


def _plan_change(state: CoordinatorState, reason: str, *, is_drain: bool) -> PlannedChange:
    state.output.explain(reason)
    if state.spec.spares:
        spares.prepare_all(state)

    timeout = state.spec.timeouts.start
    seconds_left = _seconds_until_termination(state) if is_drain else None
    if seconds_left is not None:
        timeout = min(seconds_left / 2, timeout)  # The ranks need the other half to save a checkpoint.

    plan = PlannedChange(
        reason=reason,
        awaited_spares=_starting_spares(state),
        planned_at=state.now,
        deadline=state.now + timeout,
    )
    state.generation.plan_change(plan)
    if plan.awaited_spares and state.generation.first_warning("planned change"):
        state.log(f"{reason}: the ranks keep training until the next generation's workers have started")
    return plan


def _request_exit_when_ready(state: CoordinatorState, plan: PlannedChange, *, is_drain: bool) -> None:
    """Ask the ranks to exit if the planned change is prepared, or if a drain can't wait any longer."""
    if state.now < plan.deadline:
        is_prepared = _poll_new_bundles(state, plan, is_drain=is_drain) and _poll_spares(state, plan)
        if not is_prepared:
            state.output.wake_at(plan.deadline)
            return
    elif not _poll_spares(state, plan) and not is_drain:
        # Some spares hang, and a restart without them wouldn't grow the run. Replace them, and plan again.
        hung_ids = sorted(plan.awaited_spares & _starting_spares(state))
        state.kill([state.cluster.workers[worker_id] for worker_id in hung_ids])
        state.generation.drop_plan()
        advance_planned_change(state)
        return
    if not is_drain and _has_failing_spares(state):
        state.generation.drop_plan()  # `_poll_growth` now waits until the spares can start again.
        return
    graceful_exit.request_exit(state, plan.reason, signal_first=is_drain, seconds=_seconds_until_termination(state))


def _has_failing_spares(state: CoordinatorState) -> bool:
    """Return whether the successor of a rank can't start, for example because the script's file server is down."""
    failed_starts = (worker.slot.last_failed_start for worker in state.members())
    return any(failure.ending.kind is EndKind.CANNOT_WORK for _, failure in filter(None, failed_starts))


def _poll_new_bundles(state: CoordinatorState, plan: PlannedChange, *, is_drain: bool) -> bool:
    """Return whether all new bundles are ready, or the wait for them is over. If not, request a `Tick`."""
    is_growth = plan.reason == GROWTH_REASON and not is_drain
    batch_until = plan.planned_at + (GROWTH_BATCH_SECONDS if is_growth else BATCH_SECONDS)
    return not state.cluster.unoccupied[BundleState.STARTING] or state.poll_time(batch_until)


def _poll_spares(state: CoordinatorState, plan: PlannedChange) -> bool:
    """Return whether the wait for the plan's spares is over.

    Spares that no longer need to be awaited are removed from the plan, so that later calls don't examine them again.
    """
    while plan.awaited_spares:
        spare = state.cluster.workers.get(next(iter(plan.awaited_spares)))
        if spare is not None and _is_worth_waiting_for(state, spare):
            return False
        plan.awaited_spares.pop()
    return True


def _is_worth_waiting_for(state: CoordinatorState, spare: Worker) -> bool:
    """Return whether a spare is still starting, on a node that the next generation can use."""
    bundle = spare.slot.bundle
    return spare.state in PREPARING_STATES and bundle.placed and state.cluster.nodes[bundle.node].accepts_ranks


def _starting_spares(state: CoordinatorState) -> set[int]:
    """Return the ids of the spares that are starting in the slots of running ranks."""
    workers = state.cluster.workers.values()
    return {worker.id for worker in workers if worker.state in PREPARING_STATES and worker.slot.member is not None}


def restart(state: CoordinatorState) -> None:
    """Complete a planned change after the ranks have exited, by ending the generation and beginning a rendezvous."""
    assert state.generation.exit_request is not None
    reason = state.generation.exit_request.reason
    was_planned = state.generation.plan is not None
    owed = sharing.poll_owed_groups(state, have_ranks_exited=True)
    failures.end_generation(state)
    if owed or reason.startswith(sharing.REASON):  # Even if nothing can be released, the next attempt has to wait.
        sharing.give_back(state, owed)
        state.run.sizes.shrunk_generation = state.generation.number + 1
        reason = sharing.describe(owed)
    expected_bundles = _next_bundle_count(state)
    message = _describe_restart(state, reason, expected_bundles)
    surplus = _unused_bundle_count(state) - state.spec.bounds.max_units
    if reason == SURPLUS_REASON and surplus > 0:
        state.release_groups([bundle.group for bundle in state.cluster.growth_bundles()[-surplus:]])
    state.log(message, Level.WARNING)
    formation.begin_rendezvous(state, expected_bundles=expected_bundles)
    if not was_planned:  # A short warning has left no time to wait for a node's replacements, so wait for them now.
        available_count = state.fitting_units(formation.available_bundle_count(state))
        state.rendezvous.expect(min(available_count, _current_bundle_count(state)))


def _describe_restart(state: CoordinatorState, reason: str, expected_bundles: int) -> str:
    old_size = state.generation.world_size
    new_size = expected_bundles * state.spec.bounds.unit
    # Below the minimum size, the rendezvous waits for further bundles, so the new size isn't known yet.
    if new_size == old_size or new_size < state.spec.bounds.min_workers:
        return f"restarting because {reason}"
    verb = "grow" if new_size > old_size else "shrink"
    message = f"restarting to {verb} from {old_size} to {new_size} ranks"
    return message if reason == GROWTH_REASON else f"{message}: {reason}"


def fix_size(state: CoordinatorState, size: int) -> None:
    """Keep the only size at which the training can continue. Leaving another size costs no restart."""
    state.fix_size(size)
    is_present_size = size == state.generation.world_size
    change = "keeps its size of" if is_present_size else f"leaves the size {state.generation.world_size}, and keeps"
    state.log(
        f"the run {change} {size} from now on, because its training can't continue at another size. After the loss of"
        " a node, it waits for a replacement",
        Level.WARNING,
    )
    if is_present_size:
        return

    sizes = state.run.sizes
    layout = sizes.working_layout if sizes.latest_working == size else {}  # An earlier run may have saved at that size.
    failures.end_generation(state)
    state.rank_order.return_to(layout or state.rank_order.last_layout)
    # The workers of the added bundles may be ready first, and would displace the nodes that have the snapshot.
    trained_keys = {key for keys in layout.values() for key in keys}
    added_bundles = [bundle for bundle in state.cluster.growth_bundles() if bundle.key not in trained_keys]
    added_bundles.sort(key=lambda bundle: bundle.placed)
    surplus = max(0, state.cluster.requested - state.spec.bounds.max_units)
    state.release_groups([bundle.group for bundle in added_bundles[:surplus]])
    formation.begin_rendezvous(state)


# -- growth ----------------------------------------------------------------------------------------------------------


def _poll_growth(state: CoordinatorState) -> bool:
    """Return whether the run should restart now to use new bundles."""
    if not state.spec.grow:
        return False
    has_new_bundles = _allows_larger_size(state, state.cluster.unoccupied[BundleState.USABLE])
    would_grow = has_new_bundles and _next_bundle_count(state) > _current_bundle_count(state)
    may_grow = would_grow and sharing.poll_probation(state)
    return (may_grow or _may_give_up_surplus(state)) and _poll_restart_allowed(state)


def _poll_restart_allowed(state: CoordinatorState) -> bool:
    """Return whether the run may restart by choice now. Request a `Tick` for `min_generation_age`."""
    progress = state.run.progress
    program_counts_steps = progress.highest_step >= 0
    has_resumed = progress.last_event is not None and progress.last_event.generation == state.generation.number
    if program_counts_steps and not has_resumed:
        return False  # The ranks are still loading their checkpoint, and wouldn't see a notice.

    assert state.generation.formed_at is not None, "only a running generation changes its size"
    earliest_time = state.generation.formed_at + state.spec.timeouts.min_generation_age
    return state.poll_time(earliest_time) and not _has_failing_spares(state)


def _may_give_up_surplus(state: CoordinatorState) -> bool:
    """Return whether a run of maximum size has unused bundles, and can move into them without losing a step.

    These bundles belong to the minimum group, because `_release_surplus_replacements` has released any others.
    """
    cluster = state.cluster
    if not cluster.unoccupied[BundleState.USABLE] or _staying_bundle_count(state) < state.spec.bounds.max_units:
        return False
    progress = state.run.progress
    polls_for_notices = progress.steps.latest is not None and progress.steps.latest.answers_notices
    if not (progress.exits_on_notice or polls_for_notices) or progress.steps.is_only_in_memory:
        return False
    unused_bundles = [bundle for bundle in cluster.usable_bundles.values() if not bundle.occupied]
    return any(not cluster.nodes[bundle.node].exclusions for bundle in unused_bundles)


def _current_bundle_count(state: CoordinatorState) -> int:
    return state.generation.world_size // state.spec.bounds.unit


def _unused_bundle_count(state: CoordinatorState) -> int:
    """Return the number of bundles that contain no rank, and whose spares are ready or starting."""
    return state.cluster.unoccupied[BundleState.USABLE] + state.cluster.unoccupied[BundleState.STARTING]


def _next_bundle_count(state: CoordinatorState) -> int:
    """Return how many bundles the next generation would have if the run restarted now."""
    bundle_keys = set(state.cluster.usable_bundles)
    # The generation's own bundles count even without ready spares, and even if their ranks have already exited.
    for node_id, used_keys in state.rank_order.last_layout.items():
        node = state.cluster.nodes[node_id]
        if node.accepts_ranks and not node.suspect and node_id not in state.cluster.outages:
            bundle_keys.update(key for key in used_keys if key in node.bundles)
    return state.fitting_units(len(bundle_keys))


def _allows_larger_size(state: CoordinatorState, added_bundles: int) -> bool:
    """Return whether adding this many bundles to the live generation would reach a larger allowed world size."""
    if not added_bundles:  # This is the usual case.
        return False
    current_count = _current_bundle_count(state)
    return state.fitting_units(current_count + added_bundles) > current_count


def _log_unused_workers(state: CoordinatorState) -> None:
    """Tell the user, once for each world size, if `world_sizes` keeps the run from using ready workers."""
    ready_bundles = state.cluster.unoccupied[BundleState.USABLE]
    if not ready_bundles or not state.spec.world_sizes:
        return
    if state.cluster.unoccupied[BundleState.STARTING] or _allows_larger_size(state, ready_bundles):
        return

    world_size = state.generation.world_size
    larger_sizes = [size for size in state.spec.world_sizes if size > world_size and size not in state.run.sizes.failed]
    if larger_sizes and state.run.first_warning(f"unused workers at size {world_size}"):
        reserved_workers = world_size + ready_bundles * state.spec.bounds.unit
        state.log(
            f"the run uses {world_size}/{reserved_workers} reserved workers: the next size in world_sizes is"
            f" {larger_sizes[0]}",
            Level.WARNING,
        )


# -- drains ----------------------------------------------------------------------------------------------------------


def _draining_nodes_with_ranks(state: CoordinatorState) -> list[Node]:
    if not state.cluster.draining_nodes:  # This is the usual case.
        return []
    nodes = [state.cluster.nodes[node_id] for node_id in sorted(state.cluster.draining_nodes)]
    return [node for node in nodes if node.occupied]


def _staying_bundle_count(state: CoordinatorState) -> int:
    """Return the number of bundles that contain ranks, and aren't on a draining node."""
    occupied_count = state.cluster.requested - state.cluster.unoccupied.total()
    nodes = _draining_nodes_with_ranks(state)
    return occupied_count - sum(bundle.occupied for node in nodes for bundle in node.bundles.values())


def _seconds_until_termination(state: CoordinatorState) -> float | None:
    """Return the seconds until the first draining node with ranks terminates, or None if no such time is known."""
    times = [node.terminates_at for node in _draining_nodes_with_ranks(state) if node.terminates_at is not None]
    if not times:
        return None
    return max(0.0, min(times) - state.now)


def _reason_to_vacate_nodes(state: CoordinatorState) -> str | None:
    """Return the reason for moving the run off its draining nodes.

    Return None if no rank runs on a draining node, or if the run would fall below its minimum size without these nodes.
    """
    nodes = _draining_nodes_with_ranks(state)
    if not nodes:
        return None
    if _staying_bundle_count(state) + state.cluster.unoccupied[BundleState.USABLE] < state.spec.bounds.min_units:
        return None
    return f"node {', '.join(state.cluster.name_of(node.id) for node in nodes)} is being drained"


def _advance_drain(state: CoordinatorState, plan: PlannedChange) -> None:
    """Ask the ranks to exit if the next generation is prepared. Otherwise ask them to save while they wait."""
    if not _awaits_replacement(state, plan):
        _request_exit_when_ready(state, plan, is_drain=True)
    if state.generation.exit_request is None:
        for node in _draining_nodes_with_ranks(state):
            _request_save(state, node, due_saves=1)


def _awaits_replacement(state: CoordinatorState, plan: PlannedChange) -> bool:
    """Return whether a drain should wait for further bundles, so that the run shrinks less. If so, request a `Tick`."""
    cluster = state.cluster
    staying_count = _staying_bundle_count(state)
    ready_count = state.fitting_units(staying_count + cluster.unoccupied[BundleState.USABLE])
    if ready_count >= _current_bundle_count(state):
        return False

    nodes = _draining_nodes_with_ranks(state)
    warnings = {node: node.terminates_at - node.draining_since for node in nodes if node.terminates_at is not None}
    # The ranks need the second half of a warning to save a checkpoint.
    halfway_times = [node.draining_since + seconds / 2 for node, seconds in warnings.items()]
    deadline = min([plan.deadline, *halfway_times])

    is_starting = state.fitting_units(staying_count + _unused_bundle_count(state)) > ready_count
    if not is_starting:
        if not cluster.bundle_states[BundleState.PENDING]:
            return False
        capacity = state.placement.capacity
        may_have_autoscaler = capacity is not None and capacity.growth is Growth.MANAGED
        has_long_warning = min(warnings.values(), default=0.0) >= LONG_WARNING_SECONDS
        if not (may_have_autoscaler and has_long_warning):
            deadline = min(deadline, plan.planned_at + BATCH_SECONDS)  # Ray fills an idle node within milliseconds.

    return not state.poll_time(deadline)


def _save_before_termination(state: CoordinatorState) -> None:
    """Request checkpoints from a generation that has to stay on a draining node.

    The ranks are asked to save immediately, and again when the node has only `timeouts.shutdown` seconds left. A
    program that ignores notices receives SIGTERM instead of the second request.

    In a job's cluster, the second request comes earlier, and asks the ranks to exit. The node's launcher then leaves,
    before a scheduler kills it. A node that vanished with live ranks would look like an outage.
    """
    final_seconds = state.spec.timeouts.shutdown
    if state.spec.has_own_ray:
        final_seconds = max(final_seconds, JOB_EXIT_SECONDS)
    must_exit = state.spec.has_own_ray or state.generation.ignores_notices

    for node in _draining_nodes_with_ranks(state):
        due_saves = 1
        if node.terminates_at is not None:
            final_save_at = node.terminates_at - final_seconds
            if state.now < final_save_at:
                state.output.wake_at(final_save_at)
            elif must_exit and not state.generation.has_finished_rank:
                reason = f"node {state.cluster.name_of(node.id)} is being drained"
                graceful_exit.request_exit(state, reason, signal_first=True, seconds=_seconds_until_termination(state))
                return
            else:
                due_saves = 2
        _request_save(state, node, due_saves=due_saves)


def _request_save(state: CoordinatorState, node: Node, *, due_saves: int) -> None:
    """Ask the ranks to save and keep training, unless this node's drain has already caused `due_saves` requests."""
    if node.requested_saves < due_saves:
        node.requested_saves = due_saves
        reason = f"node {state.cluster.name_of(node.id)} is being drained"
        graceful_exit.send_notice(state, reason, then_exit=False, seconds=_seconds_until_termination(state))
