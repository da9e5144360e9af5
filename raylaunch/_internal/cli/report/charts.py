"""Describes the HTML report's charts as plots (see `plots.py`), for `page.py`.

Each chart shows a metric, with marks for failures and planned changes.
A *position* is a value on the horizontal axis. It is a step or, for a metric without steps, the number of a report.
"""

from __future__ import annotations

import itertools
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from raylaunch._internal.cli.report.history import FailureRecord, GenerationRecord, History
from raylaunch._internal.cli.report.plots import Json, marks, plot, tooltip
from raylaunch._internal.plugins.reports.curves import Curve, Point
from raylaunch._internal.text import plural

#: In a chart with at most this many marks, each mark has a label and a vertical line.
MAX_LABELED_MARKS = 8
#: A curve with at most this many points has a dot at each point.
MAX_DOTTED_POINTS = 40
#: Drawn values are clipped to this magnitude, so that their differences can't overflow.
LARGEST_VALUE = 1e300


@dataclass(frozen=True)
class Interruption:
    """A failure or a planned change, which has ended a generation."""

    #: "failure" or "planned", which are keys of `plots.MARKERS`.
    kind: str
    label: str
    tooltip: str
    #: The last position that the generation is known to have reached.
    position: int


@dataclass(frozen=True)
class Chart:
    """A metric's plot, and the facts for its caption."""

    curve: Curve
    unit: str
    latest: str
    has_spread: bool
    non_finite_count: int
    plot: Json


@dataclass(frozen=True)
class Section:
    """The metrics of one run."""

    charts: list[Chart]
    #: The names and last values of the metrics that aren't numbers, or were reported at only one position.
    values: list[tuple[str, str]]


def metrics_section(history: History) -> Section | None:
    """Return the section about the run's metrics, or None if the run has reported none."""
    metrics = history.metrics
    if not (metrics.curves or metrics.texts):
        return None
    step_points = [point for curve in metrics.curves.values() if curve.has_steps for point in _all_points(curve)]
    charts = []
    values = []
    # The first chart is drawn largest, so put the loss first.
    for curve in sorted(metrics.curves.values(), key=lambda curve: "loss" not in curve.name.lower()):
        points = _all_points(curve)
        has_one_position = min(point.first for point in points) == max(point.last for point in points)
        if has_one_position:
            values.append((curve.name, _describe_value(curve.latest)))
        else:
            charts.append(_chart(history, curve, axis_points=step_points if curve.has_steps else points))
    values.extend(metrics.texts.items())
    return Section(charts=charts, values=values)


def _chart(history: History, curve: Curve, *, axis_points: Sequence[Point]) -> Chart:
    """Return a curve's chart. The horizontal axis spans `axis_points`, so that all charts can show the same steps."""
    unit = "step" if curve.has_steps else "report"
    points = _all_points(curve)
    final_points, discarded = _split_at_rollbacks(curve)
    interruptions = _interruptions(history, curve)
    non_finite = [
        (_center(point), f"{unit} {_describe_positions(point)}: {point.non_finite:,} NaN or infinite")
        for point in points
        if point.non_finite
    ]
    traces = [
        _repeated_columns(discarded),
        _line(discarded, name="discarded", color="var(--bad)", unit=unit),
        _line([final_points], name="mean", color="var(--training)", unit=unit),
        marks("non-finite", non_finite),
        _interruption_marks(interruptions, kind="failure", unit=unit),
        _interruption_marks(interruptions, kind="planned", unit=unit),
    ]
    ends = [min(point.first for point in axis_points), max(point.last for point in axis_points)]
    return Chart(
        curve=curve,
        unit=unit,
        latest=_describe_value(curve.latest),
        has_spread=any(point.low < point.high for point in points),
        non_finite_count=sum(point.non_finite for point in points),
        plot=plot(
            traces,
            xaxis={"autorangeoptions": {"include": ends}, "showgrid": False},
            xaxis2=_label_axis(interruptions),
            yaxis={
                "type": _axis_type(points),
                "exponentformat": "e",
                "minorloglabels": "complete",
                "nticks": 6,
                "visible": any(point.finite for point in points),
            },
        ),
    )


def _axis_type(points: Sequence[Point]) -> str:
    """Choose a logarithmic axis if a linear axis would press most of the curve against its lower edge."""
    low = min((point.low for point in points if point.finite), default=0.0)
    high = max((point.high for point in points if point.finite), default=0.0)
    median = statistics.median_low([point.mean for point in points if point.finite] or [0.0])
    is_logarithmic = low > 1 / LARGEST_VALUE and high > 20 * low and high > 10 * median
    return "log" if is_logarithmic else "linear"


def _line(branches: Sequence[Sequence[Point]], *, name: str, color: str, unit: str) -> Json:
    """Return a line through the means. Error bars show the lowest and highest values, so that no spike is hidden."""
    points: list[Point | None] = []  # Plotly leaves a gap at None.
    for branch in branches:
        points.extend(point if point.finite else None for point in branch)
        points.append(None)
    is_short = len(points) <= MAX_DOTTED_POINTS
    has_gaps = None in points[:-1]  # A point between two gaps is invisible without a dot.
    return {
        "uid": name,
        "mode": "lines+markers" if is_short or has_gaps else "lines",
        "x": [None if point is None else _center(point) for point in points],
        "y": [None if point is None else _clip(point.mean) for point in points],
        "error_y": {
            "array": [None if point is None else _clip(point.high) - _clip(point.mean) for point in points],
            "arrayminus": [None if point is None else _clip(point.mean) - _clip(point.low) for point in points],
            "color": "var(--setup)",
            "width": 0,
        },
        "line": {"color": color, "width": 1.5},
        "marker": {"size": 5 if is_short else 2},
        "hovertext": [
            None if point is None else f"{unit} {_describe_positions(point)}<br>{_describe_mean(point)}"
            for point in points
        ],
        "hoverinfo": "text",
    }


def _clip(value: float) -> float:
    if abs(value) < 1 / LARGEST_VALUE:  # Plotly 7.3 fails to compute an axis for the smallest floats.
        return 0.0
    return min(max(value, -LARGEST_VALUE), LARGEST_VALUE)


def _repeated_columns(discarded: Sequence[Sequence[Point]]) -> Json:
    return {
        "uid": "repeated",
        "type": "bar",
        "x": [branch[0].first for branch in discarded],
        "y": [1] * len(discarded),
        "yaxis": "y2",
        "offset": 0,
        "width": [branch[-1].last + 1 - branch[0].first for branch in discarded],
        "marker": {"color": "var(--bad)", "opacity": 0.1},
        "hoverinfo": "skip",
    }


def _describe_positions(point: Point) -> str:
    return f"{point.first:,}" if point.first == point.last else f"{point.first:,} to {point.last:,}"


def _describe_mean(point: Point) -> str:
    return f"<b>{point.mean:,.7g}</b>" + (f" ({point.low:,.7g} to {point.high:,.7g})" if point.low < point.high else "")


def _describe_value(point: Point) -> str:
    if point.non_finite:
        return "not finite"
    is_count = point.mean.is_integer() and abs(point.mean) < 1e15
    return f"{point.mean:,.0f}" if is_count or 1e4 <= abs(point.mean) < 1e15 else f"{point.mean:.4g}"


# -- the points ------------------------------------------------------------------------------------------------------


def _all_points(curve: Curve) -> list[Point]:
    return [point for segment in curve.segments.values() for point in segment.values()]


def _center(point: Point) -> float:
    return (point.first + point.last) / 2


def _split_at_rollbacks(curve: Curve) -> tuple[list[Point], list[list[Point]]]:
    """Return the points that remain valid, and the branches that rollbacks have discarded.

    When a generation resumes from an earlier step, the older points from that step onward become a discarded branch.
    """
    final_points: list[Point] = []
    discarded = []
    for _, segment in sorted(curve.segments.items()):
        points = [point for _, point in sorted(segment.items())]
        repeated = [point for point in final_points if point.first >= points[0].first]
        if repeated:
            del final_points[-len(repeated) :]
            discarded.append(repeated)
        final_points.extend(points)
    return final_points, discarded


# -- the marks -------------------------------------------------------------------------------------------------------


def _interruptions(history: History, curve: Curve) -> list[Interruption]:
    """Return the failures and the planned changes of a run, except those without a known position on the curve."""
    failures: dict[int, list[FailureRecord]] = {}
    for failure in history.failures:
        failures.setdefault(failure.generation, []).append(failure)

    # All charts over steps share their axis, so they must mark a failure at the same step.
    curves = [item for item in history.metrics.curves.values() if item.has_steps] if curve.has_steps else [curve]
    interruptions = []
    position = None
    for generation, successor in itertools.zip_longest(history.generations, history.generations[1:]):
        # If a generation failed before its first step, place its mark at the previous generation's last position.
        position = max(_reached_positions(generation, curves), default=position)
        if not generation.formed or position is None:
            continue
        for failure in failures.get(generation.number, []):
            label = _describe_failure(failure)
            interruptions.append(Interruption(kind="failure", label=label, tooltip=failure.text, position=position))
        if generation.planned:
            label = _describe_change(generation, successor)
            interruptions.append(
                Interruption(kind="planned", label=label, tooltip=generation.planned, position=position)
            )
    return interruptions


def _reached_positions(generation: GenerationRecord, curves: Sequence[Curve]) -> list[int]:
    """Return the positions of a generation. The journal may know a later step than the curves, if reports are rare."""
    positions = [point.last for curve in curves for point in curve.segments.get(generation.number, {}).values()]
    if curves[0].has_steps and generation.step >= 0:
        positions.append(generation.step)
    return positions


def _describe_failure(failure: FailureRecord) -> str:
    if failure.is_node_lost:
        return "node lost"
    return "failure" if failure.rank is None else f"rank {failure.rank} failed"


def _describe_change(before: GenerationRecord, after: GenerationRecord | None) -> str:
    if after is None or not after.formed or after.world_size == before.world_size:
        return "planned restart"
    verb = "grew" if after.world_size > before.world_size else "shrank"
    return f"{verb} to {plural(after.world_size, 'rank')}"


def _interruption_marks(interruptions: Sequence[Interruption], *, kind: str, unit: str) -> Json:
    """Return the marks for one kind of interruption. Marks can cover each other, so a tooltip includes their count."""
    counts = Counter(item.position for item in interruptions if item.kind == kind)
    events = [
        (item.position, f"{plural(counts[item.position], 'interruption')} at {unit} {item.position:,}: {item.tooltip}")
        for item in interruptions
        if item.kind == kind
    ]
    return marks(kind, events) | {"xaxis": "x2"}


def _label_axis(interruptions: Sequence[Interruption]) -> Json:
    """Return an axis above the chart, whose ticks name the interruptions. Plotly tilts labels that would overlap."""
    failures_last = sorted(interruptions, key=lambda item: (item.position, item.kind == "failure"))
    labels = {interruption.position: interruption.label for interruption in failures_last}
    return {
        "visible": 0 < len(labels) <= MAX_LABELED_MARKS,
        "overlaying": "x",
        "matches": "x",
        "side": "top",
        "tickvals": list(labels),
        "ticktext": [tooltip(label) for label in labels.values()],
        "gridcolor": "var(--starting)",
        "griddash": "3px,3px",
    }
