"""The timeline of a report: how many ranks trained when, and what interrupted them.

This module computes the layout, and `templates/timeline.svg.jinja` draws it.
Positions are percentages, and sizes are pixels. So the drawing fits every width, and its text keeps its size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from raylaunch.cli.history import GenerationRecord, History, Stage
from raylaunch.core.protocol.costs import duration

#: Bars narrower than this share of the width, in percent, are merged with their neighbours.
NARROW = 0.4
#: Marks nearer to each other than this are merged, in percent.
NEAR = 2.0
#: The heights of the marks of failures, the bars, the marks of planned changes and the curve, in pixels.
FAILURES, BARS, PLANNED, CURVE = 24, 96, 18, 56
#: The largest number of points in the drawn curve.
CURVE_POINTS = 300
#: Maximum length of the text over a mark.
TITLE_LENGTH = 160
#: Possible distances between two times on the axis, in seconds.
_TICKS = [1, 2, 5, 10, 20, 30, *(60 * n for n in (1, 2, 5, 10, 20, 30, 60, 120, 240, 360, 720)), 86400]
_TICKS += [86400 * n for n in (2, 5, 10, 20, 50, 100)]
MOST_TICKS = 8
_IN_PROGRAM = (Stage.SETUP, Stage.TRAINING)


@dataclass(frozen=True)
class Block:
    """A part of the timeline, in percent of its width."""

    left: float
    right: float
    #: Training, or the stage that took longest before it.
    stage: Stage
    world_size: int
    first: GenerationRecord
    last: GenerationRecord

    @property
    def narrow(self) -> bool:
        """Whether the bar may be merged with others."""
        return self.right - self.left < NARROW

    def describe(self) -> str:
        """Return the text that browsers show over the bar."""
        if self.first is not self.last:
            return f"generations {self.first.number} to {self.last.number}: {_ranks(self.world_size)}"
        one = self.first
        if self.stage is Stage.SETUP:
            return f"generation {one.number}: {self.stage.value} for {duration(one.spent[self.stage])}"
        if self.stage is not Stage.TRAINING:
            return f"before generation {one.number}: {self.stage.value} for {duration(one.spent[self.stage])}"
        steps = f", up to step {one.step:,}" if one.step >= 0 else ""
        return f"generation {one.number}: {_ranks(one.world_size)} for {duration(one.ended - one.trains)}{steps}"


class Mark(NamedTuple):
    """One event on the timeline, or several that are close to each other."""

    x: float
    #: Describes the first event.
    text: str
    number: int


class Timeline:
    """The layout of a run's timeline. From the top: failures, bars, planned changes, the curve of steps, the axis."""

    #: The lower edge of the bars.
    baseline = FAILURES + BARS
    curve_height = CURVE

    def __init__(self, history: History) -> None:
        seconds = max(history.ended - history.began, 1e-3)

        def x(at: float) -> float:
            return min(100.0, max(0.0, 100 * (at - history.began) / seconds))

        generations = history.generations
        self.max_ranks = max([one.world_size for one in generations if one.formed], default=1)
        self.bars = _folded(bar for one in generations for bar in _bars(one, x))
        self.failures = _marks((x(one.at), one.text[:TITLE_LENGTH]) for one in history.failures)
        self.planned = _marks((x(one.ended), f"planned change: {one.planned}") for one in generations if one.planned)
        self.highest_step = max([step for _, step in history.curve], default=0)
        #: The points of a polyline in a box of 1000 by 100; "" if there is no curve.
        self.curve = _curve(history.curve, x, self.highest_step or 1) if len(history.curve) > 1 else ""
        self.axis = self.baseline + (PLANNED if self.planned else 0) + (CURVE + 6 if self.curve else 0)
        self.ticks = _ticks(seconds)

    def height_of(self, bar: Block) -> int:
        """Return a bar's height, which shows the world size while the ranks train."""
        return round(BARS * bar.world_size / self.max_ranks) if bar.stage is Stage.TRAINING else BARS


def _ranks(count: int) -> str:
    return f"{count} rank{'s'[: count != 1]}"


def _bars(generation: GenerationRecord, x: Callable[[float], float]) -> Iterator[Block]:
    """Return what happened before a generation trained, and its training."""
    until = generation.formed or generation.ended
    if x(until) - x(generation.began) >= NARROW / 4:
        before = {stage: seconds for stage, seconds in generation.spent.items() if stage not in _IN_PROGRAM}
        longest = max(before, key=lambda stage: before[stage], default=Stage.STARTING)
        yield Block(x(generation.began), x(until), longest, 0, generation, generation)
    if x(generation.trains) - x(generation.formed) >= NARROW / 4:
        yield Block(x(generation.formed), x(generation.trains), Stage.SETUP, 0, generation, generation)
    if generation.formed:
        size = generation.world_size
        yield Block(x(generation.trains), x(generation.ended), Stage.TRAINING, size, generation, generation)


def _folded(bars: Iterable[Block]) -> list[Block]:
    """Merge narrow bars with their neighbours."""
    folded: list[Block] = []
    for bar in bars:
        last = folded[-1] if folded else None
        alike = last is not None and (last.stage, last.world_size) == (bar.stage, bar.world_size)
        if last is not None and ((last.narrow and bar.narrow) or (alike and (last.narrow or bar.narrow))):
            larger = max(last, bar, key=lambda one: one.world_size)
            folded[-1] = replace(larger, left=last.left, right=bar.right, first=last.first, last=bar.last)
        else:
            folded.append(bar)
    return folded


def _marks(events: Iterable[tuple[float, str]]) -> list[Mark]:
    """Return the marks for events, which are given by position and text."""
    groups: list[list[tuple[float, str]]] = []
    for event in events:
        if groups and event[0] - groups[-1][0][0] < NEAR:
            groups[-1].append(event)
        else:
            groups.append([event])
    return [Mark(sum(x for x, _ in group) / len(group), group[0][1], len(group)) for group in groups]


def _curve(steps: Sequence[tuple[float, int]], x: Callable[[float], float], highest: int) -> str:
    points = [*steps[:: len(steps) // CURVE_POINTS + 1], steps[-1]]
    return " ".join(f"{10 * x(at):.0f},{100 - 100 * step / highest:.0f}" for at, step in points)


def _ticks(seconds: float) -> list[tuple[float, int]]:
    """Return the positions and times of the labels on the axis."""
    step = next((tick for tick in _TICKS if seconds / tick < MOST_TICKS), _TICKS[-1])
    return [(x, at) for at in range(step, int(seconds) + 1, step) if (x := 100 * at / seconds) < 97]
