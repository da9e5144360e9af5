"""`raylaunch stacks`: the current stacks of a run's ranks, with equal ones merged."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch.cli.runs import Runs
from raylaunch.core.coordinator.actor import Status
from raylaunch.core.coordinator.root_cause import format_ranks
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.exit_record import exit_record_path, recorded_sessions
from raylaunch.core.system.linux import open_files, start_time
from raylaunch.plugins.hangs.messages import Inspection, inspect_rank

#: Timeout for a node's answer. Ray may have to start a process there.
NODE_TIMEOUT = 30.0
UNKNOWN = "an unknown place: the node doesn't answer, or the process has ended or wasn't forked"


def show_stacks(run: str | None, *, as_json: bool) -> str:
    """Return the merged stacks of a run's ranks as text. Raises `ConfigError`."""
    with Runs() as runs:
        found = runs.find(run)
        status: Status = runs.ask_coordinator(found, "status")
        on_node: dict[str, dict[int, Process]] = defaultdict(dict)
        for rank, member in status.members.items():
            on_node[member.node][rank] = member.process
        inspections = _ask_nodes(on_node)
    groups: dict[tuple[str, bool, str], list[int]] = defaultdict(list)
    for rank in sorted(status.members):
        one = inspections.get(rank) or Inspection(UNKNOWN)
        groups[one.place, bool(one.collectives), one.stack].append(rank)
    if as_json:
        merged = [{"ranks": ranks, "place": key[0], "waits": key[1], "stack": key[2]} for key, ranks in groups.items()]
        return json.dumps({"run": found.status.run, "generation": status.generation, "groups": merged})
    lines = [f"run {found.status.run}, generation {status.generation}: {len(status.members)} ranks"]
    for (place, waits, stack), ranks in sorted(groups.items(), key=lambda group: group[0][1]):
        lines += ["", f"{format_ranks(ranks)} {'waiting in' if waits else 'in'} {place}", *([stack] if stack else [])]
    return "\n".join(lines)


def _ask_nodes(on_node: dict[str, dict[int, Process]]) -> dict[int, Inspection | None]:
    """Return the inspections by rank, without those of nodes that don't answer in time."""
    task: Any = ray.remote(stacks_here)
    calls = []
    for node, processes in on_node.items():
        where = NodeAffinitySchedulingStrategy(node, soft=False)
        calls.append(task.options(num_cpus=0, max_retries=0, scheduling_strategy=where).remote(processes))
    answered, _ = ray.wait(calls, num_returns=len(calls), timeout=NODE_TIMEOUT) if calls else ([], [])
    found: dict[int, Inspection | None] = {}
    for call in answered:
        try:
            found.update(ray.get(call))
        except ray.exceptions.RayError:  # the node has ended meanwhile
            continue
    return found


def stacks_here(workers: dict[int, Process]) -> dict[int, Inspection | None]:
    """Inspect the ranks of these workers. Runs on their node."""
    return {rank: inspect_rank(pid, exit_record) for rank, (pid, exit_record) in ranks_here(workers).items()}


def ranks_here(workers: dict[int, Process]) -> dict[int, tuple[int, Path]]:
    """Return the pid of each of these workers' ranks, and the worker's exit record, which the worker keeps open."""
    found: dict[int, tuple[int, Path]] = {}
    for rank, worker in workers.items():
        for path in map(Path, open_files(worker.pid)):
            if path == exit_record_path(str(path.parent), worker):
                # A script's rank is another process, which leads the last session.
                leaders = recorded_sessions(str(path.parent), worker)
                alive = [one for one in leaders if start_time(one.pid) == one.started]
                found[rank] = [worker, *alive][-1].pid, path
    return found
