"""Summarizes the metrics from `Context.report` in a bounded amount of memory and disk space.

The driver adds each report to the summary (`driver_curves.py`), and `raylaunch report` draws the summary
(`cli/report/charts.py`). Each numeric metric has a curve. A *position* on a curve is the report's step. If the report
has no step, the position is the number of times that the rank has reported the metric.

A curve has one segment for each generation, because a generation may repeat the steps of an earlier generation. A point
of a segment summarizes the values of all ranks in a range of positions. When a curve has too many points, the width of
these ranges is doubled. A point keeps its lowest and highest value, so a spike is never lost.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import astuple, dataclass, field, replace
from pathlib import Path
from typing import Any

from raylaunch._result import Report

#: The limits of a summary. They keep its file below 2 MB.
MAX_CURVES = 32
MAX_POINTS = 600
MAX_SEGMENTS = 100
MAX_TEXTS = 32
MAX_NAME_LENGTH = 120
MAX_TEXT_LENGTH = 120


@dataclass
class Point:
    """Statistics of the values that were reported at the positions from `first` to `last`, inclusive.

    `finite` and `non_finite` count the values. `mean`, `low` and `high` describe only the finite values.
    """

    first: int
    last: int
    finite: int = 0
    non_finite: int = 0
    mean: float = 0.0
    low: float = 0.0
    high: float = 0.0

    @classmethod
    def from_value(cls, position: int, value: float) -> Point:
        if not math.isfinite(value):
            return cls(first=position, last=position, non_finite=1)
        return cls(first=position, last=position, finite=1, mean=value, low=value, high=value)

    def shifted(self, positions: int) -> Point:
        return replace(self, first=self.first + positions, last=self.last + positions)

    def merge(self, point: Point) -> None:
        self.first = min(self.first, point.first)
        self.last = max(self.last, point.last)
        self.non_finite += point.non_finite
        if not point.finite:
            return
        self.low = min(self.low, point.low) if self.finite else point.low
        self.high = max(self.high, point.high) if self.finite else point.high
        self.finite += point.finite
        weight = point.finite / self.finite
        # Use a weighted mean, because a sum could overflow. Clamping keeps rounding errors out of a constant metric.
        mean = self.mean * (1 - weight) + point.mean * weight
        self.mean = min(max(mean, self.low), self.high)


class Curve:
    """The values of one metric in one run."""

    def __init__(self, name: str, *, has_steps: bool) -> None:
        self.name = name
        self.has_steps = has_steps
        #: The number of positions that a point may cover.
        self.width = 1
        #: The points by generation, and then by `position // width`.
        self.segments: dict[int, dict[int, Point]] = {}
        #: The values at the last position of the newest generation.
        self.latest = Point(first=-1, last=-1)
        self._latest_generation = -1
        #: Reports without a step are numbered consecutively. The newest generation's numbering starts at this position.
        self._first_position = 0
        #: The position of each rank's next report without a step.
        self._next_positions: dict[int, int] = {}

    def add(self, report: Report, value: float) -> None:
        position = self._assign_position(report) if report.step is None else report.step

        if (report.generation, position) > (self._latest_generation, self.latest.last):
            self._latest_generation = report.generation
            self.latest = Point.from_value(position, value)
        elif (report.generation, position) == (self._latest_generation, self.latest.last):
            self.latest.merge(Point.from_value(position, value))

        segment = self.segments.setdefault(report.generation, {})
        if self._insert(segment, Point.from_value(position, value)):
            self._shrink()

    def _assign_position(self, report: Report) -> int:
        """Assign the next position to a report without a step. The numbering continues across generations."""
        if report.generation > self._latest_generation:
            self._first_position = self.latest.last + 1
            self._next_positions.clear()
        elif report.generation < self._latest_generation:  # The report has arrived late.
            return max(self._first_position - 1, 0)
        position = self._next_positions.get(report.rank, self._first_position)
        self._next_positions[report.rank] = position + 1
        return position

    def _insert(self, segment: dict[int, Point], point: Point) -> bool:
        """Add a point to a segment, and return whether the segment has grown."""
        index = point.first // self.width
        if index in segment:
            segment[index].merge(point)
            return False
        segment[index] = point
        return True

    def _shrink(self) -> None:
        """Merge segments and points until the curve is within its limits."""
        if len(self.segments) > MAX_SEGMENTS:
            # Merge the oldest segment into the next segment, except for the steps that were repeated there.
            oldest = self.segments.pop(min(self.segments))
            successor = self.segments[min(self.segments)]
            resumed_at = min(point.first for point in successor.values())
            for point in oldest.values():
                if point.first < resumed_at:
                    self._insert(successor, point)
        while sum(map(len, self.segments.values())) > MAX_POINTS:
            self.width *= 2
            for segment in self.segments.values():
                points = list(segment.values())
                segment.clear()
                for point in points:
                    self._insert(segment, point)


@dataclass
class Summary:
    """The summary of one run's reports."""

    #: The curves, by their name and by whether their reports have steps.
    curves: dict[tuple[str, bool], Curve] = field(default_factory=dict)
    #: The last value of each metric that isn't a number.
    texts: dict[str, str] = field(default_factory=dict)
    #: Whether metrics were left out, because there were too many or their names were too long.
    lacks_metrics: bool = False
    #: Whether reports were dropped, because they arrived faster than they could be added.
    lacks_reports: bool = False

    def add(self, report: Report) -> None:
        for name, value in _flatten(report.metrics):
            if len(name) > MAX_NAME_LENGTH:
                self.lacks_metrics = True
            elif isinstance(value, (int, float)):
                self._add_number(name, report, float(value))
            elif name in self.texts or len(self.texts) < MAX_TEXTS:
                self.texts[name] = _shorten(value)
            else:
                self.lacks_metrics = True

    def extend(self, later: Summary, *, earlier_generations: int) -> None:
        """Append the summary of a later submission, whose generations count on from `earlier_generations`."""
        self.texts.update(later.texts)
        self.lacks_metrics |= later.lacks_metrics
        self.lacks_reports |= later.lacks_reports
        for key, addition in later.curves.items():
            curve = self.curves.setdefault(key, Curve(addition.name, has_steps=addition.has_steps))
            shift = 0 if curve.has_steps else curve.latest.last + 1  # Each submission numbers its reports from 0.
            for generation, segment in addition.segments.items():
                points = {index: point.shifted(shift) for index, point in segment.items()}
                curve.segments[earlier_generations + generation] = points
            curve.latest = addition.latest.shifted(shift)
            curve.width = max(curve.width, addition.width)

    def _add_number(self, name: str, report: Report, value: float) -> None:
        """Add a value to its curve. If a new curve doesn't fit, leave the metric out."""
        has_steps = report.step is not None
        if (name, has_steps) not in self.curves:
            if len(self.curves) >= MAX_CURVES:
                self.lacks_metrics = True
                return
            self.curves[name, has_steps] = Curve(name, has_steps=has_steps)
        self.curves[name, has_steps].add(report, value)


def _flatten(metrics: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the names and values of metrics, except None. Nested keys are joined, as in "train/loss"."""
    for key, value in metrics.items():
        name = prefix + key
        if isinstance(value, dict) and len(name) <= MAX_NAME_LENGTH:
            yield from _flatten(value, f"{name}/")
        elif value is not None:
            yield name, value


def _shorten(value: str | list[Any]) -> str:
    text = value if isinstance(value, str) else json.dumps(value[:MAX_TEXT_LENGTH])
    return text if len(text) <= MAX_TEXT_LENGTH else f"{text[: MAX_TEXT_LENGTH - 1]}…"


# -- file format -----------------------------------------------------------------------------------------------------


def summary_path(journal: str) -> str:
    """Return the path of the summary that belongs to a journal: journal.metrics.json for journal.jsonl."""
    return str(Path(journal).with_suffix(".metrics.json"))


def encode_summary(summary: Summary, journal_time: float) -> bytes:
    """Return the contents of a summary's file. `journal_time` is the time in the header of its journal."""
    curves = [_encode_curve(curve) for curve in summary.curves.values()]
    contents = {**vars(summary), "curves": curves, "journal_time": journal_time}
    text = json.dumps(contents, separators=(",", ":"), ensure_ascii=False)
    return text.encode(errors="replace")  # A string from a rank may contain lone surrogates.


def _encode_curve(curve: Curve) -> dict[str, Any]:
    segments = {
        generation: [list(vars(point).values()) for point in segment.values()]
        for generation, segment in curve.segments.items()
    }
    return {
        "name": curve.name,
        "has_steps": curve.has_steps,
        "width": curve.width,
        "latest": astuple(curve.latest),
        "segments": segments,
    }


def decode_summary(data: bytes, journal_time: float) -> Summary:
    """Return the summary in a file, or an empty summary if the file was left by an earlier run with the same id.

    Raises:
        ValueError: The file is damaged.
    """
    try:
        contents = json.loads(data)
        if contents.pop("journal_time") != journal_time:
            return Summary()
        curves = [_decode_curve(curve) for curve in contents.pop("curves")]
        return Summary(curves={(curve.name, curve.has_steps): curve for curve in curves}, **contents)
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"not a summary of metrics of this version of raylaunch: {error!r}") from error


def _decode_curve(data: dict[str, Any]) -> Curve:
    curve = Curve(data["name"], has_steps=data["has_steps"])
    curve.width = data["width"]
    curve.latest = Point(*data["latest"])
    for generation, rows in data["segments"].items():
        points = [Point(*row) for row in rows]
        curve.segments[int(generation)] = {point.first // curve.width: point for point in points}
    return curve
