"""What `raylaunch status` prints: one line for each run, or one run in detail.

The output stays short for any number of ranks: similar entries are merged, and only exceptions are listed.
"""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from collections.abc import Sequence

from raylaunch.core.coordinator.root_cause import format_ranks
from raylaunch.core.protocol.costs import Saved, duration
from raylaunch.errors import printable, short_id
from raylaunch.plugins.status.coordinator import ENDED, Activity, NodeRanks, RunStatus

#: How many ended runs the list of runs shows.
SHOWN_ENDED = 5
#: In the details of a run: the largest number of lines about idle ranks, nodes, and messages.
IDLE_LINES, NODE_LINES, MESSAGE_LINES = 4, 5, 4
#: Shown for an idle launcher.
NO_RUN = "no run at the moment"
#: Longer lines are truncated.
LINE_LENGTH = 160


def table(runs: Sequence[RunStatus], now: float) -> str:
    """Return one line for each active run, and for the last ones that have ended."""
    ended = sorted([one for one in runs if one.state in ENDED], key=lambda one: one.written)
    shown = [one for one in runs if one.state not in ENDED] + ended[-SHOWN_ENDED:]
    if not shown:
        return "no run is known"
    rows = [("RUN", "STATE", "RANKS", "STEP", "RESTARTS", "AGE", "LAST")]
    for one in shown:
        age = duration(now - one.started).split()[:2]  # the largest unit is enough
        rows.append(
            (
                one.run,
                one.state.value,
                str(one.ranks) if one.ranks == one.max_ranks else f"{one.ranks} of {one.max_ranks}",
                _step(one) or "-",
                f"{one.restarts_used} of {_allowed(one)}",
                " ".join(age),
                last_event(one, now),
            )
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join([cell.ljust(width) for cell, width in zip(row, widths, strict=True)]) for row in rows]
    if len(ended) > SHOWN_ENDED:
        lines.append(f"{len(ended) - SHOWN_ENDED} more have ended: raylaunch status --json")
    return "\n".join(map(_truncate, lines))


def details(status: RunStatus, now: float) -> str:
    """Return the details of a run, in at most 24 lines."""
    if status.state is Activity.IDLE:
        return f"launcher  {status.run}: {NO_RUN}\njournal   {status.journal}"
    ended = status.state in ENDED
    lines = [("run", f"{status.run}: {_state(status, now)}")]
    if status.step >= 0:
        lines.append(("step", _steps(status)))
    if status.metrics:
        lines.append(("metrics", f"rank {status.metrics_rank}: {_metrics(status)}"))
    if status.saved is not None:
        lines.append(("saved", _saved(status.saved, ended=ended)))
    size = f"{status.ranks} of {status.max_ranks}"
    if status.nodes and not ended:
        size += f" on {_count(len(status.nodes), 'node')}"
    if status.formed and status.ranks:
        size += f", generation {status.generation}" + (f", for {duration(now - status.formed)}" if not ended else "")
    lines.append(("ranks", size))
    restarts = f"{status.restarts_used} of {_allowed(status)}"
    if status.restarts > status.restarts_used:
        restarts += f" since the last progress, {status.restarts} in all"
    lines.append(("restarts", restarts))
    if costs := status.costs.describe():
        lines.append(("costs", costs))
    lines += _titled("idle", _idle(status))
    lines += _titled("nodes", _nodes(status.nodes))
    messages = [f"{time.strftime('%H:%M:%S', time.localtime(one.time))}  {one.text}" for one in status.messages]
    lines += _titled("messages", [line.splitlines()[0] for line in messages[-MESSAGE_LINES:]])
    driver = f"process {status.driver_pid} on {status.driver_host} (node {short_id(status.driver_node)})"
    lines.append(("driver", driver))
    more = f"raylaunch {'report' if ended else 'stacks'} {status.run}, raylaunch logs {status.run}"
    text = [_truncate(f"{title:10}{text}") for title, text in lines]
    return "\n".join([*text, f"journal   {status.journal}", f"more      {more}"])


def _state(status: RunStatus, now: float) -> str:
    if status.state is Activity.DIED:
        return f"its driver has died; its last report was {duration(now - status.written)} ago"
    if status.state in ENDED:
        return f"{status.state.value} after {duration(status.costs.seconds)}, {duration(now - status.written)} ago"
    return f"{status.state.value}{', but may hang' if status.hang else ''}, begun {duration(now - status.started)} ago"


def _step(status: RunStatus) -> str:
    if status.step < 0:
        return ""
    share = f" ({100 * status.step // status.total_steps} %)" if status.total_steps else ""
    return f"{'?+' * status.step_is_relative}{status.step}{share}"


def _steps(status: RunStatus) -> str:
    text = f"{status.step} since the restart" if status.step_is_relative else f"{status.step}"
    if status.total_steps:
        text += f" of {status.total_steps} ({100 * status.step // status.total_steps} %)"
    if status.steps_per_second and status.state not in ENDED:
        text += f", {status.steps_per_second:.3g} steps/s"
        if left := max(0, status.total_steps - status.step):
            text += f", about {duration(left / status.steps_per_second)} left"
    return text


def _metrics(status: RunStatus) -> str:
    values = {name: f"{value:.6g}" if isinstance(value, float) else value for name, value in status.metrics.items()}
    text = ", ".join(f"{name}={value}" for name, value in values.items())
    return " ".join("".join(one if one.isprintable() else " " for one in text).split())  # one line, no escape codes


def _saved(saved: Saved, *, ended: bool) -> str:
    steps = {"snapshot": saved.snapshot_step, "checkpoint": saved.checkpoint_step}
    text = ", ".join(f"no {what}" if step is None else f"{what} of step {step}" for what, step in steps.items())
    if ended:  # its snapshots are gone
        text += f"; {_count(saved.steps_since_checkpoint, 'step')} not in storage"
    else:
        text += f"; {_count(saved.steps_at_risk, 'step')} at risk, {saved.steps_since_checkpoint} not in storage"
    return text if saved.overhead is None else f"{text}; overhead {100 * saved.overhead:.1f} %"


def _allowed(status: RunStatus) -> str:
    return "any" if status.max_restarts < 0 else str(status.max_restarts)


def last_event(status: RunStatus, now: float) -> str:
    """Return a sentence about the run's last event."""
    if status.state is Activity.IDLE:
        return NO_RUN
    if status.state is Activity.DIED:
        return f"the driver has died; its last report was {duration(now - status.written)} ago"
    if status.hang:
        return f"may hang: {status.hang}"
    if status.cause and (not status.messages or status.messages[-1].time <= status.formed):
        return f"re-formed {duration(now - status.formed)} ago: {status.cause}"
    if not status.messages:
        return ""
    last = status.messages[-1]
    return f"{duration(now - last.time)} ago: {last.text.splitlines()[0]}"


def _idle(status: RunStatus) -> list[str]:
    """Return a line for each place where ranks are idle, and one for the ranks that still work."""
    order = sorted(status.idle, key=lambda one: (one.waits, len(one.ranks)))
    lines = [
        f"{format_ranks(one.ranks)} {'waiting in' if one.waits else 'in'} {one.place} for {duration(one.seconds)}"
        for one in order[:IDLE_LINES]
    ]
    busy = sorted(set(range(status.ranks)).difference(*[one.ranks for one in status.idle]))
    return [*lines, f"{format_ranks(busy)} still work{'s'[: len(busy) == 1]}"] if lines and busy else lines


def _nodes(nodes: Sequence[NodeRanks]) -> list[str]:
    """Return a line for each node, or for all nodes with the same number of ranks if there are many."""
    if len(nodes) <= NODE_LINES:
        return [f"{short_id(one.node)} ({one.host}): {_ranks([one])}" for one in nodes]
    alike: dict[int, list[NodeRanks]] = defaultdict(list)
    for one in nodes:
        alike[one.count].append(one)
    lines = []
    for count, some in sorted(alike.items(), key=lambda item: -len(item[1])):
        who = f"{short_id(some[0].node)} ({some[0].host})" if len(some) == 1 else f"{len(some)} nodes"
        lines.append(f"{who} with {_count(count, 'rank')}{' each' if len(some) > 1 else ''}: {_ranks(some)}")
    return lines[:NODE_LINES]


def _ranks(nodes: Sequence[NodeRanks]) -> str:
    return format_ranks(list(itertools.chain(*[range(one.first, one.first + one.count) for one in nodes])))


def _titled(title: str, lines: Sequence[str]) -> list[tuple[str, str]]:
    return [(title if number == 0 else "", line) for number, line in enumerate(lines)]


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'s'[: number != 1]}"


def _truncate(line: str) -> str:
    line = printable(line).rstrip()
    return line if len(line) <= LINE_LENGTH else f"{line[: LINE_LENGTH - 3]}..."
