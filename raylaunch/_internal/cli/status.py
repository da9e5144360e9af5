"""Formats the output of `raylaunch status`, which is either a table of runs or the details of a single run.

The output stays short for any number of ranks, because similar entries are merged.
"""

from __future__ import annotations

import textwrap
import time
from collections import defaultdict
from collections.abc import Sequence

from raylaunch._internal.core.coordinator.decisions.exclusion import REPLACEMENT_ADVICE
from raylaunch._internal.core.coordinator.root_cause import format_ranks
from raylaunch._internal.core.coordinator.run import Saved
from raylaunch._internal.plugins.status.coordinator import (
    ENDED,
    Activity,
    NodeRanks,
    RunStatus,
    StatusMessage,
    describe_job_stop,
)
from raylaunch._internal.plugins.status.releases import other_release
from raylaunch._internal.text import align_columns, duration, plural, printable, short_id, shorten

#: How many ended runs the list of runs shows. With a log directory, it also shows all of the last `WEEK` seconds.
WEEK = 7 * 24 * 3600.0
MAX_ENDED_RUNS = 5
#: The maximum number of lines in each section of a run's details.
IDLE_LINES = 4
NODE_LINES = 5
MESSAGE_LINES = 4
METRIC_LINES = 3
COMMAND_LINES = 4
#: Longer lines are truncated.
LINE_LENGTH = 160


def format_table(runs: Sequence[RunStatus], now: float, *, whole_week: bool = False) -> str:
    ended = sorted([run for run in runs if run.state in ENDED], key=lambda run: run.written)
    shown_count = max(MAX_ENDED_RUNS, sum(whole_week and now - run.written < WEEK for run in ended))
    visible_runs = [run for run in runs if run.state not in ENDED] + ended[-shown_count:]
    if not visible_runs:
        return "no run is known"
    rows = [("RUN", "STATE", "RANKS", "STEP", "RESTARTS", "AGE", "LAST")]
    for run in visible_runs:
        age = duration(now - run.started).split()[:2]  # The largest unit is precise enough.
        rows.append(
            (
                f"{run.run} (job {run.ray_job})" if run.ray_job else run.run,
                run.state.value,
                str(run.ranks) if run.ranks == run.max_ranks else f"{run.ranks}/{run.max_ranks}",
                _format_step(run) or "-",
                str(run.restart_count),
                " ".join(age),
                "; ".join(filter(None, [other_release(run), last_event(run, now)])),
            )
        )
    lines = align_columns(rows)
    if len(ended) > shown_count:
        lines.append(f"{len(ended) - shown_count} more have ended: raylaunch status --json")
    return "\n".join(map(_truncate, lines))


def format_details(status: RunStatus, now: float, *, selection: str = "") -> str:
    """Return the details of a run, in at most 37 lines. `selection` has the arguments by which commands find it."""
    ended = status.state in ENDED
    lines = [("run", f"{status.run}: {_format_state(status, now)}")]
    for title, text in (("command", status.command), ("commit", status.commit)):
        lines += _with_title(
            title, textwrap.wrap(printable(text), LINE_LENGTH - 10, max_lines=COMMAND_LINES, break_on_hyphens=False)
        )
    if job_stop := describe_job_stop(status):
        lines.append(("stopped", job_stop))
    if status.step >= 0:
        lines.append(("step", _format_progress(status)))
    metric_lines = textwrap.wrap(_format_metrics(status), LINE_LENGTH - 10, max_lines=METRIC_LINES, placeholder=" ...")
    lines += _with_title("metrics", metric_lines)
    if status.saved is not None:
        lines.append(("saved", _format_saved(status.saved, ended=ended)))

    size = f"{status.ranks}/{status.max_ranks}"
    if status.nodes and not ended:
        size += f" on {plural(len(status.nodes), 'node')}"
    if status.formed and status.ranks:
        size += f", generation {status.generation}"
        if not ended:
            size += f", for {duration(now - status.formed)}"
    lines.append(("ranks", size))

    budget = f"{status.restarts_used}/{_format_max_restarts(status)} used since the last progress"
    lines.append(("restarts", f"{status.restart_count} in total, {budget}"))
    if costs := status.costs.describe():
        lines.append(("costs", costs))
    lines += _with_title("idle", _idle_lines(status))
    lines += _with_title("nodes", _node_lines(status.nodes))
    if status.excluded_reserved_nodes and not ended:
        names = ", ".join(status.excluded_reserved_nodes)
        lines += _with_title("excluded", [f"nodes that the run still reserves: {names}", REPLACEMENT_ADVICE])
    lines += _with_title("notes", _message_lines(status.warnings))
    lines += _with_title("messages", _message_lines(status.messages))

    driver = f"process {status.driver_pid} on {status.driver_address} (node {short_id(status.driver_node_id)})"
    if not status.driver_pid:  # The status was derived from a journal.
        driver = f"on {status.driver_address}"
    if release := other_release(status):
        driver += f", with {release}"
    lines.append(("driver", f"{driver}, in Ray job {status.ray_job}" if status.ray_job else driver))
    selection = selection or status.run
    more = f"raylaunch {f'report {selection}' if ended else f'stacks {status.run}'}, raylaunch logs {selection}"
    formatted_lines = [_truncate(f"{title:10}{text}") for title, text in lines]
    return "\n".join([*formatted_lines, f"journal   {status.journal}", f"more      {more}"])


def _message_lines(messages: Sequence[StatusMessage]) -> list[str]:
    lines = [f"{time.strftime('%H:%M:%S', time.localtime(item.time))}  {item.text}" for item in messages]
    return [line.splitlines()[0] for line in lines[-MESSAGE_LINES:]]


def _format_state(status: RunStatus, now: float) -> str:
    if status.state is Activity.DIED:
        return f"its driver has died; its last update was {duration(now - status.written)} ago"
    if status.state in ENDED:
        return (
            f"{status.state.value} after {duration(status.costs.elapsed_seconds)}, {duration(now - status.written)} ago"
        )
    return (
        f"{status.state.value}{', but may hang' if status.hang else ''}, started {duration(now - status.started)} ago"
    )


def _format_step(status: RunStatus) -> str:
    """Format the step for the table. The prefix "?+" means that the steps are counted from the last restart."""
    if status.step < 0:
        return ""
    prefix = "?+" if status.step_is_relative else ""
    percentage = f" ({100 * status.step // status.total_steps} %)" if status.total_steps else ""
    return f"{prefix}{status.step}{percentage}"


def _format_progress(status: RunStatus) -> str:
    text = f"{status.step} since the restart" if status.step_is_relative else f"{status.step}"
    if status.total_steps:
        text += f"/{status.total_steps} ({100 * status.step // status.total_steps} %)"
    if status.steps_per_second and status.state not in ENDED:
        text += f", {status.steps_per_second:.3g} steps/s"
        remaining_steps = status.total_steps - status.step
        if remaining_steps > 0:
            text += f", about {duration(remaining_steps / status.steps_per_second)} left"
    return text


def _format_metrics(status: RunStatus) -> str:
    values = {name: f"{value:.6g}" if isinstance(value, float) else value for name, value in status.metrics.items()}
    text = ", ".join(f"{name}={value}" for name, value in values.items())
    # Remove line breaks and terminal escape codes.
    text = "".join(character if character.isprintable() else " " for character in text)
    return " ".join(text.split())


def _format_saved(saved: Saved, *, ended: bool) -> str:
    steps = {"snapshot": saved.snapshot_step, "checkpoint": saved.checkpoint_step}
    text = ", ".join(f"no {kind}" if step is None else f"{kind} of step {step}" for kind, step in steps.items())
    if ended:  # Snapshots don't outlive the run.
        text += f"; {plural(saved.steps_since_checkpoint, 'step')} not in storage"
    else:
        text += f"; {plural(saved.steps_at_risk, 'step')} at risk, {saved.steps_since_checkpoint} not in storage"
    return text if saved.overhead is None else f"{text}; overhead {100 * saved.overhead:.1f} %"


def _format_max_restarts(status: RunStatus) -> str:
    return "unlimited" if status.max_restarts < 0 else str(status.max_restarts)


def last_event(status: RunStatus, now: float) -> str:
    if status.state is Activity.DIED:
        return f"the driver has died; its last update was {duration(now - status.written)} ago"
    if job_stop := describe_job_stop(status):
        return job_stop
    if status.hang:
        return f"may hang: {status.hang}"
    if status.cause and (not status.messages or status.messages[-1].time <= status.formed):
        return f"re-formed {duration(now - status.formed)} ago: {status.cause}"
    if not status.messages:
        return ""
    last = status.messages[-1]
    return f"{duration(now - last.time)} ago: {last.text.splitlines()[0]}"


def _idle_lines(status: RunStatus) -> list[str]:
    """Return a line for each code location at which ranks are idle, followed by a line for the active ranks."""
    groups = sorted(status.idle, key=lambda group: (group.waits, len(group.ranks)))
    lines = []
    for group in groups[:IDLE_LINES]:
        relation = "waiting in" if group.waits else "in"
        lines.append(f"{format_ranks(group.ranks)} {relation} {group.place} for {duration(group.seconds)}")

    idle_ranks = {rank for group in groups for rank in group.ranks}
    active_ranks = [rank for rank in range(status.ranks) if rank not in idle_ranks]
    if lines and active_ranks:
        lines.append(f"{format_ranks(active_ranks)} still active")
    return lines


def _node_lines(nodes: Sequence[NodeRanks]) -> list[str]:
    """Return a line for each node. If there are many nodes, nodes with the same number of ranks share a line."""
    if len(nodes) <= NODE_LINES:
        return [f"{node.name} ({node.address}): {_format_node_ranks([node])}" for node in nodes]

    nodes_by_count: dict[int, list[NodeRanks]] = defaultdict(list)
    for node in nodes:
        nodes_by_count[node.count].append(node)
    lines = []
    for group in sorted(nodes_by_count.values(), key=len, reverse=True):
        node = group[0]
        size = plural(node.count, "rank")
        if len(group) == 1:
            lines.append(f"{node.name} ({node.address}) with {size}: {_format_node_ranks(group)}")
        else:
            lines.append(f"{len(group)} nodes with {size} each: {_format_node_ranks(group)}")
    return lines[:NODE_LINES]


def _format_node_ranks(nodes: Sequence[NodeRanks]) -> str:
    return format_ranks([rank for node in nodes for rank in range(node.first, node.first + node.count)])


def _with_title(title: str, lines: Sequence[str]) -> list[tuple[str, str]]:
    """Return rows of a title and a line, in which only the first row shows the title."""
    return [(title if number == 0 else "", line) for number, line in enumerate(lines)]


def _truncate(line: str) -> str:
    return shorten(printable(line).rstrip(), LINE_LENGTH)
