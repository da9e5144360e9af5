"""Temporarily leaves out nodes on which ranks keep failing or can't start.

Such a node counts as unhealthy for half an hour, the next time for an hour, and so on, up to 16 hours: no rank starts
there, and growth avoids it. Its bundles of the minimum stay reserved, and the run requests others in their place. If
the minimum can't be held in this way, the node is used again at once.

Nodes with other versions, with a failed health check, or in `exclude_nodes` are never used again: see
`starts.spare_failed`.
"""

from __future__ import annotations

import math

from raylaunch.coordinator.cluster_state import Bundle, BundleState, Node
from raylaunch.coordinator.commands import Level
from raylaunch.coordinator.generation import Shortage
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.root_cause import Incident
from raylaunch.coordinator.state import State
from raylaunch.errors import short_id

#: A node is left out when it was the root cause this many times without progress in between.
MAX_BLAMED = 2
#: For how many seconds a node is left out the first time, and how often that time doubles.
FIRST_SECONDS = 1800.0
MAX_DOUBLINGS = 5
#: How long Ray may take to place other bundles, in seconds, before a node is used again. Ray needs about 5 ms.
REPLACED_SECONDS = 0.3


def blame(state: State, incident: Incident) -> None:
    """Count a settled incident against its node, and leave the node out if it was the cause too often."""
    node = state.cluster.nodes.get(incident.blamed_node())
    if node is None or node.lost or node.draining or node.unhealthy or not incident.charged:
        return
    if incident.opened_at < state.run.progress.advanced_at:
        return
    if state.run.progress.blame(node.id) < MAX_BLAMED or not _can_replace_nodes(state):
        return
    state.run.progress.clear_blame(node.id)
    exclude(state, node, f"was the root cause {MAX_BLAMED} times without progress in between")


def exclude(state: State, node: Node, why: str) -> None:
    """Leave a node out for a while if others could replace it. `why`: a clause about it."""
    if node.lost or node.draining or node.unhealthy or not _can_replace_nodes(state):
        return
    seconds = FIRST_SECONDS * 2 ** min(node.exclusions, MAX_DOUBLINGS)
    node.exclusions += 1
    why = f"node {short_id(node.id)} {why}"
    state.cluster.set_unhealthy(node, why, until=state.now + seconds)
    state.log(f"{why}: it is left out for {seconds / 60:.0f} minutes", Level.WARNING)


def is_undecided(state: State) -> bool:
    """Return whether a node may be left out as soon as an incident is settled."""
    return bool(state.run.progress.blamed_nodes and state.run.incidents.open) and _can_replace_nodes(state)


def _can_replace_nodes(state: State) -> bool:
    """Return whether another node could replace one of the run's."""
    capacity = state.placement.capacity
    return state.spec.placement_strategy != "STRICT_PACK" and (capacity is None or capacity.nodes != 1)


def excluded(state: State) -> list[Node]:
    """Return the nodes that are left out for a while. Nodes that are unhealthy for other reasons stay so."""
    nodes = [state.cluster.nodes[node] for node in sorted(state.cluster.unhealthy)]
    return [node for node in nodes if node.unhealthy_until < math.inf]


def readmit(state: State, nodes: list[Node], why: str) -> None:
    """Use nodes again that were left out."""
    for node in nodes:
        state.cluster.set_unhealthy(node, "")
        state.log(f"node {short_id(node.id)} is used again: {why}", Level.WARNING)
    if nodes and state.phase is Phase.RUNNING and state.spec.spares:
        state.generation.schedule_spares(state.now)


def review(state: State) -> None:
    """Use nodes again if their exclusion has expired, or if the minimum needs them."""
    if state.cluster.unhealthy:
        readmit(
            state, [node for node in excluded(state) if state.now >= node.unhealthy_until], "its exclusion has expired"
        )
        short = state.phase is Phase.RENDEZVOUS and state.rendezvous.shortage is Shortage.ROOM
        if short and state.now >= state.rendezvous.shortage_began_at + REPLACED_SECONDS:
            readmit(state, excluded(state), "the minimum can't be held without it")
        for node in excluded(state):
            state.output.wake_at(node.unhealthy_until)
    # Release unused bundles above the maximum, which were requested in the place of others.
    bounds = state.spec.bounds
    surplus = (
        len(state.generation.members) // bounds.unit + state.cluster.unoccupied[BundleState.USABLE] - bounds.max_units
    )
    if surplus > 0:
        growth = [group for group in state.cluster.groups.values() if not group.minimum]
        state.release_groups([group for group in growth if _is_ready(group.bundles[0])][-surplus:])


def _is_ready(bundle: Bundle) -> bool:
    return bundle.state is BundleState.USABLE and not bundle.occupied


def replaceable(state: State) -> int:
    """Return the number of reserved bundles on unhealthy nodes. Others are requested in their place."""
    if state.spec.placement_strategy == "STRICT_PACK":  # growth must be on the same node
        return 0
    bundles = [bundle for node in state.cluster.unhealthy for bundle in state.cluster.nodes[node].bundles.values()]
    return sum(not bundle.occupied for bundle in bundles)
