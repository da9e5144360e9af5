"""Temporarily excludes nodes on which ranks repeatedly fail or can't start.

A node with a faulty GPU would otherwise break every generation, until the run has used up its restarts. So
`failures.py` and `startup_failures.py` report suspicious nodes to this module.

An excluded node is marked as unhealthy: no rank starts there, and growth avoids the node. The first exclusion lasts 30
minutes, and each further exclusion lasts twice as long, up to 16 hours. Bundles of the minimum group can't be released
individually, so they stay reserved, and the run requests growth groups to replace them. If the run can't reach its
minimum size without the node, the node is readmitted.

A node is permanently unhealthy if it has the wrong versions, fails the health check, or is listed in `exclude_nodes`.
`startup_failures.handle_spare_failure` handles those cases.
"""

from __future__ import annotations

import math

from raylaunch.core.coordinator.cluster_state import Node
from raylaunch.core.coordinator.decisions import spares
from raylaunch.core.coordinator.generation import Shortage
from raylaunch.core.coordinator.root_cause import Incident
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol.commands import Level
from raylaunch.errors import short_id

#: A node is excluded after it has been the root cause this many times without progress in between.
MAX_INCIDENTS_PER_NODE = 2
#: The duration of a node's first exclusion, and the maximum number of times that it doubles.
FIRST_EXCLUSION_SECONDS = 1800.0
MAX_DOUBLINGS = 5
#: How long to wait for Ray to place replacement bundles before a node is readmitted. Ray needs about 5 ms.
REPLACEMENT_WAIT_SECONDS = 0.3


def blame(state: CoordinatorState, incident: Incident) -> None:
    """Count a settled incident against the node that caused it, and exclude the node if it reaches the limit."""
    node_id = incident.blamed_node()
    if node_id is None or not incident.charged:
        return
    node = state.cluster.nodes.get(node_id)
    if node is None or not node.accepts_ranks:
        return
    if incident.opened_at < state.run.restarts.progress_at:  # The run has made progress since the incident.
        return

    incident_count = state.run.progress.blame(node.id)
    if incident_count >= MAX_INCIDENTS_PER_NODE and _can_replace_nodes(state):
        state.run.progress.clear_blame(node.id)
        exclude(state, node, reason=f"was the root cause {MAX_INCIDENTS_PER_NODE} times without progress in between")


def exclude(state: CoordinatorState, node: Node, *, reason: str) -> None:
    """Exclude a node temporarily, if another node could replace it. `reason` completes the sentence "node X ..."."""
    if not node.accepts_ranks or not _can_replace_nodes(state):
        return
    seconds = FIRST_EXCLUSION_SECONDS * 2 ** min(node.exclusions, MAX_DOUBLINGS)
    node.exclusions += 1
    description = f"node {short_id(node.id)} {reason}"
    state.cluster.set_unhealthy(node, description, until=state.now + seconds)
    state.log(f"{description}: it is excluded for {seconds / 60:.0f} minutes", Level.WARNING)


def may_exclude_soon(state: CoordinatorState) -> bool:
    """Return whether an open incident may still lead to the exclusion of a node."""
    if not state.run.progress.blamed_nodes or not state.run.incidents.open:
        return False
    return _can_replace_nodes(state)


def _can_replace_nodes(state: CoordinatorState) -> bool:
    """Return whether the run could move from one of its nodes to another node."""
    capacity = state.placement.capacity
    is_single_node_cluster = capacity is not None and capacity.nodes == 1
    return state.spec.placement_strategy != "STRICT_PACK" and not is_single_node_cluster


def excluded_nodes(state: CoordinatorState) -> list[Node]:
    """Return the temporarily excluded nodes. Permanently unhealthy nodes aren't included."""
    nodes = [state.cluster.nodes[node_id] for node_id in sorted(state.cluster.unhealthy_nodes)]
    return [node for node in nodes if node.unhealthy_until < math.inf]


def readmit(state: CoordinatorState, nodes: list[Node], *, reason: str) -> None:
    """End the exclusion of the given nodes."""
    for node in nodes:
        state.cluster.set_healthy(node)
        state.log(f"node {short_id(node.id)} is no longer excluded: {reason}", Level.WARNING)
    if nodes and state.phase is Phase.RUNNING:
        spares.request(state)


def review_exclusions(state: CoordinatorState) -> None:
    """Readmit the nodes whose exclusion has expired, or all excluded nodes if the run lacks capacity without them."""
    if not state.cluster.unhealthy_nodes:
        return
    expired_nodes = [node for node in excluded_nodes(state) if state.now >= node.unhealthy_until]
    readmit(state, expired_nodes, reason="its exclusion has expired")

    lacks_capacity = state.phase is Phase.RENDEZVOUS and state.rendezvous.shortage is Shortage.CAPACITY
    if lacks_capacity and state.now >= state.rendezvous.shortage_began_at + REPLACEMENT_WAIT_SECONDS:
        readmit(state, excluded_nodes(state), reason="the run can't reach its minimum size without it")

    for node in excluded_nodes(state):
        state.output.wake_at(node.unhealthy_until)
