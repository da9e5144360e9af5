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
from raylaunch._internal.cli.report.plots import Json, marks, plot
from raylaunch._internal.plugins.reports.curves import Curve, Point, Summary
from raylaunch._internal.text import plural
from raylaunch.errors import EndKind

#: In a chart with at most this many marks, each mark has a label and a vertical line.
MAX_LABELED_MARKS = 8
#: A curve with at most this many points has a dot at each point.
MAX_DOTTED_POINTS = 40


@dataclass(frozen=True)
class Interruption:
    """A failure or a planned change, which has ended a generation."""

    generation: int
    #: "failure" or "planned", which are keys of `plots.MARKERS`.
    kind: str
    label: str
    tooltip: str
    #: The last step that the generation is known to have reached, or None.
    step: int | None


@dataclass(frozen=True)
class Chart:
    """A metric's plot, and the facts for its caption."""

    curve: Curve
    unit: str
    latest: str
    non_finite_count: int
    plot: Json


@dataclass(frozen=True)
class Section:
    """The metrics of one run."""

    charts: list[Chart]
    #: The names and last values of the metrics that aren't numbers, or were reported at only one position.
    values: list[tuple[str, str]]
    metrics: Summary


def metrics_section(history: History) -> Section | None:
    """Return the section about the run's metrics, or None if the run has reported none."""
    metrics = history.metrics
    if not (metrics.curves or metrics.texts):
        return None
    interruptions = _interruptions(history, metrics)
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
            charts.append(_chart(curve, interruptions, axis_points=step_points if curve.has_steps else points))
    values.extend(metrics.texts.items())
    return Section(charts=charts, values=values, metrics=metrics)


def _chart(curve: Curve, interruptions: Sequence[Interruption], *, axis_points: Sequence[Point]) -> Chart:
    """Return a curve's chart. The horizontal axis spans `axis_points`, so that all charts can show the same steps."""
    unit = "step" if curve.has_steps else "report"
    points = _all_points(curve)
    final_points, discarded = _split_at_rollbacks(curve)
    placements = _locate_interruptions(interruptions, curve)
    non_finite = [
        (_center(point), f"{unit} {_describe_positions(point)}: {point.non_finite:,} NaN or infinite")
        for point in points
        if point.non_finite
    ]
    traces = [
        _band(final_points),
        _repeated_columns(discarded),
        _line(discarded, name="discarded", color="var(--bad)", unit=unit),
        _line([final_points], name="mean", color="var(--training)", unit=unit),
        marks("non-finite", non_finite),
        _interruption_marks(placements, kind="failure", unit=unit),
        _interruption_marks(placements, kind="planned", unit=unit),
    ]
    ends = [min(point.first for point in axis_points), max(point.last for point in axis_points)]
    return Chart(
        curve=curve,
        unit=unit,
        latest=_describe_value(curve.latest),
        non_finite_count=sum(point.non_finite for point in points),
        plot=plot(
            traces,
            xaxis={"autorangeoptions": {"include": ends}, "showgrid": False},
            xaxis2=_label_axis(placements),
            yaxis={"type": _axis_type(points), "exponentformat": "e", "minorloglabels": "complete", "nticks": 6},
        ),
    )


def _axis_type(points: Sequence[Point]) -> str:
    """Choose a logarithmic axis if a linear axis would press most of the curve against its lower edge."""
    low = min((point.low for point in points if point.finite), default=0.0)
    high = max((point.high for point in points if point.finite), default=0.0)
    median = statistics.median_low([point.mean for point in points if point.finite] or [0.0])
    is_logarithmic = low > 0 and high > 20 * low and high > 10 * median
    return "log" if is_logarithmic else "linear"


def _line(branches: Sequence[Sequence[Point]], *, name: str, color: str, unit: str) -> Json:
    """Return a line through the means, which has a gap after each branch and wherever no value is finite."""
    stretches = [stretch for branch in branches for stretch in _finite_stretches(branch)]
    points = [point for stretch in stretches for point in (*stretch, None)]  # Plotly leaves a gap at None.
    is_short = sum(map(len, branches)) <= MAX_DOTTED_POINTS
    has_isolated_point = any(len(stretch) == 1 for stretch in stretches)
    return {
        "name": name,
        "mode": "lines+markers" if is_short or has_isolated_point else "lines",
        "x": [point and _center(point) for point in points],
        "y": [point and point.mean for point in points],
        "line": {"color": color, "width": 1.5},
        "marker": {"size": 5 if is_short else 3},
        "hovertext": [point and f"{unit} {_describe_positions(point)}<br>{_describe_mean(point)}" for point in points],
        "hoverinfo": "text",
    }


def _band(points: Sequence[Point]) -> Json:
    """Return the area between the lowest and the highest values, which shows the spikes that a mean hides."""
    outline: list[tuple[float | None, float | None]] = []
    if any(point.low < point.high for point in points):
        for stretch in _finite_stretches(points):
            upper_edge = [(_center(point), point.high) for point in stretch]
            lower_edge = [(_center(point), point.low) for point in reversed(stretch)]
            outline.extend([*upper_edge, *lower_edge, (None, None)])
    return {
        "name": "band",
        "mode": "lines",
        "x": [x for x, _ in outline],
        "y": [y for _, y in outline],
        "fill": "toself",
        "fillcolor": "var(--setup)",
        "line": {"color": "var(--setup)", "width": 1},
        "hoveron": "points",
        "hovertemplate": "%{y:,.7~g} near %{x:,.0f}<extra></extra>",
    }


def _repeated_columns(discarded: Sequence[Sequence[Point]]) -> Json:
    return {
        "name": "repeated",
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


def _last_point(curve: Curve, generation: int) -> Point | None:
    segment = curve.segments.get(generation)
    return segment[max(segment)] if segment else None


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


def _finite_stretches(points: Sequence[Point]) -> list[list[Point]]:
    """Split a line where it has no finite value."""
    groups = itertools.groupby(points, key=lambda point: point.finite > 0)
    return [list(group) for is_finite, group in groups if is_finite]


# -- the marks -------------------------------------------------------------------------------------------------------


def _interruptions(history: History, metrics: Summary) -> list[Interruption]:
    """Return the failures and the planned changes of a run, in their order."""
    failures: dict[int, list[FailureRecord]] = {}
    for failure in history.failures:
        failures.setdefault(failure.generation, []).append(failure)

    interruptions = []
    step = None
    for generation, successor in itertools.zip_longest(history.generations, history.generations[1:]):
        if not generation.formed:
            continue
        # If a generation failed before its first step, place its mark at the previous generation's last step.
        step = _last_step(generation, metrics, default=step)
        for failure in failures.get(generation.number, []):
            label = _describe_failure(failure)
            interruptions.append(
                Interruption(generation.number, kind="failure", label=label, tooltip=failure.text, step=step)
            )
        if generation.planned:
            label = _describe_change(generation, successor)
            interruptions.append(
                Interruption(generation.number, kind="planned", label=label, tooltip=generation.planned, step=step)
            )
    return interruptions


def _last_step(generation: GenerationRecord, metrics: Summary, *, default: int | None) -> int | None:
    """Return a generation's last step. The journal may know a later step than the metrics, if reports are rare."""
    ends = [_last_point(curve, generation.number) for curve in metrics.curves.values() if curve.has_steps]
    step = max([generation.step, *(point.last for point in ends if point is not None)])
    return step if step >= 0 else default


def _describe_failure(failure: FailureRecord) -> str:
    if failure.cause.ending.kind is EndKind.NODE_LOST:
        return "node lost"
    return "failure" if failure.cause.rank is None else f"rank {failure.cause.rank} failed"


def _describe_change(before: GenerationRecord, after: GenerationRecord | None) -> str:
    if after is None or not after.formed or after.world_size == before.world_size:
        return "planned restart"
    verb = "grew" if after.world_size > before.world_size else "shrank"
    return f"{verb} to {plural(after.world_size, 'rank')}"


def _locate_interruptions(interruptions: Sequence[Interruption], curve: Curve) -> list[tuple[Interruption, int]]:
    """Return the interruptions with their positions on a curve. Those without a known position are left out."""
    placements = []
    position = None
    for interruption in interruptions:
        if curve.has_steps:
            position = interruption.step
        elif (end := _last_point(curve, interruption.generation)) is not None:
            position = end.last
        if position is not None:
            placements.append((interruption, position))
    return placements


def _interruption_marks(placements: Sequence[tuple[Interruption, int]], *, kind: str, unit: str) -> Json:
    """Return the marks for one kind of interruption. Marks can cover each other, so a tooltip includes their count."""
    counts = Counter(position for interruption, position in placements if interruption.kind == kind)
    events = [
        (position, f"{plural(counts[position], 'interruption')} at {unit} {position:,}: {interruption.tooltip}")
        for interruption, position in placements
        if interruption.kind == kind
    ]
    return marks(kind, events) | {"xaxis": "x2"}


def _label_axis(placements: Sequence[tuple[Interruption, int]]) -> Json:
    """Return an axis above the chart, whose ticks name the interruptions. Plotly tilts labels that would overlap."""
    labels = {position: interruption.label for interruption, position in placements}
    return {
        "visible": 0 < len(labels) <= MAX_LABELED_MARKS,
        "overlaying": "x",
        "matches": "x",
        "side": "top",
        "tickvals": list(labels),
        "ticktext": list(labels.values()),
        "gridcolor": "var(--starting)",
        "griddash": "3px,3px",
    }
