"""Renders the HTML report of `raylaunch report`, a single page that loads nothing from the network.

The page embeds Plotly's script, which has about 5 MB. If Plotly isn't installed, the page has no charts.
This module computes the contents; the markup is in `templates/`.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any

import jinja2

from raylaunch._internal.cli.report import charts, old_formats
from raylaunch._internal.cli.report.history import FailureRecord, GenerationRecord, History, Submission
from raylaunch._internal.cli.report.plots import plotly_script
from raylaunch._internal.cli.report.timeline import timeline
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.core.protocol.facts import Saved
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.masking import find_secrets, fingerprints, without_secrets, without_url_passwords
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.shared_options import SharedOptions
from raylaunch._internal.plugins.reports.curves import MAX_CURVES, MAX_NAME_LENGTH
from raylaunch._internal.text import describe_recovery_parts, duration, printable, short_id, shorten
from raylaunch._result import Costs, Recovery

#: The placeholders for absent and for unknown values.
NONE = "-"
UNKNOWN = "unknown"
#: Maximum length of a failure's text.
TEXT_LENGTH = 240
#: The maximum number of lines and bytes that are shown from the end of a rank's log.
LOG_LINES = 24
LOG_BYTES = 6000

#: The cells of a table's row, by the names of the columns.
Row = dict[str, Any]
#: A key figure at the top of the page consists of a name, a value and a note.
Figure = tuple[str, str, str]

#: The CSS class and the name of each outcome that is not a failure. The key None stands for an unfinished run.
_NON_FAILURE_STATES = {
    None: ("open", "No end recorded"),
    Outcome.SUCCEEDED: ("good", "Finished"),
    Outcome.STOPPED: ("open", "Stopped"),
}


def page(history: History, *, ask_cluster: bool = False, activity: str | None = None) -> str:
    """Return the report as HTML.

    With `ask_cluster`, the last failed rank's log is fetched from its node. `activity` is the state in the status of a
    run whose latest journal has no end.
    """
    run = history.run
    templates = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).with_name("templates")),
        autoescape=True,
        # The journal masks only the workers' errors. Markup, such as Plotly's script, is a subclass of `str`.
        finalize=lambda value: without_url_passwords(value) if type(value) is str else value,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    templates.filters.update(duration=duration, moment=_format_time, thousands="{:,}".format)
    state_class, state = _state(run, activity)
    world_sizes = sorted({record.world_size for record in history.generations if record.formed})
    reason, traceback, logs = _last_failure(history, ask_cluster)
    return templates.get_template("report.html.jinja").render(
        history=history,
        state_class=state_class,
        state=state,
        is_state_known=run.finish is not None or activity is not None,
        failed=_has_failed(run),
        submissions=_submission_rows(history),
        figures=_figures(history, world_sizes),
        section=charts.metrics_section(history),
        max_curves=MAX_CURVES,
        max_name_length=MAX_NAME_LENGTH,
        timeline=timeline(history),
        plotly_script=plotly_script(),
        failures=_failure_rows(history),
        text_length=TEXT_LENGTH,
        reason=reason,
        traceback=traceback,
        logs=logs,
        planned=_planned_change_rows(history),
        warnings=_warning_rows(history),
        nodes=_node_rows(history),
        settings=_settings(run),
    )


def _has_failed(run: Submission) -> bool:
    return run.finish is not None and run.finish.outcome not in _NON_FAILURE_STATES


def _state(run: Submission, activity: str | None) -> tuple[str, str]:
    """Return the state's CSS class and its name."""
    if activity == "died":
        return "bad", "The driver died"
    if activity is not None:
        return "open", activity.capitalize() if activity in (
            "finished",
            "failed",
            "stopped",
        ) else f"Active ({activity})"
    return _NON_FAILURE_STATES.get(None if run.finish is None else run.finish.outcome, ("bad", "Failed"))


def _submission_rows(history: History) -> list[Row]:
    waits = [NONE, *(duration(ended - began) for began, ended in history.gaps)]
    return [
        {
            "submission": str(number),
            "gap before": wait,
            "started": _format_time(run.began),
            "ran for": duration(run.ended - run.began),
            "steps": UNKNOWN if run.step < 0 else f"{run.loaded or 0:,} to {run.step:,}",
            "outcome": _state(run, None)[1],
            "reason": shorten(run.finish.reason, TEXT_LENGTH) if run.finish and _has_failed(run) else "",
        }
        for number, (run, wait) in enumerate(zip(history.submissions, waits, strict=True), 1)
    ]


def _figures(history: History, sizes: Sequence[int]) -> list[Figure]:
    """Return the key figures. `sizes` contains the world sizes that occurred, in ascending order."""
    run = next((run for run in reversed(history.submissions) if run.loaded is not None), history.run)
    costs = history.costs
    allowed = f"{_format_range(run.options['num_workers'])} allowed" if run.options else ""
    gaps = f"{duration(sum(ended - began for began, ended in history.gaps))} between them"
    return [
        _goodput_figure(costs),
        ("step", f"{run.step:,}" if run.step >= 0 else UNKNOWN, f"of {run.total_steps:,}" if run.total_steps else ""),
        ("ranks", NONE if not sizes else _format_range(sizes), allowed),
        _recoveries_figure(costs),
        _repeated_steps_figure(costs),
        ("generations", f"{len([record for record in history.generations if record.formed]):,}", ""),
        *([("submissions", f"{len(history.submissions):,}", gaps)] if history.gaps else []),
        *([] if run.saved is None else _saved_figures(run.saved)),
    ]


def _goodput_figure(costs: Costs) -> Figure:
    if costs.goodput is None:
        return "goodput", UNKNOWN, ""
    return "goodput", f"{100 * costs.goodput:.1f} %", "spent on new steps"


def _recoveries_figure(costs: Costs) -> Figure:
    qualifier = "at least " if costs.setup_seconds is None else ""
    parts = describe_recovery_parts(costs.reforming_seconds, costs.setup_seconds)
    note = f"took {qualifier}{duration(costs.recovery_seconds)}: {parts}"
    return "recoveries", f"{costs.recovery_count:,}", note if costs.recovery_count else ""


def _repeated_steps_figure(costs: Costs) -> Figure:
    if costs.goodput is None:
        return "repeated steps", UNKNOWN, ""
    return "repeated steps", f"{costs.repeated_steps or 0:,}", f"took {duration(costs.repeated_seconds or 0.0)}"


def _saved_figures(saved: Saved) -> list[Figure]:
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


def _format_range(sizes: Sequence[int]) -> str:
    return f"{sizes[0]}" if sizes[0] == sizes[-1] else f"{sizes[0]} to {sizes[-1]}"


def _format_time(at: float) -> str:
    return time.strftime("%d %b %Y, %H:%M:%S %Z", time.localtime(at))


# -- failures --------------------------------------------------------------------------------------------------------


def _failure_rows(history: History) -> list[Row]:
    """Return a table row for each distinct cause of failure, with the most frequent cause first."""
    groups: dict[str, list[FailureRecord]] = defaultdict(list)
    for failure in history.failures:
        groups[_mask_numbers(_describe_cause(failure))].append(failure)
    return [
        {
            "cause": (_describe_cause(group[-1]), group),
            "rank": _summarize_names([_describe_rank(record) for record in group]),
            "node": _summarize_names([_node_name(history, record.node) for record in group]),
            **_cost_cells([recovery for record in group for recovery in record.recoveries]),
        }
        for group in sorted(groups.values(), key=lambda group: -len(group))
    ]


def _cost_cells(recoveries: Sequence[Recovery]) -> Row:
    """Return the cells with the costs of some recoveries. Sums leave out what isn't known."""
    setups = [record.setup_seconds for record in recoveries if record.setup_seconds is not None]
    repeated = [record.repeated_steps for record in recoveries if record.repeated_steps is not None]
    qualifier = "at least " if len(setups) < len(recoveries) else ""
    cells = {
        "no training for": qualifier + duration(sum(record.total_seconds for record in recoveries)),
        "re-forming": duration(sum(record.reforming_seconds for record in recoveries)),
        "set-up": f"{qualifier}{duration(sum(setups))}" if setups else UNKNOWN,
        "steps repeated": f"{sum(repeated):,}" if repeated else UNKNOWN,
    }
    return cells if recoveries else dict.fromkeys(cells, NONE)


def _mask_numbers(text: str) -> str:
    """Return a text without its numbers and node ids, to find texts that report the same problem."""
    return re.sub(r"\b[0-9a-f]{8}\b|\d+", "…", text)


def _describe_cause(failure: FailureRecord) -> str:
    return "the node was lost" if failure.is_node_lost else shorten(failure.cause, TEXT_LENGTH)


def _describe_rank(failure: FailureRecord) -> str:
    if failure.is_node_lost:
        return "all on the node"
    return NONE if failure.rank is None else str(failure.rank)


def _summarize_names(names: list[str]) -> str:
    different = sorted({name for name in names if name}, key=lambda name: (len(name), name))  # 9 before 10
    return ", ".join(different) if len(different) < 4 else f"{len(different)} different"


def _node_name(history: History, node: str) -> str:
    known = history.nodes.get(node)
    if known is None:
        return short_id(node)
    return f"{known.name} ({known.address})" if known.address else known.name


def _last_failure(history: History, ask_cluster: bool) -> tuple[str, str, list[tuple[str, str]]]:
    """Describe the failure that ended the run, or the last failure: its reason, its traceback, and the rank's logs."""
    run = history.run
    reason = ""
    traceback = ""
    logs = []
    # An earlier submission's failure doesn't explain why the latest submission has failed.
    if history.failures and (history.failures[-1].submission is run or not _has_failed(run)):
        failure = history.failures[-1]
        logs = [] if failure.rank is None else _masked_log_tails(failure, ask_cluster and failure.submission is run)
        traceback = failure.traceback[-LOG_BYTES:].strip()
        if any(traceback in text for _, text in logs):
            traceback = ""
        reason = failure.text if traceback or logs else ""
    if run.finish is not None and _has_failed(run):
        reason = run.finish.reason
    return reason, traceback, logs


def _masked_log_tails(failure: FailureRecord, ask_cluster: bool) -> list[tuple[str, str]]:
    """Return `_log_tails` without the run's secrets, or an explanation if this process doesn't know the secrets."""
    secrets = find_secrets(os.environ)
    unknown_secrets = set(failure.submission.header.secrets).difference(fingerprints(secrets))
    if unknown_secrets:
        names = ", ".join(sorted({fingerprint.rpartition(":")[0] for fingerprint in unknown_secrets}))
        explanation = (
            f"The logs are omitted, because they may contain the run's values of {names}.\n"
            "If you run `raylaunch report` with the same values, it masks them and includes the logs."
        )
        return [(f"the logs of rank {failure.rank}", explanation)]
    return [(name, without_secrets(text, secrets)) for name, text in _log_tails(failure, ask_cluster)]


def _log_tails(failure: FailureRecord, ask_cluster: bool) -> Iterator[tuple[str, str]]:
    """Yield the name and the last lines of each log of the failed rank, from this machine or else from the cluster."""
    run = failure.submission
    journal = Path(run.path).resolve()
    directory = journal.parent / f"generation_{failure.rank_generation}" / str(failure.rank)
    # The journal and its directory may belong to other users. Trust their files, because the user chose this journal.
    owners = [os.stat(path).st_uid for path in (journal, journal.parent)]
    if ask_cluster and not os.path.isdir(directory):
        from raylaunch._internal.cli.logs import fetch_log_tails

        tails = fetch_log_tails(str(journal), failure.rank_generation, failure.rank or 0, LOG_LINES)
        for name, data in tails.items():
            yield f"{name} of rank {failure.rank}", _last_lines(data[-LOG_BYTES:].decode(errors="replace"))
    if run.header.format is None and not old_formats.owns_logs(journal, directory, began=run.began):
        return
    for name in ("stdout.log", "stderr.log"):
        text = _last_lines(shared_folders.read_tail(directory / name, max_bytes=LOG_BYTES, owners=owners))
        # If the rank ran in a terminal, one log contains both streams, and the other log is a link.
        if text and not os.path.islink(directory / name):
            yield str(directory / name), text


def _last_lines(log: str) -> str:
    lines = log.strip().splitlines()
    return printable("\n".join(lines[-LOG_LINES:]))


# -- the rest --------------------------------------------------------------------------------------------------------


def _planned_change_rows(history: History) -> list[Row]:
    groups: dict[str, list[GenerationRecord]] = defaultdict(list)
    for record in history.generations:
        if record.planned:
            groups[_mask_numbers(record.planned)].append(record)
    rows = []
    for pattern, group in groups.items():
        reason = group[0].planned if len({record.planned for record in group}) == 1 else pattern
        rows.append({"reason": reason, "times": f"{len(group):,}", "last": _format_time(group[-1].ended)})
    return rows


def _warning_rows(history: History) -> list[Row]:
    """Return the latest warning of each kind, in the order of the kinds' first appearance."""
    groups = defaultdict(list)
    for warning in history.warnings:
        groups[_mask_numbers(warning.text)].append(warning)
    return [
        {"message": group[-1].text, "times": f"{len(group):,}", "last": _format_time(group[-1].at)}
        for group in groups.values()
    ]


def _node_rows(history: History) -> list[Row]:
    """Return the nodes with failures or other events. Those with the most failures come first."""
    rows = []
    for node in history.nodes.values():
        failures = sum(record.node == node.node for record in history.failures)
        exclusions = [record for record in history.exclusions if record.node == node.node]
        seconds = sum((record.ended or history.ended) - record.began for record in exclusions)
        notes = []
        if node.lost:
            notes.append("lost")
        if node.draining:
            notes.append("drained")
        if exclusions:
            notes.append(f"excluded for {duration(seconds)}: {exclusions[-1].reason}")
        if failures or notes:
            rows.append({"node": _node_name(history, node.node), "failures": str(failures), "notes": "; ".join(notes)})
    return sorted(rows, key=lambda row: -int(row["failures"]))


def _settings(run: Submission) -> dict[str, str]:
    """Return the command, the size, the resources, the restarts, the versions, and the options that aren't default."""
    options = run.options
    if not options:
        return {}
    default_spec = Options(use_gpu=options["use_gpu"], num_workers=tuple(options["num_workers"])).spec(run.header.run)
    defaults = json.loads(json.dumps(asdict(default_spec)))
    names = [option.name for option in fields(SharedOptions) if option.name not in ("max_restarts", "timeouts")]
    identity = {} if run.identity is None else {"command": run.identity.command, "commit": run.identity.commit or None}
    settings = {
        **identity,
        "num_workers": _format_range(options["num_workers"]),
        "resources_per_worker": options["resources_per_worker"],
        "max_restarts": "default" if options.get("has_default_restarts") else options["max_restarts"],
        **{name: options[name] for name in names if name in options and options[name] != defaults[name]},
        **{
            f"timeouts.{name}": f"{value:g} s" if isinstance(value, float) else value
            for name, value in options["timeouts"].items()
            if value != defaults["timeouts"].get(name)
        },
        **options["versions"],
    }
    return {name: _format_value(value) for name, value in settings.items()}


def _format_value(value: Any) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{name} {_format_value(item)}" for name, item in value.items()) or NONE
    if isinstance(value, (tuple, list)):
        return ", ".join(map(_format_value, value)) or NONE
    if value is None:
        return NONE
    return f"{value:g}" if isinstance(value, float) else str(value)
