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
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.root_cause import Incident
from raylaunch.coordinator.run_state import RunState
from raylaunch.errors import short_id

#: A node is left out when it was the root cause this many times without progress in between.
MAX_BLAMED = 2
#: For how many seconds a node is left out the first time, and how often that time doubles.
FIRST_SECONDS = 1800.0
MAX_DOUBLINGS = 5
#: How long Ray may take to place other bundles, in seconds, before a node is used again. Ray needs about 5 ms.
REPLACED_SECONDS = 0.3


def blame(c: RunState, incident: Incident) -> None:
    """Count a settled incident against its node, and leave the node out if it was the cause too often."""
    node = c.cluster.nodes.get(incident.blamed_node())
    if node is None or node.lost or node.draining or node.unhealthy or not incident.charged:
        return
    if incident.opened_at < c.progress_at:
        return
    c.blamed.append(node.id)
    if c.blamed.count(node.id) < MAX_BLAMED or not _can_replace_nodes(c):
        return
    c.blamed = [other for other in c.blamed if other != node.id]
    leave_out(c, node, f"was the root cause {MAX_BLAMED} times without progress in between")


def leave_out(c: RunState, node: Node, why: str) -> None:
    """Leave a node out for a while if others could replace it. `why`: a clause about it."""
    if node.lost or node.draining or node.unhealthy or not _can_replace_nodes(c):
        return
    seconds = FIRST_SECONDS * 2 ** min(node.exclusions, MAX_DOUBLINGS)
    node.exclusions += 1
    why = f"node {short_id(node.id)} {why}"
    c.cluster.set_unhealthy(node, why, until=c.now + seconds)
    c.tell(f"{why}: it is left out for {seconds / 60:.0f} minutes", Level.WARNING)


def is_undecided(c: RunState) -> bool:
    """Return whether a node may be left out as soon as an incident is settled."""
    return bool(c.blamed and c.open_incidents) and _can_replace_nodes(c)


def _can_replace_nodes(c: RunState) -> bool:
    """Return whether another node could replace one of the run's."""
    return c.spec.placement_strategy != "STRICT_PACK" and (c.measured is None or c.measured.nodes != 1)


def left_out(c: RunState) -> list[Node]:
    """Return the nodes that are left out for a while. Nodes that are unhealthy for other reasons stay so."""
    nodes = [c.cluster.nodes[node] for node in sorted(c.cluster.unhealthy)]
    return [node for node in nodes if node.unhealthy_until < math.inf]


def use_again(c: RunState, nodes: list[Node], why: str) -> None:
    """Use nodes again that were left out."""
    for node in nodes:
        c.cluster.set_unhealthy(node, "")
        c.tell(f"node {short_id(node.id)} is used again: {why}", Level.WARNING)
    if nodes and c.phase is Phase.RUNNING and c.spec.spares:
        c.spares_due = c.now


def review(c: RunState) -> None:
    """Use nodes again if their exclusion has expired, or if the minimum needs them."""
    if c.cluster.unhealthy:
        use_again(c, [node for node in left_out(c) if c.now >= node.unhealthy_until], "its exclusion has expired")
        short = c.phase is Phase.RENDEZVOUS and c.gathering.short_of == "room"
        if short and c.now >= c.gathering.short_since + REPLACED_SECONDS:
            use_again(c, left_out(c), "the minimum can't be held without it")
        for node in left_out(c):
            c.wake(node.unhealthy_until)
    # Release unused bundles above the maximum, which were requested in the place of others.
    bounds = c.spec.bounds
    surplus = len(c.members) // bounds.unit + c.cluster.unoccupied[BundleState.USABLE] - bounds.max_units
    if surplus > 0:
        growth = [group for group in c.cluster.groups.values() if not group.minimum]
        c.release_groups([group for group in growth if _is_ready(group.bundles[0])][-surplus:])


def _is_ready(bundle: Bundle) -> bool:
    return bundle.state is BundleState.USABLE and not bundle.occupied


def replaceable(c: RunState) -> int:
    """Return the number of reserved bundles on unhealthy nodes. Others are requested in their place."""
    if c.spec.placement_strategy == "STRICT_PACK":  # growth must be on the same node
        return 0
    bundles = [bundle for node in c.cluster.unhealthy for bundle in c.cluster.nodes[node].bundles.values()]
    return sum(not bundle.occupied for bundle in bundles)
