"""Implements `raylaunch stacks`, which shows the current stack of each rank and groups ranks with equal stacks.

The coordinator knows each rank's node and process. A Ray task on each node then inspects the ranks (`plugins/hangs`).
"""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Any, NamedTuple

import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch._internal.cli.node_errors import describe_node_error
from raylaunch._internal.cli.runs import RunFinder
from raylaunch._internal.core.coordinator.actor import Status
from raylaunch._internal.core.coordinator.root_cause import format_ranks
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.exit_record import locate_ranks
from raylaunch._internal.plugins.hangs.messages import Inspection, inspect_rank

#: Timeout for a node's answer. Ray may have to start a process there.
NODE_TIMEOUT = 30.0
UNKNOWN_PLACE = "an unknown place: the node doesn't answer, or the process has ended or wasn't forked"


class _StackKey(NamedTuple):
    """The properties that ranks must share to be shown together."""

    place: str
    #: Whether the ranks are waiting in a collective.
    waits: bool
    stack: str


def collect_stacks(run: str | None, *, as_json: bool) -> str:
    """Return the merged stacks of a run's ranks as text. Raises `ConfigError` or `ConnectionError`."""
    with RunFinder() as finder:
        target = finder.find(run)
        status: Status = finder.ask_coordinator(target, "status")
        workers_by_node: dict[str, dict[int, Process]] = defaultdict(dict)
        for rank, member in status.members.items():
            workers_by_node[member.node][rank] = member.process
        inspections = _ask_nodes(workers_by_node)

    groups: dict[_StackKey, list[int]] = defaultdict(list)
    for rank in sorted(status.members):
        inspection = inspections.get(rank) or Inspection(UNKNOWN_PLACE)
        key = _StackKey(place=inspection.place, waits=bool(inspection.collectives), stack=inspection.stack)
        groups[key].append(rank)

    entries = [
        {"ranks": ranks, "place": place, "waits": waits, "stack": stack}
        for (place, waits, stack), ranks in groups.items()
    ]
    if as_json:
        return json.dumps({"run": target.status.run, "generation": status.generation, "groups": entries})

    lines = [f"run {target.status.run}, generation {status.generation}: {len(status.members)} ranks"]
    # The ranks that aren't waiting in a collective come first, because they hold up the other ranks.
    for key in sorted(groups, key=lambda key: key.waits):
        relation = "waiting in" if key.waits else "in"
        lines.append(f"\n{format_ranks(groups[key])} {relation} {key.place}")
        if key.stack:
            lines.append(key.stack)
    return "\n".join(lines)


def _ask_nodes(workers_by_node: dict[str, dict[int, Process]]) -> dict[int, Inspection | None]:
    """Return the inspections by rank. Nodes that do not answer in time are left out."""
    task: Any = ray.remote(stacks_here)
    calls = {}
    for node, processes in workers_by_node.items():
        strategy = NodeAffinitySchedulingStrategy(node, soft=False)
        calls[task.options(num_cpus=0, max_retries=0, scheduling_strategy=strategy).remote(processes)] = processes
    answered, _ = ray.wait(list(calls), num_returns=len(calls), timeout=NODE_TIMEOUT) if calls else ([], [])
    results: dict[int, Inspection | None] = {}
    for call in answered:
        try:
            results.update(ray.get(call))
        except ray.exceptions.RayError as error:
            results |= dict.fromkeys(calls[call], Inspection(f"an unknown place: {describe_node_error(error)}"))
    return results


def stacks_here(workers: dict[int, Process]) -> dict[int, Inspection | None]:
    """Inspect the ranks of these workers. This function runs as a Ray task on the workers' node."""
    return {rank: inspect_rank(pid, exit_record) for rank, (pid, exit_record) in locate_ranks(workers).items()}
