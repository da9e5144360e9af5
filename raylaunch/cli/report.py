"""`raylaunch report`: one HTML page about a run, without scripts and external files.

The page stays below about 100 KB, even after a month with hundreds of generations: similar entries are merged. The
curve of each metric adds about 10 KB, or a few times that with many failures.
This module computes the contents; the markup is in `templates/`.
"""

from __future__ import annotations

import functools
import os
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from html import escape
from pathlib import Path
from typing import Any

import jinja2

from raylaunch.cli import charts
from raylaunch.cli.history import FailureRecord, GenerationRecord, History, NodeRecord, RunRecord, Stage
from raylaunch.cli.timeline import Timeline
from raylaunch.core.protocol.commands import Outcome
from raylaunch.core.protocol.costs import Recovery, Saved, describe_parts, duration
from raylaunch.core.system import shared_folders
from raylaunch.core.system.paths import rank_folder
from raylaunch.errors import EndKind, short_id
from raylaunch.plugins.reports.curves import MAX_CURVES, MAX_NAME_LENGTH

#: Replace a value that doesn't exist, and one that isn't known.
NONE, UNKNOWN = "-", "unknown"
#: Maximum length of a failure's text.
TEXT_LENGTH = 240
#: How much the clocks of nodes that share a file system may differ, in seconds.
CLOCK_SECONDS = 10.0
#: How much of a rank's log is shown, in lines, and at most in bytes.
LOG_LINES, LOG_BYTES = 24, 6000

#: The cells of a table's row, by the names of the columns.
Row = dict[str, Any]

_STATES = {
    None: ("open", "No end recorded"),
    Outcome.SUCCEEDED: ("good", "Finished"),
    Outcome.STOPPED: ("open", "Stopped"),
}
_LEGEND = {
    Stage.TRAINING: "training",
    Stage.SETUP: "the program's set-up",
    Stage.FORMING: "forming the group",
    Stage.STARTING: "starting workers",
    Stage.WAITING: "waiting for room",
}


def page(history: History, *, ask_cluster: bool = False) -> str:
    """Return the report as HTML. With `ask_cluster`, the last failed rank's log may be on another node."""
    run = history.runs[-1]
    templates = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).with_name("templates")),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    templates.filters.update(duration=duration, moment=_moment, thousands="{:,}".format, percent="{:.2f}%".format)
    state_class, state = _state(run)
    world_sizes = sorted({one.world_size for one in history.generations if one.formed})
    why, traceback, logs = _last_failure(history, ask_cluster)
    return templates.get_template("report.html.jinja").render(
        history=history,
        state_class=state_class,
        state=state,
        failed=_failed(run),
        figures=_figures(history, world_sizes),
        world_sizes=world_sizes,
        metrics=charts.sections(history),
        max_curves=MAX_CURVES,
        max_name_length=MAX_NAME_LENGTH,
        timeline=Timeline(history),
        legend=_legend(history),
        runs=[_run_row(one) for one in history.runs],
        failures=_failures(history),
        text_length=TEXT_LENGTH,
        why=why,
        traceback=traceback,
        logs=logs,
        planned=_planned(history),
        nodes=_nodes(history),
        settings=_settings(run),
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


def _figures(history: History, sizes: Sequence[int]) -> list[tuple[str, str, str]]:
    """Return the key figures: the name, the value and a note."""
    run = history.runs[-1]
    bounds = run.spec.bounds
    costs = [one.costs for one in history.runs]
    known = [one for one in costs if one.goodput is not None]
    goodput = repeated = UNKNOWN
    if known:
        useful = sum(one.seconds * (one.goodput or 0.0) for one in known) / sum(one.seconds for one in known)
        goodput, repeated = f"{100 * useful:.1f} %", f"{sum(one.repeated_steps or 0 for one in known):,}"
    recoveries, seconds = sum(one.recoveries for one in costs), sum(one.recovery_seconds for one in costs)
    reforming, complete = (
        sum(one.reforming_seconds for one in costs),
        all(one.setup_seconds is not None for one in costs),
    )
    parts = describe_parts(reforming, seconds - reforming if complete else None)
    took = f"took {'' if complete else 'at least '}{duration(seconds)}: {parts}"
    again = duration(sum(one.repeated_seconds or 0.0 for one in known))
    return [
        ("goodput", goodput, "spent on new steps" if known else ""),
        ("step", f"{run.step:,}" if run.step >= 0 else UNKNOWN, f"of {run.total_steps:,}" if run.total_steps else ""),
        ("ranks", NONE if not sizes else _span(sizes), f"{_span([bounds.min_workers, bounds.max_workers])} allowed"),
        ("recoveries", f"{recoveries:,}", took if recoveries else ""),
        ("repeated steps", repeated, f"took {again}" if known else ""),
        ("generations", f"{len([one for one in history.generations if one.formed]):,}", ""),
        *([] if run.saved is None else _saved_figures(run.saved)),
    ]


def _saved_figures(saved: Saved) -> list[tuple[str, str, str]]:
    snapshot, checkpoint = (
        NONE if step is None else f"step {step:,}" for step in (saved.snapshot_step, saved.checkpoint_step)
    )
    overhead = UNKNOWN if saved.overhead is None else f"{100 * saved.overhead:.1f} %"
    return [
        ("last snapshot", snapshot, "in memory, until the run ends"),
        ("last checkpoint", checkpoint, ""),
        ("steps at risk", f"{saved.steps_at_risk:,}", f"{saved.steps_since_checkpoint:,} not in storage"),
        ("overhead", overhead, "blocked by State"),
    ]


def _span(sizes: Sequence[int]) -> str:
    return f"{sizes[0]}" if sizes[0] == sizes[-1] else f"{sizes[0]} to {sizes[-1]}"


def _moment(at: float) -> str:
    return time.strftime("%d %b %Y, %H:%M:%S %Z", time.localtime(at))


def _legend(history: History) -> list[tuple[str, str, object]]:
    """Return the timeline's legend: the CSS class, the name and the total."""
    spent = history.spent
    keys: list[tuple[str, str, object]] = [
        (stage.name.lower(), name, duration(spent[stage])) for stage, name in _LEGEND.items() if spent[stage] >= 0.05
    ]
    if len(history.curve) > 1:
        keys.insert(1, ("steps", "steps", f"{max(step for _, step in history.curve):,}"))
    if history.failures:
        keys.append(("failure", "failure", len(history.failures)))
    if planned := sum(bool(one.planned) for one in history.generations):
        keys.append(("planned", "planned change", planned))
    return keys


def _run_row(run: RunRecord) -> Row:
    return {
        "run": run.spec.run_id,
        "state": _state(run)[1],
        "began": _moment(run.began),
        "time": duration(run.ended - run.began),
        "recoveries": str(run.costs.recoveries),
    }


# -- failures --------------------------------------------------------------------------------------------------------


def _failures(history: History) -> list[Row]:
    """Return the failures: those with the same cause in one row, and the most frequent cause first."""
    alike: dict[str, list[FailureRecord]] = defaultdict(list)
    for failure in history.failures:
        alike[_pattern(_what(failure))].append(failure)
    return [
        {
            "cause": (_what(group[-1]), group),
            "rank": _several([_who(one) for one in group]),
            "node": _several([_place(history, one.cause.node) for one in group]),
            **_costs([recovery for one in group for recovery in one.recoveries]),
        }
        for group in sorted(alike.values(), key=lambda group: -len(group))
    ]


def _costs(recoveries: Sequence[Recovery]) -> Row:
    """Return the cells with the costs of some recoveries. Sums leave out what isn't known."""
    setups = [one.setup_seconds for one in recoveries if one.setup_seconds is not None]
    repeated = [one.repeated_steps for one in recoveries if one.repeated_steps is not None]
    bound = "at least " if len(setups) < len(recoveries) else ""
    cells = {
        "no training for": bound + duration(sum(one.seconds for one in recoveries)),
        "re-forming": duration(sum(one.reforming_seconds for one in recoveries)),
        "set-up": bound + duration(sum(setups)) if setups else UNKNOWN,
        "steps repeated": f"{sum(repeated):,}" if repeated else UNKNOWN,
    }
    return cells if recoveries else dict.fromkeys(cells, NONE)


def _pattern(text: str) -> str:
    """Return a text without its numbers and node ids, to find texts that report the same problem."""
    return re.sub(r"\b[0-9a-f]{8}\b|\d+", "…", text)


def _what(failure: FailureRecord) -> str:
    ending = failure.cause.ending
    return "the node was lost" if ending.kind is EndKind.NODE_LOST else ending.describe()[:TEXT_LENGTH]


def _who(failure: FailureRecord) -> str:
    rank = failure.cause.rank
    return "all of the node" if failure.cause.ending.kind is EndKind.NODE_LOST else NONE if rank is None else str(rank)


def _several(names: list[str]) -> str:
    """Return the different names, or their number if there are many."""
    different = sorted({name for name in names if name}, key=lambda name: (len(name), name))  # 9 before 10
    return ", ".join(different) if len(different) < 4 else f"{len(different)} different"


def _place(history: History, node: str) -> str:
    return _name(next((one for one in history.nodes if one.id == node), None)) or short_id(node)


def _name(node: NodeRecord | None) -> str:
    return "" if node is None else f"{short_id(node.id)} ({node.host})" if node.host else short_id(node.id)


def _last_failure(history: History, ask_cluster: bool) -> tuple[str, str, list[tuple[str, str]]]:
    """Describe the failure that ended the run, or the last one: its reason, its traceback, and the rank's logs."""
    run = history.runs[-1]
    why, traceback, logs = "", "", []
    if history.failures:
        failure = history.failures[-1]
        logs = [] if failure.cause.rank is None else list(_log_ends(history, failure, ask_cluster))
        traceback = failure.cause.ending.traceback[-LOG_BYTES:].strip()
        if any(traceback in text for _, text in logs):
            traceback = ""
        why = failure.text if traceback or logs else ""
    return run.finish.reason if run.finish is not None and _failed(run) else why, traceback, logs


def _log_ends(history: History, failure: FailureRecord, ask_cluster: bool) -> Iterator[tuple[str, str]]:
    """Yield the names and ends of the rank's logs: those on this machine, or else those that the cluster has."""
    root, cause = Path(history.path).absolute().parent.parent, failure.cause
    run = history.run_at(failure.at)
    folder = Path(rank_folder(str(root), run.spec.run_id, cause.generation, cause.rank or 0))
    # The user has chosen this journal, which may be a colleague's. On another user's Ray, the folder is that user's.
    owners = [os.stat(path).st_uid for path in (history.path, Path(history.path).absolute().parent)]
    opener = functools.partial(shared_folders.opener, owners=owners)
    if ask_cluster and not os.path.isdir(folder):
        from raylaunch.cli.logs import ends_of

        for name, data in ends_of(run.spec.run_id, cause.generation, cause.rank or 0, LOG_LINES).items():
            yield f"{name} of rank {cause.rank}", data[-LOG_BYTES:].decode(errors="replace").strip()
    for name in ("stdout.log", "stderr.log"):
        try:
            if folder.stat().st_mtime < run.began - CLOCK_SECONDS:  # it is of an earlier run with the same id
                continue
            with open(folder / name, "rb", opener=opener) as file:
                file.seek(max(0, file.seek(0, 2) - LOG_BYTES))
                text = file.read(LOG_BYTES).decode(errors="replace").strip()
        except OSError:  # it is on another node, or was removed
            continue
        if text:
            yield str(folder / name), "\n".join(text.splitlines()[-LOG_LINES:])


# -- the rest --------------------------------------------------------------------------------------------------------


def _planned(history: History) -> list[Row]:
    alike: dict[str, list[GenerationRecord]] = defaultdict(list)
    for one in history.generations:
        if one.planned:
            alike[_pattern(one.planned)].append(one)
    rows = []
    for pattern, group in alike.items():
        why = group[0].planned if len({one.planned for one in group}) == 1 else pattern
        rows.append({"reason": why, "times": f"{len(group):,}", "last": _moment(group[-1].ended)})
    return rows


def _nodes(history: History) -> list[Row]:
    """Return the nodes with failures or other events. Those with the most failures come first."""
    rows = []
    for node in history.nodes:
        failures = sum(one.cause.node == node.id for one in history.failures)
        out = [one for one in history.exclusions if one.node == node.id]
        seconds = sum((one.ended or history.ended) - one.began for one in out)
        notes = ["lost"] * node.lost + ["drained"] * node.drained
        if out:
            notes.append(f"excluded for {duration(seconds)}: {out[-1].why}")
        if failures or notes:
            rows.append({"node": _name(node), "failures": str(failures), "notes": "; ".join(notes)})
    return sorted(rows, key=lambda row: -int(row["failures"]))


def _settings(run: RunRecord) -> dict[str, str]:
    """Return the settings, with the names of the arguments of `raylaunch.run`."""
    settings: dict[str, Any] = asdict(run.spec)
    bounds, timeouts, versions = run.spec.bounds, settings.pop("timeouts"), settings.pop("versions")
    for internal in ("run_id", "borrowed", "latest"):
        del settings[internal]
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
    return {name: _value(value) for name, value in settings.items()}


def _value(value: Any) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{name} {_value(item)}" for name, item in value.items()) or NONE
    if isinstance(value, (tuple, list)):
        return ", ".join(map(_value, value)) or NONE
    return NONE if value is None else f"{value:g}" if isinstance(value, float) else str(value)
