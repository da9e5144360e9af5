"""`raylaunch stacks`: the current stacks of a run's ranks, with equal ones merged."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import psutil
import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch.cli.runs import ask_coordinator, connected, find
from raylaunch.coordinator.actor import Status
from raylaunch.coordinator.commands import Process
from raylaunch.coordinator.root_cause import ranges
from raylaunch.node.stack_reader import main_thread, place_of, read_stacks
from raylaunch.protocol.linux import open_files, start_time

#: Timeout for a node's answer. Ray may have to start a process there.
NODE_TIMEOUT = 30.0
NO_STACK = "an unknown place: the node doesn't answer, or the process has ended or is in a debugger"


def show_stacks(run: str | None, *, as_json: bool) -> str:
    """Return the merged stacks of a run's ranks as text. Raises `ConfigError`."""
    with connected():
        found = find(run)
        status: Status = ask_coordinator(found, "status")
        on_node: dict[str, dict[int, Process]] = defaultdict(dict)
        for rank, member in status.members.items():
            on_node[member.node][rank] = member.process
        stacks = _ask_nodes(on_node)
    groups: dict[tuple[str, bool, str], list[int]] = defaultdict(list)
    for rank in sorted(status.members):
        stack = main_thread(stacks.get(rank, "")) or NO_STACK
        place, waits = place_of(stack)
        groups[place, waits, stack].append(rank)
    if as_json:
        merged = [{"ranks": ranks, "place": key[0], "waits": key[1], "stack": key[2]} for key, ranks in groups.items()]
        return json.dumps({"run": found.run, "generation": status.generation, "groups": merged})
    lines = [f"run {found.run}, generation {status.generation}: {len(status.members)} ranks"]
    for (place, waits, stack), ranks in sorted(groups.items(), key=lambda group: group[0][1]):
        lines += [
            "",
            f"{ranges(ranks)} {'wait in' if waits else 'in'} {place}",
            *([stack] if stack != NO_STACK else []),
        ]
    return "\n".join(lines)


def _ask_nodes(on_node: dict[str, dict[int, Process]]) -> dict[int, str]:
    """Return the stacks by rank, without those of nodes that don't answer in time."""
    task: Any = ray.remote(stacks_here)
    calls = []
    for node, processes in on_node.items():
        where = NodeAffinitySchedulingStrategy(node, soft=False)
        calls.append(task.options(num_cpus=0, max_retries=0, scheduling_strategy=where).remote(processes))
    answered, _ = ray.wait(calls, num_returns=len(calls), timeout=NODE_TIMEOUT) if calls else ([], [])
    stacks: dict[int, str] = {}
    for call in answered:
        try:
            stacks.update(ray.get(call))
        except ray.exceptions.RayError:  # the node has ended meanwhile
            continue
    return stacks


def stacks_here(workers: dict[int, Process]) -> dict[int, str]:
    """Return the stacks of these workers, by rank. Runs on their node."""
    return {rank: read_stacks(pid, path) for rank, (pid, path) in ranks_here(workers).items()}


def ranks_here(workers: dict[int, Process]) -> dict[int, tuple[int, Path]]:
    """Return the process of each of these workers' ranks, and the file to which it writes its stacks.

    The rank keeps this file open. It is named after its worker's process.
    """
    names = {f"{worker.pid}-{worker.started}.stacks": rank for rank, worker in workers.items()}
    found: dict[int, tuple[int, int, Path]] = {}
    for pid in psutil.pids():
        for path in map(Path, open_files(pid)):
            rank = names.get(path.name)
            if rank is not None:  # its forks have the file, too, but are younger
                found[rank] = min(found.get(rank, (start_time(pid) or 0, pid, path)), (start_time(pid) or 0, pid, path))
    return {rank: (pid, path) for rank, (_, pid, path) in found.items()}
