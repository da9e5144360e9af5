"""Temporarily excludes nodes on which ranks repeatedly fail or can't start.

A node with a faulty GPU would otherwise break every generation, until the run has used up its restarts. So
`failures.py` and `startup_failures.py` report suspicious nodes to this module.

A node is *blamed* for each incident that it causes. Blame expires with time, and not with progress, because a faulty
GPU often works for a few steps after each start. A bug of the program can look the same, but it follows its rank to the
next node. So blame excludes only a few nodes at a time, and only nodes that the run could do without.

An excluded node is marked as unhealthy: no rank starts there, and growth avoids the node. The first exclusion lasts 30
minutes, or 2 minutes if no worker could start, and each further exclusion lasts twice as long. Bundles of the minimum
group can't be released individually, so they stay reserved, and the run requests growth groups to replace them. If the
run can't reach its minimum size without the node, the node is readmitted.

An agent *rejects* its node if the node fails the health check, can't start CUDA, or is listed in `exclude_nodes`. That
exclusion expires too, after which the agent checks the node again. A rendezvous that needs a rejected node repeats the
check, and readmits the node once it has passed. Until then, the requests for replacements stay pending.
"""

from __future__ import annotations

from raylaunch._internal.core.coordinator.cluster_state import Node, WorkerState
from raylaunch._internal.core.coordinator.decisions import spares
from raylaunch._internal.core.coordinator.generation import Shortage
from raylaunch._internal.core.coordinator.root_cause import LONGEST_WINDOW, Incident
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import Level
from raylaunch._internal.core.protocol.events import CudaDelayed
from raylaunch._internal.failures.endings import EndKind, Failure
from raylaunch._internal.text import duration

#: An incident counts against its node for this many seconds. The value is chosen. Meta reports one failure in about 150
#: days for an average node (arXiv:2410.21680), so several failures within this time are no coincidence.
BLAME_SECONDS = 3 * 3600.0
#: A node is excluded when this many incidents count against it.
MAX_INCIDENTS = 3
#: The lower limit for incidents without progress in between. These incidents use up the run's restarts.
MAX_INCIDENTS_WITHOUT_PROGRESS = 2
#: Blame excludes no further node while this many nodes are excluded, or this fraction of the run's nodes if it is more.
MAX_EXCLUDED_NODES = 2
MAX_EXCLUDED_FRACTION = 0.1
#: The duration of a node's first exclusion, and the maximum number of times that it doubles.
FIRST_EXCLUSION_SECONDS = 1800.0
MAX_DOUBLINGS = 5
#: The duration of the first exclusion if workers can't start. Their next attempt interrupts no training, and the cause
#: may be a short outage of a file server. The value is chosen, not measured.
START_EXCLUSION_SECONDS = 120.0
#: How long to wait for Ray to place replacement bundles before a node is readmitted.
REPLACEMENT_WAIT_SECONDS = 0.3
#: How long the other nodes may take to raise the same exception. The comparison must end before an agent kills
#: the ranks of an ended generation on its own.
COMPARISON_SECONDS = LONGEST_WINDOW - 1.0
#: The warning and `raylaunch status` give this advice for an excluded node that stays reserved.
REPLACEMENT_ADVICE = (
    "If the fault is the node's and not the program's, terminate its machine or Pod to get another node, unless Ray's"
    " head or the driver runs there"
)


def begin_comparison(state: CoordinatorState, incident: Incident, failure: Failure) -> float:
    """If an exception is about to exclude its node, let the other ranks run on. Return for how many seconds.

    Ranks are normally killed within milliseconds of the first failure. An exception that awaits all ranks, as after a
    mistyped path, would therefore look like a fault of the fastest node.
    """
    is_exception = failure.ending.kind is EndKind.RAISED and not failure.ending._cause.is_collateral
    can_compare = is_exception and len(incident.member_nodes()) > 1 and incident.blamed_node() == failure.node_id
    if not can_compare or _reason_to_exclude(state, failure.node_id, incident) is None:
        return 0.0
    incident.compare_nodes(until=state.now + COMPARISON_SECONDS)
    return COMPARISON_SECONDS


def blame(state: CoordinatorState, incident: Incident) -> None:
    """Count a settled incident against the node that caused it, and exclude the node if it reaches the limit."""
    node_id = incident.blamed_node()
    if node_id is None or not incident.charged:
        return
    node = state.cluster.nodes.get(node_id)
    if node is None or not node.accepts_ranks:
        return

    reason = _reason_to_exclude(state, node.id, incident)
    if reason is None:
        state.run.blame[node.id] = _blame_times(state, node.id, incident)
    else:
        del state.run.blame[node.id]
        exclude(state, node, reason=reason)


def _blame_times(state: CoordinatorState, node_id: str, incident: Incident) -> list[float]:
    """Return the times of the incidents that count against a node, if it has caused the given incident too."""
    earlier_times = state.run.blame.get(node_id, [])
    unexpired_times = [at for at in earlier_times if at > incident.opened_at - BLAME_SECONDS]
    return [*unexpired_times, incident.opened_at][-MAX_INCIDENTS:]


def _reason_to_exclude(state: CoordinatorState, node_id: str, incident: Incident) -> str | None:
    """Return why a node should be excluded if it has caused the given incident, or None if it should stay in use."""
    times = _blame_times(state, node_id, incident)
    times_without_progress = [at for at in times if at >= state.run.restarts.progress_at]
    if len(times_without_progress) >= MAX_INCIDENTS_WITHOUT_PROGRESS:
        reason = f"was the root cause {len(times_without_progress)} times without progress in between"
    elif len(times) >= MAX_INCIDENTS and not _holds_all_training(state, incident):
        reason = f"was the root cause {len(times)} times within {duration(times[-1] - times[0])}"
    else:
        return None

    max_excluded = max(MAX_EXCLUDED_NODES, int(MAX_EXCLUDED_FRACTION * len(incident.member_nodes())))
    may_exclude = can_do_without(state, node_id) and len(excluded_nodes(state)) < max_excluded
    return reason if may_exclude else None


def _holds_all_training(state: CoordinatorState, incident: Incident) -> bool:
    """Return whether `State` has saved only snapshots, and no second node has a copy of them."""
    return state.run.progress.steps.is_only_in_memory and len(incident.member_nodes()) == 1


def cuda_delayed(state: CoordinatorState, event: CudaDelayed) -> None:
    """Prefer other nodes while CUDA can't start on a node. A run that needs the node readmits it, and waits for it."""
    node = state.cluster.nodes.get(event.node)
    if node is None:
        return
    limit = f"{event.seconds:g} s (half of timeouts.start, --start-timeout)"
    state.log(f"waiting up to {limit} for node {state.cluster.name_of(node.id)}, where {event.problem}", Level.WARNING)
    exclude(state, node, reason="can't start CUDA yet", first_seconds=START_EXCLUSION_SECONDS)


def exclude(
    state: CoordinatorState, node: Node, *, reason: str, first_seconds: float = FIRST_EXCLUSION_SECONDS
) -> None:
    """Exclude a node temporarily, if another node could replace it. `reason` completes the sentence "node X ..."."""
    if node.accepts_ranks and can_replace_nodes(state):
        _begin_exclusion(state, node, f"node {state.cluster.name_of(node.id)} {reason}", first_seconds=first_seconds)


def reject(state: CoordinatorState, node: Node, description: str) -> None:
    """Exclude a node that its agent has found unusable, even if no other node could replace it."""
    is_known = node.id in state.rendezvous.rejected_nodes and node.id in state.cluster.unhealthy_nodes
    if not is_known:  # Each of the node's workers may report the problem.
        state.rendezvous.rejected_nodes.add(node.id)
        _begin_exclusion(state, node, description, first_seconds=FIRST_EXCLUSION_SECONDS)


def _begin_exclusion(state: CoordinatorState, node: Node, description: str, *, first_seconds: float) -> None:
    seconds = first_seconds * 2 ** min(node.exclusions, MAX_DOUBLINGS)
    node.exclusions += 1
    state.cluster.set_unhealthy(node, description, until=state.now + seconds)
    state.log(f"{description}; the node is excluded for {seconds / 60:.0f} minutes", Level.WARNING)
    if stays_reserved(state, node):
        state.log(
            f"node {state.cluster.name_of(node.id)} stays reserved, because Ray can't release a part of the reservation"
            " for the run's minimum size. An autoscaler therefore keeps the node, which costs money and counts against"
            f" a quota. {REPLACEMENT_ADVICE}",
            Level.WARNING,
        )


def stays_reserved(state: CoordinatorState, node: Node) -> bool:
    """Return whether an excluded node keeps a bundle of the minimum group, although another node could replace it."""
    return can_replace_nodes(state) and any(bundle.group.minimum for bundle in node.bundles.values())


def may_exclude_soon(state: CoordinatorState) -> bool:
    """Return whether an open incident may still lead to the exclusion of a node."""
    if any(incident.compares_nodes for incident in state.run.incidents.open):
        return True
    if not state.run.blame:  # This is the usual case.
        return False
    for incident in state.run.incidents.open:
        candidates = incident.suspect_nodes() | {incident.root_cause().failure.node_id}
        if any(_reason_to_exclude(state, node_id, incident) for node_id in candidates & state.run.blame.keys()):
            return True
    return False


def can_replace_nodes(state: CoordinatorState) -> bool:
    """Return whether the run could move from one of its nodes to another node."""
    capacity = state.placement.capacity
    is_single_node_cluster = capacity is not None and capacity.nodes == 1
    return state.spec.placement_strategy != "STRICT_PACK" and not is_single_node_cluster


def can_do_without(state: CoordinatorState, node_id: str) -> bool:
    """Return whether the other nodes suffice for the minimum size. An exclusion doesn't wait for an autoscaler."""
    capacity = state.placement.capacity
    return can_replace_nodes(state) and (capacity is None or node_id not in capacity.essential_nodes)


def excluded_nodes(state: CoordinatorState) -> list[Node]:
    """Return the excluded nodes that the run could fall back on. A rejected node must first pass its check."""
    nodes = [state.cluster.nodes[node_id] for node_id in sorted(state.cluster.unhealthy_nodes)]
    return [node for node in nodes if node.id not in state.rendezvous.rejected_nodes or _has_passed_check(node)]


def _has_passed_check(node: Node) -> bool:
    is_ready = [slot.spare is not None and slot.spare.state is WorkerState.READY for slot in node.slots()]
    return bool(is_ready) and all(is_ready)


def _readmit(state: CoordinatorState, node: Node, *, reason: str) -> None:
    state.cluster.set_healthy(node)
    state.log(f"node {state.cluster.name_of(node.id)} is no longer excluded: {reason}", Level.WARNING)
    if state.phase is Phase.RUNNING:
        spares.request(state)


def review_exclusions(state: CoordinatorState) -> None:
    """Readmit the nodes whose exclusion has expired, or all excluded nodes if the run lacks capacity without them."""
    for node_id in sorted(state.cluster.unhealthy_nodes):
        node = state.cluster.nodes[node_id]
        if state.poll_time(node.unhealthy_until):
            _readmit(state, node, reason="its exclusion has expired")

    lacks_capacity = state.phase is Phase.RENDEZVOUS and state.rendezvous.shortage is Shortage.CAPACITY
    if lacks_capacity and state.now >= state.rendezvous.shortage_began_at + REPLACEMENT_WAIT_SECONDS:
        for node in excluded_nodes(state):
            _readmit(state, node, reason="the run can't reach its minimum size without it")
