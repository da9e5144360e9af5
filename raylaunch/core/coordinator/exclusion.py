"""Temporarily excludes nodes on which ranks repeatedly fail or can't start.

An excluded node is unhealthy for 30 minutes, doubling with each exclusion up to 16 hours: no rank starts there, and
growth avoids it. Its bundles of the minimum group stay reserved, and the run requests replacements. If the minimum
can't be met without the node, it is readmitted immediately.

Nodes with mismatched versions, with a failed health check, or in `exclude_nodes` are unhealthy permanently: see
`startup_failures.spare_failed`.
"""

from __future__ import annotations

import math

from raylaunch.core.coordinator import spares
from raylaunch.core.coordinator.cluster_state import Bundle, BundleState, Node
from raylaunch.core.coordinator.generation import Shortage
from raylaunch.core.coordinator.root_cause import Incident
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol.commands import Level
from raylaunch.errors import short_id

#: A node is excluded after it has been the root cause this many times without progress in between.
MAX_BLAMED = 2
#: The duration of a node's first exclusion, and the maximum number of times that it doubles.
FIRST_EXCLUSION_SECONDS = 1800.0
MAX_DOUBLINGS = 5
#: How long to wait for Ray to place replacement bundles before a node is readmitted. Ray needs about 5 ms.
REPLACED_SECONDS = 0.3


def blame(state: CoordinatorState, incident: Incident) -> None:
    """Count a settled incident against its node, and exclude the node at `MAX_BLAMED`."""
    node = state.cluster.nodes.get(incident.blamed_node())
    if node is None or node.lost or node.draining or node.unhealthy or not incident.charged:
        return
    if incident.opened_at < state.run.restarts.progress_at:
        return
    if state.run.progress.blame(node.id) < MAX_BLAMED or not _can_replace_nodes(state):
        return
    state.run.progress.clear_blame(node.id)
    exclude(state, node, f"was the root cause {MAX_BLAMED} times without progress in between")


def exclude(state: CoordinatorState, node: Node, why: str) -> None:
    """Exclude a node temporarily if others could replace it. `why` completes the sentence "node X ..."."""
    if node.lost or node.draining or node.unhealthy or not _can_replace_nodes(state):
        return
    seconds = FIRST_EXCLUSION_SECONDS * 2 ** min(node.exclusions, MAX_DOUBLINGS)
    node.exclusions += 1
    why = f"node {short_id(node.id)} {why}"
    state.cluster.set_unhealthy(node, why, until=state.now + seconds)
    state.log(f"{why}: it is excluded for {seconds / 60:.0f} minutes", Level.WARNING)


def is_undecided(state: CoordinatorState) -> bool:
    """Return whether settling an open incident may exclude a node."""
    return bool(state.run.progress.blamed_nodes and state.run.incidents.open) and _can_replace_nodes(state)


def _can_replace_nodes(state: CoordinatorState) -> bool:
    """Return whether another node could replace one of the run's."""
    capacity = state.placement.capacity
    return state.spec.placement_strategy != "STRICT_PACK" and (capacity is None or capacity.nodes != 1)


def excluded(state: CoordinatorState) -> list[Node]:
    """Return the temporarily excluded nodes, without the permanently unhealthy ones."""
    nodes = [state.cluster.nodes[node] for node in sorted(state.cluster.unhealthy)]
    return [node for node in nodes if node.unhealthy_until < math.inf]


def readmit(state: CoordinatorState, nodes: list[Node], why: str) -> None:
    """End the exclusion of these nodes."""
    for node in nodes:
        state.cluster.set_unhealthy(node, "")
        state.log(f"node {short_id(node.id)} is no longer excluded: {why}", Level.WARNING)
    if nodes and state.phase is Phase.RUNNING:
        spares.request(state)


def review(state: CoordinatorState) -> None:
    """Readmit nodes whose exclusion has expired, or without which the minimum can't be met."""
    if state.cluster.unhealthy:
        readmit(
            state, [node for node in excluded(state) if state.now >= node.unhealthy_until], "its exclusion has expired"
        )
        short = state.phase is Phase.RENDEZVOUS and state.rendezvous.shortage is Shortage.ROOM
        if short and state.now >= state.rendezvous.shortage_began_at + REPLACED_SECONDS:
            readmit(state, excluded(state), "the minimum can't be held without it")
        for node in excluded(state):
            state.output.wake_at(node.unhealthy_until)
    # Release unused replacement bundles that now exceed the maximum.
    bounds = state.spec.bounds
    surplus = (
        len(state.generation.members) // bounds.unit + state.cluster.unoccupied[BundleState.USABLE] - bounds.max_units
    )
    if surplus > 0:
        growth = [group for group in state.cluster.groups.values() if not group.minimum]
        state.release_groups([group for group in growth if _is_ready(group.bundles[0])][-surplus:])


def _is_ready(bundle: Bundle) -> bool:
    return bundle.state is BundleState.USABLE and not bundle.occupied


def replaceable(state: CoordinatorState) -> int:
    """Return the number of unoccupied bundles on unhealthy nodes, for which replacements are requested."""
    if state.spec.placement_strategy == "STRICT_PACK":  # growth must be on the same node
        return 0
    bundles = [bundle for node in state.cluster.unhealthy for bundle in state.cluster.nodes[node].bundles.values()]
    return sum(not bundle.occupied for bundle in bundles)
