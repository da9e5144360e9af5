"""Decides how long a run waits for a node that doesn't answer (ADR 57).

Only the time tells an outage from the death of a node. So the run waits, and tells the user how much time is left.
The coordinator's actor probes such a node about once per second (`liveness.py`), with one of three results:

- The host refuses the connection, so its raylet has exited. The node is lost at once.
- The connection fails otherwise, so the node is cut off. The node's agent notices the cut too, and kills its workers
  after `timeouts.unreachable`. The node is lost a moment later.
- The host accepts the connection, but no heartbeat arrives. The node may be frozen, or a cut may have just healed, and
  TCP hasn't retransmitted yet. The node is lost when the leases of its workers have expired.

Ray may count a silent node as alive for several more minutes. So the run *abandons* the node, and `scaling.py` requests
replacements for its bundles. The run also keeps starting workers on that node, and uses the node again if one of these
workers reports.

A generation can also end during a cut, for example because Ray declares the node dead. The next generation then waits
until the ranks on that node have been killed, so that two generations never run at the same time.
"""

from __future__ import annotations

import math

from raylaunch._internal.core.coordinator.cluster_state import Node, Outage
from raylaunch._internal.core.coordinator.decisions import failures, formation, startup_failures
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol import events
from raylaunch._internal.core.protocol.commands import Level
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.timeouts import (
    DEFAULT_OUTAGE_SECONDS,
    LEASE_RETRY_SECONDS,
    MAX_RETRANSMISSION_SECONDS,
    OUTAGE_ADVICE,
)
from raylaunch._internal.text import list_first

#: The coordinator waits this much longer than a node that is cut off, because the two sides may notice the outage up
#: to a second apart.
FENCE_MARGIN_SECONDS = 1.0
#: With its default settings, Ray 2.60 has declared a silent node dead after this many seconds.
RAYS_VERDICT_SECONDS = 75.0
#: Once a node has been unreachable for this long, it is taken as the root cause of connection errors on other nodes.
SUSPECT_SECONDS = 1.0
#: `NodeUnreachable` repeats about once per second, and less often in a run on many nodes (see `liveness.py`). A node
#: counts as reachable again when no event has arrived for this long.
REACHABLE_SECONDS = 3.0
REACHABLE_SECONDS_PER_NODE = 0.01
#: The user learns of an outage after this many seconds, and is then reminded at the given interval.
FIRST_MESSAGE_SECONDS = 3.0
MESSAGE_INTERVAL = 30.0
#: The maximum number of hosts that a message lists.
MAX_LISTED_HOSTS = 8

_SETTING = "timeouts.unreachable, --unreachable-timeout"


def node_unreachable(state: CoordinatorState, event: events.NodeUnreachable) -> None:
    """Start no ranks on a node that doesn't answer, and give up its workers once it is safe to replace them."""
    node = state.cluster.nodes.get(event.node)
    if node is None or node.lost:
        state.output.explain("the run doesn't use this node")
        return

    seconds_left = _limit(state, event) - event.seconds
    quiet_seconds = REACHABLE_SECONDS + REACHABLE_SECONDS_PER_NODE * state.generation.num_nodes
    earlier_outage = state.cluster.outages.get(node.id)
    # The ranks stay cut off until their deadline. Even after the cut has healed, a command must wait for TCP to
    # retransmit it, and Ray reports the workers of a node as lost without having seen their exit.
    is_newly_cut_off = node.may_have_ranks and not event.accepted
    outage = Outage(
        ends_at=max(state.now + quiet_seconds, earlier_outage.ends_at if earlier_outage else 0.0),
        deadline=state.now + seconds_left,
        cuts_off_ranks=is_newly_cut_off or _has_cut_off_ranks(state, node.id),
    )
    state.cluster.set_outage(node, outage)
    # The events go on for minutes after the run has given up the node, but then they explain no wait of the ranks.
    if node.occupied and not event.refused:
        state.cluster.outage_seen_at = state.now
        _record_lost_time(state, seconds=event.seconds)

    is_lost = seconds_left <= 0
    explains_incident = event.seconds >= SUSPECT_SECONDS and node.id in state.run.incidents.suspect_nodes()
    # Only the agent may have been silent. This event can arrive just after the driver has given up that agent.
    is_about_lost_agent = event.accepted and not node.may_have_ranks
    if is_lost or (explains_incident and not is_about_lost_agent):
        failures.attribute_to_node(state, node.id)

    is_awaited = node.occupied or outage.cuts_off_ranks
    if is_lost:
        _give_up(state, node, event)
    elif is_awaited and event.seconds >= FIRST_MESSAGE_SECONDS:
        _log_wait(state, node, event, seconds_left=seconds_left)


def _record_lost_time(state: CoordinatorState, *, seconds: float) -> None:
    generation = state.generation
    if generation.first_step_at is not None:  # The time before the first step doesn't count as training anyway.
        end = state.now - generation.first_step_at
        state.run.progress.steps.record_outage(generation.number, start=max(0.0, end - seconds), end=end)


def _limit(state: CoordinatorState, event: events.NodeUnreachable) -> float:
    """Return the length of an outage in seconds after which the node's workers are certain to have exited."""
    if event.refused:
        return 0.0
    if event.accepted:
        return state.spec.lease_seconds + LEASE_RETRY_SECONDS + FENCE_MARGIN_SECONDS
    return state.spec.unreachable_seconds + FENCE_MARGIN_SECONDS


def _has_cut_off_ranks(state: CoordinatorState, node_id: str) -> bool:
    outage = state.cluster.outages.get(node_id)
    return outage is not None and outage.cuts_off_ranks and state.now < outage.deadline


def _give_up(state: CoordinatorState, node: Node, event: events.NodeUnreachable) -> None:
    slots = node.slots()
    for slot in slots:
        if slot.spare is not None and slot.spare.process is not None:
            startup_failures.handle_spare_failure(state, slot.spare, Ending(EndKind.NODE_LOST))
    state.cluster.set_suspect(node.id, suspect=True)
    if not _is_rays_verdict_near(state, event):
        state.cluster.abandon(node)

    message = f"no answer for {event.seconds:.0f} s; to wait longer, raise {_SETTING}"
    ending = Ending(EndKind.NODE_LOST, message="its raylet has exited" if event.refused else message)
    for slot in slots:
        if slot.member is not None:
            failures.handle_rank_exit(state, slot.member, ending, ago=event.seconds)


def _is_rays_verdict_near(state: CoordinatorState, event: events.NodeUnreachable) -> bool:
    """Return whether Ray is about to move the node's bundles itself.

    A replacement would then gain only seconds, and could take the room that the minimum group needs. Ray 2.60 would
    retry that group without a pause, and place no group of any other job (ray#65970).
    """
    if event.refused:  # A refusal fails Ray's health checks at once.
        return True
    return not state.spec.has_own_ray and DEFAULT_OUTAGE_SECONDS <= event.seconds < RAYS_VERDICT_SECONDS


def _log_wait(state: CoordinatorState, node: Node, event: events.NodeUnreachable, *, seconds_left: float) -> None:
    """Tell the user which hosts the run waits for. One message covers all hosts, because a switch may have failed."""
    cluster = state.cluster
    if state.now < cluster.outage_logged_at + MESSAGE_INTERVAL:
        return
    cluster.outage_logged_at = state.now

    other_names = [cluster.name_of(node_id) for node_id in cluster.outages if node_id != node.id]
    hosts = list_first([cluster.name_of(node.id), *other_names], MAX_LISTED_HOSTS, more="more hosts")
    problem = f"no answer from {hosts} for {event.seconds:.0f} s"
    if event.accepted:
        problem += ", although connections succeed: the host may be frozen, or a cut may have just ended"
    condition = "" if state.spec.has_long_ray_limits else ", unless Ray gives up first"
    state.log(f"{problem}; waiting for up to {seconds_left:.0f} s more ({_SETTING}){condition}", Level.WARNING)


def node_declared_dead(state: CoordinatorState, node_id: str) -> None:
    """Handle the case that Ray's limit for an outage has expired before the run's limit.

    That can happen even after a cut has healed, because Ray's health checks wait for TCP to retransmit them.
    """
    node = state.cluster.nodes.get(node_id)
    if node is None:
        return

    consequence = ""
    if _has_cut_off_ranks(state, node_id):
        outage = state.cluster.outages[node_id]
        state.cluster.set_outage(node, outage._replace(ends_at=max(outage.ends_at, outage.deadline)))
        consequence = f" Its ranks may run for another {outage.deadline - state.now:.0f} s, so no new ranks start yet."

    follows_outage = bool(consequence) or (node.occupied and may_explain_wait(state, math.inf))
    if follows_outage and state.run.first_warning(f"Ray has given up {node_id}"):  # Ray reports each worker too.
        state.log(
            f"Ray has given up {state.cluster.name_of(node.id)} after an outage.{consequence} {OUTAGE_ADVICE}",
            Level.WARNING,
        )


def nodes_probed(state: CoordinatorState, event: events.NodesProbed) -> None:
    if event.generation == state.generation.number:
        state.rendezvous.record_probe()
        if state.phase is Phase.RENDEZVOUS and state.spec.health_check:
            formation.fill_slots(state)  # Later events of the failure may have required a check in other slots.


def end_past_outages(state: CoordinatorState) -> None:
    """Let new generations use the nodes that are no longer reported as unreachable."""
    cluster = state.cluster
    for node_id, outage in list(cluster.outages.items()):
        node = cluster.nodes[node_id]
        if not state.poll_time(outage.ends_at):
            continue
        was_logged = math.isfinite(cluster.outage_logged_at)
        cluster.end_outage(node)
        if was_logged and not cluster.outages and node.occupied:
            state.log(f"{state.cluster.name_of(node.id)} answers again", Level.WARNING)

    for node_id in cluster.abandoned_nodes - cluster.outages.keys():
        if not cluster.nodes[node_id].bundles:  # No worker can start there, and report the node's return.
            cluster.set_suspect(node_id, suspect=False)


def delays_rendezvous(state: CoordinatorState) -> bool:
    """Return whether the next generation must wait, either for a probe of the nodes or for ranks that are cut off."""
    deadlines = [outage.deadline for outage in state.cluster.outages.values() if outage.cuts_off_ranks]
    deadline = max([state.rendezvous.probe_deadline, *deadlines])
    if state.poll_time(deadline):
        return False
    state.rendezvous.pause_timeouts(state.now)
    return True


def may_explain_wait(state: CoordinatorState, seconds: float) -> bool:
    """Return whether an outage may be the reason why the ranks have waited for the last `seconds`."""
    return state.now - state.cluster.outage_seen_at < min(seconds, MAX_RETRANSMISSION_SECONDS)
