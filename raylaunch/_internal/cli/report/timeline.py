"""Describes the HTML report's timeline as a plot (see `plots.py`), for `page.py`.

From the top, the timeline shows the failures, the planned changes, the stages of each generation, and the steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime, tzinfo
from typing import NamedTuple

from raylaunch._internal.cli.report.history import GenerationRecord, History
from raylaunch._internal.cli.report.plots import Json, marks, plot, tooltip
from raylaunch._internal.core.protocol.facts import Stage
from raylaunch._internal.text import duration, plural

#: A longer curve of steps is thinned to about this number of points.
CURVE_POINTS = 10_000


class Bar(NamedTuple):
    """A stage of a generation."""

    stage: Stage
    began: float
    ended: float
    generation: GenerationRecord


def timeline(history: History) -> Json:
    # The whole axis uses the UTC offset of the run's start, so that no hour repeats when daylight saving time ends.
    zone = datetime.fromtimestamp(history.began).astimezone().tzinfo
    generations = history.generations
    max_ranks = max([record.world_size for record in generations if record.formed], default=1)
    steps = _thin(history.curve)
    traces = [
        *(_stage_trace(history, stage, zone=zone, max_ranks=max_ranks) for stage in Stage),
        _gap_trace(history.gaps, zone=zone, max_ranks=max_ranks),
        {
            "uid": "steps",
            "name": "steps",
            "mode": "lines",
            "x": [_date(at, zone) for at, _ in steps],
            "y": [step for _, step in steps],
            "yaxis": "y3",
            "line": {"color": "var(--text)", "width": 1.5},
            "hovertemplate": "step %{y:,}<br>%{x|%d %b, %H:%M:%S}<extra></extra>",
        },
        marks("failure", [(_date(record.at, zone), record.text) for record in history.failures]),
        marks("planned", [(_date(record.ended, zone), record.planned) for record in generations if record.planned]),
    ]
    return plot(
        traces,
        has_legend=True,
        xaxis={
            "type": "date",
            "range": [_date(history.began, zone), _date(history.ended, zone)],
            "title": {"text": f"time ({zone})"},
            "anchor": "free",
            "showgrid": False,
        },
        yaxis={
            "title": {"text": "ranks"},
            "domain": [0.45 if steps else 0, 1],
            "range": [0, 1.2 * max_ranks],  # The marks need room above the bars.
            "tickvals": [0, max_ranks // 2, max_ranks],
            "fixedrange": True,
        },
        yaxis3={"title": {"text": "step"}, "domain": [0, 0.4], "visible": bool(steps)},
    )


def _date(at: float, zone: tzinfo | None) -> str:
    return datetime.fromtimestamp(at, tz=zone).strftime("%Y-%m-%d %H:%M:%S.%f")


def _stage_trace(history: History, stage: Stage, *, zone: tzinfo | None, max_ranks: int) -> Json:
    """Return the bars of a stage. While the ranks train, the height of a bar is the world size."""
    all_bars = [bar for record in history.generations for bar in _bars(record)]
    bars = [bar for bar in all_bars if bar.stage is stage and bar.ended > bar.began]
    return {
        "uid": stage.name.lower(),
        "name": f"{stage.value} <b>{duration(history.spent[stage])}</b>",
        "type": "bar",
        "x": [_date(bar.began, zone) for bar in bars],
        "y": [bar.generation.world_size if stage is Stage.TRAINING else max_ranks for bar in bars],
        "offset": 0,
        "width": [1000 * (bar.ended - bar.began) for bar in bars],  # An axis of dates counts milliseconds.
        # Plotly 7.3 widens an opaque bar to a whole pixel, which would make a short restart look like an hour.
        "marker": {"color": f"var(--{stage.name.lower()})", "opacity": 0.99},
        "hovertext": [tooltip(_describe(bar)) for bar in bars],
        "hoverinfo": "text",
    }


def _gap_trace(gaps: Sequence[tuple[float, float]], *, zone: tzinfo | None, max_ranks: int) -> Json:
    return {
        "uid": "gaps",
        "name": f"between submissions <b>{duration(sum(ended - began for began, ended in gaps))}</b>",
        "type": "bar",
        "x": [_date(began, zone) for began, _ in gaps],
        "y": [max_ranks] * len(gaps),
        "offset": 0,
        "width": [1000 * (ended - began) for began, ended in gaps],
        "marker": {"color": "var(--line)", "opacity": 0.99},
        "hovertext": [f"between submissions for {duration(ended - began)}" for began, ended in gaps],
        "hoverinfo": "text",
    }


def _bars(record: GenerationRecord) -> Iterator[Bar]:
    """Yield a generation's bars. The first stages can alternate, so their bars show only the total durations."""
    began = record.began
    for stage in (Stage.WAITING, Stage.STARTING, Stage.FORMING):
        yield Bar(stage=stage, began=began, ended=began + record.spent[stage], generation=record)
        began += record.spent[stage]
    if record.formed:
        yield Bar(stage=Stage.SETUP, began=record.formed, ended=record.training_began, generation=record)
        yield Bar(stage=Stage.TRAINING, began=record.training_began, ended=record.ended, generation=record)


def _describe(bar: Bar) -> str:
    record = bar.generation
    length = duration(bar.ended - bar.began)
    if bar.stage is not Stage.TRAINING:
        return f"{record.name}: {bar.stage.value} for {length}"
    steps = f", up to step {record.step:,}" if record.step >= 0 else ""
    return f"{record.name}: {plural(record.world_size, 'rank')} for {length}{steps}"


def _thin(curve: Sequence[tuple[float, int]]) -> list[tuple[float, int]]:
    """Return evenly spaced points of the curve of steps, together with its ends and the points around each restart."""
    stride = len(curve) // CURVE_POINTS + 1
    kept = []
    for index, (at, step) in enumerate(curve):
        is_rising = 0 < index < len(curve) - 1 and curve[index - 1][1] < step < curve[index + 1][1]
        if index % stride == 0 or not is_rising:
            kept.append((at, step))
    return kept
