"""Implements `raylaunch profile`, which traces a few steps of all ranks, and says which ranks the others wait for.

`plugins/profile` has the parts that run on the nodes and in the ranks, and the analysis.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import ray
import ray.exceptions

from raylaunch._deadlines import Deadline
from raylaunch._internal.cli.node_errors import describe_node_error
from raylaunch._internal.cli.runs import RunFinder
from raylaunch._internal.core.coordinator.actor import Status
from raylaunch._internal.core.coordinator.root_cause import format_ranks
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system.pinned_calls import on_node
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import check_integer
from raylaunch._internal.plugins.profile.analysis import RankProfile, StepTimes, choose_extremes, compare_ranks
from raylaunch._internal.plugins.profile.messages import MIN_STEPS
from raylaunch._internal.plugins.profile.node import NodeProfiler, RankProgress
from raylaunch._internal.text import align_columns, duration, short_id

MAX_STEPS = 100
#: The number of ranks that the table shows, and whose traces are fetched.
MAX_SHOWN_RANKS = 8
#: The command gives up after this many seconds without a step, or after the time of five usual steps. The second limit
#: applies while the ranks record, because their events take memory.
PAUSE_SECONDS = 60.0
RECORDED_PAUSE_SECONDS = 15.0
#: How often the command says how far the trace has come, in seconds.
MESSAGE_INTERVAL = 15.0
#: How long a rank may take to write its trace, or a node to read the traces, in seconds.
TRACE_TIMEOUT = 300.0
POLL_INTERVAL = 0.1
BAR_WIDTH = 20
#: The conclusion names the time in collectives or in a loader if that time has this share of a rank's steps.
LARGE_SHARE = 0.2


def profile_run(run: str | None, *, steps: int, as_json: bool, log: Callable[[str], None]) -> str:
    """Trace a run, save some of the traces, and return the result as text. Raises `ConfigError` or `OSError`."""
    check_integer("--steps", steps, MIN_STEPS, maximum=MAX_STEPS)
    with RunFinder() as finder:
        target = finder.find(run)
        status: Status = finder.ask_coordinator(target, "status")
        if status.phase != Phase.RUNNING.value:
            raise ConfigError(f"run {target.status.run} isn't training at the moment. See `raylaunch status`")
        if target.cluster.reads_from_disk:  # Such a cluster may shut down at any moment. See `clusters.py`.
            finder.disconnect()

        with contextlib.closing(_Nodes(status, is_local=target.cluster.reads_from_disk)) as nodes:
            _request_traces(nodes, steps=steps)
            times = _wait_for_traces(nodes, steps=steps, log=log)
            if (common_steps := min(map(len, times.values()))) < steps:
                log(f"only {common_steps} of {steps} steps were traced, because a rank's memory has grown too much")
                steps = common_steps
            profiles = compare_ranks({rank: own_times[:steps] for rank, own_times in times.items()})
            shown = choose_extremes(profiles, MAX_SHOWN_RANKS)
            paths = _save_traces(nodes, [profile.rank for profile in shown], log=log)

    names = {node.node_id: node.name for node in target.status.nodes}
    node_names = {rank: names.get(member.node) or short_id(member.node) for rank, member in status.members.items()}
    conclusion = conclude(profiles, node_names)
    if as_json:
        rows = [{**asdict(row), "node": node_names[row.rank], "trace": paths.get(row.rank)} for row in profiles]
        summary = {"run": target.status.run, "generation": status.generation, "steps": steps}
        return json.dumps({**summary, "ranks": rows, "conclusion": conclusion})

    lines = _format_table(shown, node_names)
    if len(shown) < len(profiles):
        lines.append(f"The table has the extremes of {len(profiles)} ranks. --json lists all ranks.")
    lines.append(conclusion)
    if paths:
        lines.append(f"The traces are in ./{Path(paths[min(paths)]).parent.name}/. Open them with Perfetto.")
    return "\n".join(lines)


class _Nodes:
    """The `NodeProfiler` of each node. If the command dies, Ray kills these actors, which cancels the traces."""

    def __init__(self, status: Status, *, is_local: bool) -> None:
        self._members = status.members
        self._is_local = is_local
        workers_by_node: dict[str, dict[int, Process]] = defaultdict(dict)
        for rank, member in status.members.items():
            workers_by_node[member.node][rank] = member.process
        self._profilers = {node: self._start(node, workers) for node, workers in workers_by_node.items()}

    def _start(self, node: str, workers: dict[int, Process]) -> Any:
        if self._is_local:
            return NodeProfiler(workers)
        return on_node(node, NodeProfiler).remote(workers)

    def call(self, method: str, *arguments: Any, rank: int | None = None, timeout: float = TRACE_TIMEOUT) -> list[Any]:
        """Call a method on all nodes, or on the node of one rank, and return the results."""
        nodes = self._profilers if rank is None else [self._members[rank].node]
        methods = [getattr(self._profilers[node], method) for node in nodes]
        if self._is_local:
            return [method(*arguments) for method in methods]
        try:
            return ray.get([method.remote(*arguments) for method in methods], timeout=timeout)
        except ray.exceptions.RayError as error:
            raise ConnectionError(f"a node has failed, so there is no profile: {describe_node_error(error)}") from error

    def poll(self) -> dict[int, RankProgress]:
        """Return the progress of each rank. Raise `ConfigError` if a rank has given up."""
        ranks = {rank: progress for answer in self.call("poll") for rank, progress in answer.items()}
        if error := next((progress.reply.error for progress in ranks.values() if progress.reply.error), ""):
            affected = [rank for rank, progress in ranks.items() if progress.reply.error == error]
            raise ConfigError(f"{format_ranks(affected)} can't be traced: {error}")
        return ranks

    def close(self) -> None:
        with contextlib.suppress(ConnectionError):
            self.call("close", timeout=5.0)


def _request_traces(nodes: _Nodes, *, steps: int) -> None:
    """Ask all ranks to trace the same steps, which begin late enough for the request to reach every rank."""
    earlier = nodes.poll()
    time.sleep(1.0)
    ranks = nodes.poll()
    if idle_ranks := [rank for rank, progress in ranks.items() if not progress.step]:
        raise ConfigError(
            f"raylaunch has seen no step of {format_ranks(idle_ranks)}. If the program is still setting up, try again"
            " later. If it has no torch optimizer, call `raylaunch.get_context().progress(step)` on all ranks"
            " after each step"
        )
    steps_per_second = max(0, *(progress.step - earlier[rank].step for rank, progress in ranks.items()))
    lead = 2 + 2 * steps_per_second
    latest_step = max(progress.step for progress in ranks.values())
    # A rank that is far behind counts its steps differently, as it may in reinforcement learning.
    first_steps = {rank: min(latest_step, progress.step + lead) + lead for rank, progress in ranks.items()}
    nodes.call("request", first_steps, steps)


def _wait_for_traces(nodes: _Nodes, *, steps: int, log: Callable[[str], None]) -> dict[int, list[StepTimes]]:
    """Return the times of each rank's traced steps."""
    ranks = nodes.poll()
    last_step = 0
    last_step_at = time.monotonic()
    next_message = Deadline(0)
    while unfinished := [progress for progress in ranks.values() if progress.times is None]:
        traced_steps = max(progress.reply.traced_steps for progress in unfinished)
        if next_message.has_passed:
            next_message = Deadline(MESSAGE_INTERVAL)
            log(f"{traced_steps} of {steps} steps are traced. Ctrl-C cancels")

        usual_seconds = max(progress.step_seconds for progress in unfinished)
        limit = max(RECORDED_PAUSE_SECONDS if traced_steps else PAUSE_SECONDS, 5 * usual_seconds)
        if any(progress.reply.is_writing for progress in unfinished):
            limit = TRACE_TIMEOUT
        if (step := min(progress.step for progress in unfinished)) != last_step:
            last_step = step
            last_step_at = time.monotonic()
        elif time.monotonic() > last_step_at + limit:
            raise ConfigError(
                f"the run has made no step for {duration(limit)}, so the trace is cancelled. If the program is"
                " evaluating or saving, try again later. `raylaunch stacks` shows what the ranks are doing"
            )
        time.sleep(POLL_INTERVAL)
        ranks = nodes.poll()
    return {rank: progress.times or [] for rank, progress in ranks.items()}


def _save_traces(nodes: _Nodes, ranks: Sequence[int], *, log: Callable[[str], None]) -> dict[int, str]:
    """Save the traces in a new directory, and return their paths. The result is useful even without the traces."""
    directory = Path(f"profile-{secrets.token_hex(3)}").absolute()
    paths = {}
    try:
        directory.mkdir()
        for rank in ranks:
            (trace,) = nodes.call("compressed_trace", rank, rank=rank)
            path = directory / f"rank-{rank}.json.gz"
            path.write_bytes(trace)
            paths[rank] = str(path)
    except OSError as error:
        log(f"not all traces could be saved in {directory}: {error}")
    return paths


def _format_table(profiles: Sequence[RankProfile], node_names: Mapping[int, str]) -> list[str]:
    rows = [("rank", "node", "step", "in collectives", "in the loader")]
    for profile in profiles:
        share = profile.collective_seconds / profile.step_seconds
        rows.append(
            (
                str(profile.rank),
                node_names[profile.rank],
                _milliseconds(profile.step_seconds),
                f"{'█' * round(BAR_WIDTH * share):{BAR_WIDTH}} {100 * share:3.0f} %",
                _milliseconds(profile.loader_seconds) if profile.loader_seconds else "not seen",
            )
        )
    return align_columns(rows)


def conclude(profiles: Sequence[RankProfile], node_names: Mapping[int, str]) -> str:
    """Return the sentences that say what stands out."""

    def describe(ranks: Sequence[RankProfile]) -> str:
        names = list(dict.fromkeys(node_names[profile.rank] for profile in ranks))
        place = ", ".join(names) if len(names) <= 3 else f"{len(names)} nodes"
        return f"{format_ranks(profile.rank for profile in ranks)} on {place}"

    sentences = []
    awaited = [profile for profile in profiles if profile.awaited_seconds]
    if awaited:
        usual_loader_seconds = statistics.median_low(profile.loader_seconds for profile in profiles)
        is_loader = all(rank.loader_seconds - usual_loader_seconds > rank.awaited_seconds / 2 for rank in awaited)
        loaders = "spends that time in its loader" if len(awaited) == 1 else "spend that time in their loaders"
        delay = _milliseconds(max(profile.awaited_seconds for profile in awaited))
        sentence = f"The other ranks wait about {delay} per step for {describe(awaited)}"
        sentences.append(f"{sentence}, which {loaders}." if is_loader else f"{sentence}.")

    loading = [profile for profile in profiles if profile.waits_for_loader]
    if loading and (not awaited or len(loading) == len(profiles)):
        delay = _milliseconds(statistics.median(profile.loader_seconds for profile in loading))
        if len(loading) == len(profiles):
            sentences.append(f"All ranks wait for their loaders, for about {delay} per step.")
        else:
            sentences.append(f"The loader is slow in some steps on {describe(loading)}. It takes {delay} on average.")

    shares = sorted(profile.collective_seconds / profile.step_seconds for profile in profiles)
    if not awaited and shares[-1] >= LARGE_SHARE:
        percentages = " to ".join(dict.fromkeys(f"{100 * share:.0f}" for share in (shares[0], shares[-1])))
        sentences.append(
            f"The ranks spend {percentages} % of their time in collectives, where they transfer data or wait for each"
            " other."
        )
    loader_share = max(profile.loader_seconds / profile.step_seconds for profile in profiles)
    if not awaited and not loading and loader_share >= LARGE_SHARE:
        sentences.append(f"A loader takes up to {100 * loader_share:.0f} % of the time, mostly in a single step.")
    if not loader_share:
        if not sentences:
            sentences.append("The ranks spend little time in collectives.")
        sentences.append("No DataLoader was seen, so the time for producing the batches is unknown.")
    return " ".join(sentences) or "Nothing stands out in these steps: collectives and loaders take little time."


def _milliseconds(seconds: float) -> str:
    return f"{1000 * seconds:.0f} ms" if seconds >= 0.01 else f"{1000 * seconds:.1f} ms"
