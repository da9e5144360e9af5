"""`raylaunch report`: one HTML page about a run, without scripts and external files.

The page stays below about 100 KB, even after a month with hundreds of generations: similar entries are merged.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from html import escape
from pathlib import Path
from typing import Any

from raylaunch.cli.history import FailureRecord, Generation, History, NodeRecord, RunRecord, Stage
from raylaunch.cli.timeline import timeline
from raylaunch.coordinator.commands import Outcome
from raylaunch.coordinator.costs import duration
from raylaunch.errors import EndKind, short_id
from raylaunch.protocol.paths import rank_folder

#: Replaces a value that isn't known or doesn't exist.
NONE = "-"
#: Upper limits: the rows of a table, the failures that a row lists, and the length of their texts.
MOST_ROWS, MOST_LISTED, TEXT_LENGTH = 30, 10, 240
#: How much the clocks of nodes that share a file system may differ, in seconds.
CLOCK_SECONDS = 10.0
#: How much of a rank's log is shown, in lines, and at most in bytes.
LOG_LINES, LOG_BYTES = 24, 6000

_STATES = {
    None: ("open", "No end recorded"),
    Outcome.SUCCEEDED: ("good", "Finished"),
    Outcome.STOPPED: ("open", "Stopped"),
}
_LEGEND = {
    Stage.TRAINING: "training",
    Stage.FORMING: "forming the group",
    Stage.STARTING: "starting workers",
    Stage.WAITING: "waiting for room",
}


def page(history: History, *, ask_cluster: bool = False) -> str:
    """Return the report as HTML. With `ask_cluster`, the last failed rank's log may be on another node."""
    run = history.runs[-1]
    style = Path(__file__).with_suffix(".css").read_text(encoding="utf-8")
    title = escape(history.header.run)
    last_failure = _last_failure(history, ask_cluster)
    sections = (
        ("Why it ended", last_failure if _failed(run) else ""),
        ("Timeline", _timeline(history)),
        ("Runs", _runs(history.runs)),
        ("Failures", _failures(history)),
        ("The last failure", "" if _failed(run) else last_failure),
        ("Planned changes", _planned(history)),
        ("Nodes", _nodes(history)),
        ("Settings", _settings(run)),
    )
    body = "".join(f"<section><h2>{heading}</h2>{content}</section>" for heading, content in sections if content)
    return (
        '<!DOCTYPE html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1"><meta name="color-scheme"'
        f' content="light dark"><title>{title}</title><style>{style}</style></head>'
        f"<body><main>{_summary(history)}{body}</main></body></html>\n"
    )


def framed(journal: str) -> str | None:
    """Return a run's report for a notebook, or None if there is no such journal."""
    try:
        report = page(History(journal))
    except (OSError, ValueError):
        return None
    # A frame keeps the notebook's styles out of the report.
    return f'<iframe sandbox srcdoc="{escape(report)}" style="border: 0; width: 100%; height: 24em"></iframe>'


def _failed(run: RunRecord) -> bool:
    return run.finish is not None and run.finish.outcome not in _STATES


def _state(run: RunRecord) -> tuple[str, str]:
    """Return the state's CSS class and its name."""
    return _STATES.get(None if run.finish is None else run.finish.outcome, ("bad", "Failed"))


def _summary(history: History) -> str:
    run, header = history.runs[-1], history.header
    kind, state = _state(run)
    bounds = run.spec.bounds
    length = duration(history.ended - history.began)
    sizes = sorted({one.world_size for one in history.generations if one.formed})
    costs = [one.costs for one in history.runs]
    known = [one for one in costs if one.goodput is not None]
    if known:
        useful = sum(one.seconds * (one.goodput or 0.0) for one in known) / sum(one.seconds for one in known)
        share = ("goodput", f"{100 * useful:.1f} %", "spent on new steps")
    else:
        useful = history.spent[Stage.TRAINING] / max(history.ended - history.began, 1e-3)
        share = ("trained", f"{100 * useful:.1f} %", "of the time")
    recoveries, repeated = sum(one.recoveries for one in costs), sum(one.repeated_steps for one in costs)
    figures = [
        share,
        ("step", f"{run.step:,}" if run.step >= 0 else NONE, f"of {run.total_steps:,}" if run.total_steps else ""),
        ("ranks", NONE if not sizes else _span(sizes), f"{_span([bounds.min_workers, bounds.max_workers])} allowed"),
        ("recoveries", f"{recoveries:,}", f"took {duration(sum(one.recovery_seconds for one in costs))}"),
        ("repeated steps", f"{repeated:,}" if known else NONE, "after recoveries" if known else ""),
        ("generations", f"{len([one for one in history.generations if one.formed]):,}", ""),
    ]
    cells = "".join(
        f"<div><dt>{name}</dt><dd>{escape(value)}<small>{escape(note)}</small></dd></div>"
        for name, value, note in figures
    )
    state, times = f"{state} after {length}", f"{_moment(history.began)} to {_moment(history.ended)}"
    if run.finish is None:
        state = f"No end recorded after {length}"
        times += "<br>The run is going on, or its driver was killed."
    where = f"{header.program} by {header.user} on {header.host}" if header.program else header.host
    return (
        f'<header><p class="state {kind}">{state}</p>'
        f"<h1>{escape(header.run)}</h1><p>{escape(where)}<br>{times}</p></header>"
        f'<dl class="figures">{cells}</dl>'
    )


def _span(sizes: Sequence[int]) -> str:
    return f"{sizes[0]}" if sizes[0] == sizes[-1] else f"{sizes[0]} to {sizes[-1]}"


def _moment(at: float) -> str:
    return time.strftime("%d %b %Y, %H:%M:%S %Z", time.localtime(at))


def _timeline(history: History) -> str:
    spent = history.spent
    keys = [
        f'<li><i class="{stage.name.lower()}"></i>{name} <b>{duration(spent[stage])}</b></li>'
        for stage, name in _LEGEND.items()
        if spent[stage] >= 0.05
    ]
    if len(history.curve) > 1:
        keys.insert(1, f'<li><i class="steps"></i>steps <b>{max(step for _, step in history.curve):,}</b></li>')
    keys += [f'<li><i class="failure"></i>failure <b>{len(history.failures)}</b></li>'] * bool(history.failures)
    planned = sum(bool(one.planned) for one in history.generations)
    keys += [f'<li><i class="planned"></i>planned change <b>{planned}</b></li>'] * bool(planned)
    sizes = {one.world_size for one in history.generations if one.formed}
    note = f"<p>The height is the number of ranks, {max(sizes)} at most.</p>" if len(sizes) > 1 else ""
    return f'{note}{timeline(history)}<ul class="legend">{"".join(keys)}</ul>'


def _table(heads: Sequence[str], rows: Iterable[Sequence[str]], more: str = "") -> str:
    """Return a table. The cells are HTML. A head that begins with `#` marks a column of numbers."""
    names = [head.removeprefix("#") for head in heads]
    kinds = [' class="number"' if head.startswith("#") else "" for head in heads]
    top = "".join(f"<th{kind}>{name}</th>" for name, kind in zip(names, kinds, strict=True))
    body = "".join(
        "<tr>"
        + "".join(
            f'<td{kind} data-name="{name}">{cell}</td>' if cell else "<td></td>"
            for name, kind, cell in zip(names, kinds, row, strict=True)
        )
        + "</tr>"
        for row in rows
    )
    return f"<table><thead><tr>{top}</tr></thead><tbody>{body}</tbody></table>{f'<p>{more}</p>' if more else ''}"


def _rest(count: int, what: str) -> str:
    return f"And {count:,} more {what}." if count > 0 else ""


def _runs(runs: list[RunRecord]) -> str:
    if len(runs) < 2:
        return ""
    rows = [
        (
            escape(run.spec.run_id),
            _state(run)[1],
            _moment(run.began),
            duration(run.ended - run.began),
            str(run.costs.recoveries),
        )
        for run in runs[-MOST_ROWS:]
    ]
    return _table(("run", "state", "began", "#time", "#recoveries"), rows, _rest(len(runs) - MOST_ROWS, "earlier runs"))


# -- failures --------------------------------------------------------------------------------------------------------


def _failures(history: History) -> str:
    """Return the failures: those with the same cause in one row, and the most frequent cause first."""
    alike: dict[str, list[FailureRecord]] = defaultdict(list)
    for failure in history.failures:
        alike[_pattern(_what(failure))].append(failure)
    groups = sorted(alike.values(), key=lambda group: -len(group))
    rows = [
        (
            _cause(group),
            _several([_who(one) for one in group]),
            _several([_place(history, one.cause.node) for one in group]),
            duration(sum(one.seconds for one in group)),
            f"{sum(one.repeated_steps for one in group):,}" if history.curve else NONE,
        )
        for group in groups[:MOST_ROWS]
    ]
    if not rows:
        return ""
    heads = ("cause", "rank", "node", "#no training for", "#steps repeated")
    return _table(heads, rows, _rest(len(groups) - MOST_ROWS, "causes"))


def _pattern(text: str) -> str:
    """Return a text without its numbers and node ids, to find texts that report the same problem."""
    return re.sub(r"\b[0-9a-f]{8}\b|\d+", "…", text)


def _what(failure: FailureRecord) -> str:
    ending = failure.cause.ending
    return "the node was lost" if ending.kind is EndKind.NODE_LOST else ending.describe()[:TEXT_LENGTH]


def _cause(group: list[FailureRecord]) -> str:
    what = escape(_what(group[-1]))
    if len(group) == 1:
        return f"{what}<small>{_moment(group[0].at)}</small>"
    listed = "".join(f"<li>{_moment(one.at)}: {escape(one.text[:TEXT_LENGTH])}</li>" for one in group[-MOST_LISTED:])
    more = _rest(len(group) - MOST_LISTED, "before them")
    return f"{what}<details><summary>{len(group)} times</summary><ul>{listed}</ul>{more}</details>"


def _who(failure: FailureRecord) -> str:
    rank = failure.cause.rank
    return "all of the node" if failure.cause.ending.kind is EndKind.NODE_LOST else NONE if rank is None else str(rank)


def _several(names: list[str]) -> str:
    """Return the different names, or their number if there are many."""
    different = sorted({name for name in names if name}, key=lambda name: (len(name), name))  # 9 before 10
    return escape(", ".join(different) if len(different) < 4 else f"{len(different)} different")


def _place(history: History, node: str) -> str:
    return _name(next((one for one in history.nodes if one.id == node), None)) or short_id(node)


def _name(node: NodeRecord | None) -> str:
    return "" if node is None else f"{short_id(node.id)} ({node.host})" if node.host else short_id(node.id)


def _last_failure(history: History, ask_cluster: bool) -> str:
    """Return the failure that ended the run, or the last one: with its traceback, and the end of the rank's log."""
    run = history.runs[-1]
    failure = history.failures[-1] if history.failures else None
    parts = []
    if failure is not None:
        logs = [] if failure.cause.rank is None else list(_log_ends(history, failure, ask_cluster))
        traceback = failure.cause.ending.traceback[-LOG_BYTES:].strip()
        if traceback and not any(traceback in text for _, text in logs):
            parts.append(f"<pre>{escape(traceback)}</pre>")
        parts += [f"<h3>The end of {escape(name)}</h3><pre>{escape(text)}</pre>" for name, text in logs]
    told = run.finish.reason if run.finish is not None and _failed(run) else failure.text if failure and parts else ""
    return "".join([f'<p class="why">{escape(told)}</p>' if told else "", *parts])


def _log_ends(history: History, failure: FailureRecord, ask_cluster: bool) -> Iterator[tuple[str, str]]:
    """Yield the names and ends of the rank's logs: those on this machine, or else those that the cluster has."""
    root, cause = Path(history.path).absolute().parent.parent, failure.cause
    run = history.run_at(failure.at)
    folder = Path(rank_folder(str(root), run.spec.run_id, cause.generation, cause.rank or 0))
    if ask_cluster and not folder.is_dir():
        from raylaunch.cli.logs import ends_of

        for name, data in ends_of(run.spec.run_id, cause.generation, cause.rank or 0, LOG_LINES).items():
            yield f"{name} of rank {cause.rank}", data[-LOG_BYTES:].decode(errors="replace").strip()
    for name in ("stdout.log", "stderr.log"):
        try:
            if folder.stat().st_mtime < run.began - CLOCK_SECONDS:  # it is of an earlier run with the same id
                continue
            with (folder / name).open("rb") as file:
                file.seek(max(0, file.seek(0, 2) - LOG_BYTES))
                text = file.read(LOG_BYTES).decode(errors="replace").strip()
        except OSError:  # it is on another node, or was removed
            continue
        if text:
            yield str(folder / name), "\n".join(text.splitlines()[-LOG_LINES:])


# -- the rest --------------------------------------------------------------------------------------------------------


def _planned(history: History) -> str:
    alike: dict[str, list[Generation]] = defaultdict(list)
    for one in history.generations:
        if one.planned:
            alike[_pattern(one.planned)].append(one)
    rows = []
    for pattern, group in alike.items():
        why = group[0].planned if len({one.planned for one in group}) == 1 else pattern
        rows.append((escape(why), f"{len(group):,}", _moment(group[-1].ended)))
    return _table(("reason", "#times", "last"), rows) if rows else ""


def _nodes(history: History) -> str:
    """Return the nodes with failures or other events. The others are only counted."""
    rows, quiet = [], 0
    for node in history.nodes:
        failures = sum(one.cause.node == node.id for one in history.failures)
        out = [one for one in history.exclusions if one.node == node.id]
        seconds = sum((one.ended or history.ended) - one.began for one in out)
        notes = ["lost"] * node.lost + ["drained"] * node.drained
        if out:
            notes.append(f"left out for {duration(seconds)}: {out[-1].why}")
        if failures or notes:
            rows.append((failures, (escape(_name(node)), str(failures), escape("; ".join(notes)))))
        else:
            quiet += 1
    rows.sort(key=lambda row: -row[0])
    more = [_rest(len(rows) - MOST_ROWS, "such nodes")] if len(rows) > MOST_ROWS else []
    more += [f"{quiet} {'other ' * bool(rows)}node{'s'[: quiet != 1]} without failures."] if quiet else []
    table = _table(("node", "#failures", "notes"), [row for _, row in rows[:MOST_ROWS]]) if rows else ""
    return table + (f"<p>{' '.join(more)}</p>" if more else "")


def _settings(run: RunRecord) -> str:
    """Return the settings, with the names of the arguments of `raylaunch.run`."""
    settings: dict[str, Any] = asdict(run.spec)
    bounds, timeouts, versions = run.spec.bounds, settings.pop("timeouts"), settings.pop("versions")
    del settings["run_id"]
    settings = {
        **settings,
        "num_workers": _span([bounds.min_workers, bounds.max_workers]),
        "spares": "auto" if run.spec.spares < 0 else run.spec.spares,
        **{
            f"timeouts.{name}": f"{value:g} s" if isinstance(value, float) else value
            for name, value in timeouts.items()
        },
        **versions,
    }
    items = "".join(
        f"<div><dt>{escape(name)}</dt><dd>{escape(_value(value))}</dd></div>" for name, value in settings.items()
    )
    return f'<dl class="settings">{items}</dl>'


def _value(value: Any) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{name} {_value(item)}" for name, item in value.items()) or NONE
    if isinstance(value, (tuple, list)):
        return ", ".join(map(_value, value)) or NONE
    return NONE if value is None else f"{value:g}" if isinstance(value, float) else str(value)
