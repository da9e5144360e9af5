"""Keeps the snapshots of `State` on nodes that the run leaves, until a later generation has its own (ADR 32).

A mirror covers the loss of one node. But a run may leave a node together with its mirror, or all of its nodes. Such a
node is a *donor*: its agent stays, and a node of the next generation fetches the parts that are missing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from raylaunch.coordinator.commands import DropSnapshots, KeepAgents, Promote
from raylaunch.coordinator.events import StateResumed
from raylaunch.coordinator.state import State


def assign(state: State, promotions: Sequence[Promote]) -> Sequence[Promote]:
    """Record the nodes of a generation that forms, and return its promotions with the donors spread over them."""
    holders, cluster = state.run.holders, state.cluster
    nodes = [cluster.workers[command.workers[0]].node for command in promotions]
    left = [cluster.nodes[node] for node in sorted(holders.nodes.keys() - nodes)]
    # The ranks would wait for a node that may be gone. That is worth it only if no mirror makes up for it.
    covered = len(left) == 1 and holders.are_one_ring()
    donors = tuple(node.id for node in left if not node.lost and not (node.suspect and covered))
    holders.record_generation(promotions[0].first.generation, nodes)
    if not holders.resumed_in:
        return promotions
    state.output.add(KeepAgents(tuple(holders.nodes)))
    return [replace(command, donors=donors[index :: len(nodes)]) for index, command in enumerate(promotions)]


def state_resumed(state: State, event: StateResumed) -> None:
    """Release the nodes that only earlier generations have used."""
    holders = state.run.holders
    if event.generation < max(holders.resumed_in + 1, state.run.first_generation) or state.run.incidents.run_has_ended:
        return state.output.ignore("it is known, or its run is over")
    holders.record_resumed(event.generation)
    state.output.skip_transitions()
    return state.output.add(KeepAgents(tuple(holders.nodes)))


def release(state: State) -> None:
    """Free all snapshots: the run ends, and a launcher's agents stay."""
    if state.run.holders.resumed_in:
        state.output.add(DropSnapshots())
