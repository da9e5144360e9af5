"""Decides when a run releases resources for the other jobs of a shared cluster (ADR 58).

A run owns its minimum size, and borrows the rest. The event `OthersWaiting` tells which requests could use the run's
resources, and which resources each request needs. There are four responses:

- The run doesn't grow on the nodes for which a request waits (see `scaling.py`).
- The run *gives back* at once the growth groups that no rank uses yet.
- A training run gives back other growth groups to a request that has waited for a minute. This is a planned change,
  and happens only if no step is lost.
- A run that is below its minimum size releases all of its workers if another run can then train (see `formation.py`).
  But a run that could train again keeps its workers from a *newcomer*, which is a younger run without workers.

Resources that become free may only be in a pause, such as between two trials of a sweep. So a new bundle has a
*probation*, during which the run holds the bundle without using it. After each giving back, the run waits twice as long
before it requests bundles, and the probation doubles too. Neither wait grows for the replacement of a node.
"""

from __future__ import annotations

from collections.abc import Collection

from raylaunch._internal.core.coordinator.cluster_state import BundleKey, BundleState, Group
from raylaunch._internal.core.coordinator.ranks import snapshot_holders
from raylaunch._internal.core.coordinator.state import CoordinatorState
from raylaunch._internal.core.protocol.commands import Level
from raylaunch._internal.core.protocol.events import Growth
from raylaunch._internal.text import list_first

#: A request must wait this long before a run releases resources, because a shorter wait isn't worth a restart.
PATIENCE_SECONDS = 60.0
#: If several runs could give back, each run leaves this much time to the previous run. The value is chosen.
TURN_SECONDS = 30.0
#: Runs that hold each other's workers wait only long enough for Ray to find idle nodes.
DEADLOCK_SECONDS = 5.0
#: After giving back, a run requests no growth for this long, so that the other job gets the resources.
HANDOVER_SECONDS = 10.0
#: The probation in a run that hasn't given back recently. The value is chosen.
PROBATION_SECONDS = 10.0
#: The driver may report a new node this long before Ray places a bundle there.
NEW_NODE_SECONDS = 3.0
#: The beginning of the reason of the notice before the run gives back.
REASON = "the run gives resources back"

_AVAILABLE_STATES = (BundleState.USABLE, BundleState.STARTING)


def poll_blocked_run(state: CoordinatorState) -> str | None:
    """Return the name of the run for which this waiting run should release its workers now, if there is such a run."""
    is_only_in_memory = state.run.progress.steps.is_only_in_memory
    for wait in state.placement.waits(state.now, with_lapsed=False):
        is_newcomer = wait.request.is_younger and not wait.request.holds_workers
        if is_newcomer and _could_train_again(state):
            continue
        # The run may continue on other nodes, so only a deadlock justifies the risk of losing all of its steps.
        if wait.request.needs_all and (wait.request.holds_workers or not is_only_in_memory):
            patience = DEADLOCK_SECONDS if wait.request.holds_workers else PATIENCE_SECONDS
            if state.poll_time(max(wait.since, state.rendezvous.shortage_began_at) + patience):
                return wait.request.name
    return None


def is_first_in_line(state: CoordinatorState) -> bool:
    """Return whether a release of this waiting run's workers would only let younger runs overtake the run."""
    others = state.placement.others
    are_all_younger = bool(others.requests) and all(request.is_younger for request in others.requests)
    return are_all_younger and others.fits_later and _could_train_again(state) and not others.stalls_others


def _could_train_again(state: CoordinatorState) -> bool:
    """Return whether the run holds workers, and gets the others when other jobs end or an autoscaler adds nodes."""
    capacity = state.placement.capacity
    if capacity is None or not state.cluster.reserved:
        return False
    return capacity.growth is Growth.MANAGED or (capacity.enough and state.placement.others.fits_later)


def poll_handover(state: CoordinatorState) -> bool:
    """Return whether other jobs have had enough time to use the resources that the run has given back."""
    placement = state.placement
    if not state.poll_time(placement.gave_back_at + HANDOVER_SECONDS):
        return False
    seconds = HANDOVER_SECONDS * placement.backoff_factor(state.now) / 2  # The first giving back sets the factor to 2.
    return state.poll_time(placement.gave_back_at + seconds) or _needs_replacement(state)


def poll_probation(state: CoordinatorState) -> bool:
    """Return whether the run has held its new bundles for long enough to grow. If not, request a `Tick`."""
    placed_times = [group.placed_at for group in _unused_groups(state)]
    if not placed_times or _needs_replacement(state):
        return True

    factor = state.placement.backoff_factor(state.now)
    seconds = PROBATION_SECONDS * factor
    if factor == 1:
        capacity = state.placement.capacity
        has_new_nodes = capacity is None or capacity.at > min(placed_times) - NEW_NODE_SECONDS
        seconds = 0.0 if has_new_nodes else min(seconds, state.spec.timeouts.min_generation_age)
    elif state.run.first_warning(f"probation of {seconds} s"):
        state.log(f"the run grows when no other job has asked for its new resources for {seconds:.0f} s")
    # Bundles that arrive one by one must not postpone the growth forever.
    began_at = min(max(placed_times), min(placed_times) + seconds)
    return state.poll_time(began_at + seconds)


def give_back_unused_groups(state: CoordinatorState) -> None:
    """Release the growth groups that other jobs need and no rank uses. The release needs no restart and no delay."""
    requests = state.placement.others.requests
    names = {group_id: request.name for request in requests for group_id in request.needed_groups}
    if not names or not state.spec.grow or _has_ranks_to_move(state):
        return
    owed = {group: names[group.id] for group in _unused_groups(state) if group.id in names}
    if owed and len(_remaining_bundle_nodes(state, owed)) >= state.spec.bounds.min_units:
        state.log(describe(owed))
        give_back(state, owed)


def poll_owed_groups(state: CoordinatorState, *, have_ranks_exited: bool = False) -> dict[Group, str]:
    """Return the growth groups that the run should give back now, each with the name of the request that needs it."""
    owed: dict[Group, str] = {}
    for wait in state.placement.waits(state.now, with_lapsed=have_ranks_exited):
        request = wait.request
        is_outdated = any(group_id not in state.cluster.groups for group_id in request.needed_groups)
        if not request.needed_groups or is_outdated or not state.spec.grow:
            continue
        due_at = max(wait.since, state.placement.gave_back_at) + PATIENCE_SECONDS + request.turn * TURN_SECONDS
        groups = [state.cluster.groups[group_id] for group_id in request.needed_groups]
        if any(group.bundles[0].node in state.cluster.abandoned_nodes for group in groups):
            continue  # The other job couldn't use that node either.
        needs_restart = have_ranks_exited or any(group.bundles[0].occupied for group in groups)
        if not state.poll_time(due_at) or (needs_restart and not _answers_notices(state, request.name)):
            continue

        # If the snapshot allows only some of the groups, the next generation gives back the others.
        extended = dict(owed)
        for group in groups:
            if not needs_restart or _keeps_all_steps(state, {*extended, group}, have_ranks_exited=have_ranks_exited):
                extended.setdefault(group, request.name)
        if not extended:
            _explain_refusal(state, request.name, "its State is only in memory, and needs a path on shared storage")

        # The needed groups include the room for the lost bundles of the minimum group.
        returning_count = state.cluster.minimum_pending if extended.keys() >= set(groups) else 0
        if len(_remaining_bundle_nodes(state, extended)) + returning_count >= state.spec.bounds.min_units:
            owed = extended
    return owed


def give_back(state: CoordinatorState, owed: dict[Group, str]) -> None:
    state.release_groups(list(owed))
    state.placement.record_giving_back(state.now, kept_bundles=state.fitting_units(_surviving_bundle_count(state)))


def describe(owed: dict[Group, str]) -> str:
    """Return the reason for giving back, which the user and the ranks see."""
    if not owed:
        return "the ranks have exited for another job, but that job no longer waits or the checkpoint has failed"
    names = list(dict.fromkeys(owed.values()))
    return f"{REASON} for {list_first(names, limit=1)}"


def _used_keys(state: CoordinatorState) -> set[BundleKey]:
    """Return the bundles of the latest generation. Even after its end, their nodes may store a snapshot."""
    return {key for keys in state.rank_order.last_layout.values() for key in keys}


def _unused_groups(state: CoordinatorState) -> list[Group]:
    """Return the growth groups into which the run could grow. A group on a silent node is of no use to anyone."""
    used_keys = _used_keys(state)
    bundles = [bundle for bundle in state.cluster.growth_bundles() if bundle.state in _AVAILABLE_STATES]
    return [bundle.group for bundle in bundles if bundle.key not in used_keys]


def _surviving_bundle_count(state: CoordinatorState) -> int:
    """Return how many bundles of the latest generation the next generation could use too."""
    available_keys = {bundle.key for bundle in state.cluster.bundles() if bundle.state in _AVAILABLE_STATES}
    return len(available_keys & _used_keys(state))


def _has_ranks_to_move(state: CoordinatorState) -> bool:
    """Return whether a draining node has bundles of the latest generation, which unused bundles will replace."""
    return not state.cluster.draining_nodes.isdisjoint(state.rank_order.last_layout)


def _needs_replacement(state: CoordinatorState) -> bool:
    """Return whether the run lacks bundles that it hasn't given back, because their nodes are lost or unusable."""
    wanted_count = max(state.placement.kept_bundles, state.spec.bounds.min_units)
    return _has_ranks_to_move(state) or _surviving_bundle_count(state) < wanted_count


def _answers_notices(state: CoordinatorState, request_name: str) -> bool:
    """Return whether the live ranks are known to save and exit when they are asked to."""
    event = state.run.progress.steps.latest
    if event is None or event.generation != state.generation.number:
        return False
    if not event.answers_notices:
        _explain_refusal(state, request_name, "the program uses neither State nor Context.between_steps")
    return event.answers_notices


def _explain_refusal(state: CoordinatorState, request_name: str, reason: str) -> None:
    if state.run.first_warning(reason):
        state.log(
            f"{request_name} waits for resources, but the run would lose steps if it shrank: {reason}", Level.WARNING
        )


def _remaining_bundle_nodes(state: CoordinatorState, released: Collection[Group]) -> list[str]:
    """Return the node of each bundle that the next generation could use without the released groups."""
    bundles = [bundle for bundle in state.cluster.bundles() if bundle.group not in released]
    return [bundle.node for bundle in bundles if bundle.state in _AVAILABLE_STATES]


def _keeps_all_steps(state: CoordinatorState, released: Collection[Group], *, have_ranks_exited: bool) -> bool:
    """Return whether the next generation can load the ranks' last step without the released groups."""
    saved = state.run.progress.steps.saved()
    if saved is None:  # The program writes its own checkpoints.
        return True
    expects_checkpoint = not have_ranks_exited and bool(state.run.state_history.interrupted_path)
    if expects_checkpoint or not saved.steps_since_checkpoint:
        return True

    # Each node's part of the snapshot has one mirror, on the next node of the ring.
    bundle_nodes = _remaining_bundle_nodes(state, released)
    ring = list(state.rank_order.last_layout)
    holders = set(snapshot_holders(ring, available=set(bundle_nodes)))
    is_complete = all(ring[index - 1] in holders or node in holders for index, node in enumerate(ring))
    are_holders_used = len(holders) <= state.fitting_units(len(bundle_nodes))
    return saved.snapshot_step is not None and is_complete and are_holders_used
