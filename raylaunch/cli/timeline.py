"""The timeline of a report: how many ranks trained when, and what interrupted them, as SVG.

Positions are percentages, and sizes are pixels. So the drawing fits every width, and its text keeps its size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from html import escape

from raylaunch.cli.history import Generation, History, Stage
from raylaunch.coordinator.costs import duration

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


@dataclass(frozen=True)
class Block:
    """A part of the timeline, in percent of its width."""

    left: float
    right: float
    #: Training, or the stage that took longest before it.
    stage: Stage
    world_size: int
    first: Generation
    last: Generation

    @property
    def narrow(self) -> bool:
        """Whether the bar may be merged with others."""
        return self.right - self.left < NARROW

    def describe(self) -> str:
        """Return the text that browsers show over the bar."""
        if self.first is not self.last:
            return f"generations {self.first.number} to {self.last.number}: {_ranks(self.world_size)}"
        one = self.first
        if self.stage is not Stage.TRAINING:
            return f"before generation {one.number}: {self.stage.value} for {duration(one.spent[self.stage])}"
        steps = f", up to step {one.step:,}" if one.step >= 0 else ""
        return f"generation {one.number}: {_ranks(one.world_size)} for {duration(one.ended - one.formed)}{steps}"


def timeline(history: History) -> str:
    """Return the timeline as SVG."""
    seconds = max(history.ended - history.began, 1e-3)

    def x(at: float) -> float:
        return min(100.0, max(0.0, 100 * (at - history.began) / seconds))

    most = max([generation.world_size for generation in history.generations if generation.formed], default=1)
    parts = []
    for bar in _folded(bar for generation in history.generations for bar in _bars(generation, x)):
        height = round(BARS * bar.world_size / most) if bar.stage is Stage.TRAINING else BARS
        parts.append(
            f'<rect class="{bar.stage.name.lower()}" x="{bar.left:.2f}%" width="{bar.right - bar.left:.2f}%"'
            f' y="{FAILURES + BARS - height}" height="{height}"><title>{escape(bar.describe())}</title></rect>'
        )
    planned = [(x(one.ended), f"planned change: {one.planned}") for one in history.generations if one.planned]
    failures = [(x(failure.at), failure.text[:TITLE_LENGTH]) for failure in history.failures]
    parts += _marks("failure", "M0 20l6-11h-12z", 0, failures)
    bottom = FAILURES + BARS
    if planned:
        parts += _marks("planned", "M0 15l5-5-5-5-5 5z", bottom, planned)
        bottom += PLANNED
    if len(history.curve) > 1:
        parts.append(_curve(history, x, bottom + 6))
        bottom += CURVE + 6
    parts.append(f'<line class="axis" x1="0" x2="100%" y1="{bottom}.5" y2="{bottom}.5"/>')
    parts += _ticks(seconds, bottom + 17)
    return (
        f'<svg class="timeline" role="img" aria-label="How many ranks trained when: at most {most}"'
        f' height="{bottom + 22}">{"".join(parts)}</svg>'
    )


def _ranks(count: int) -> str:
    return f"{count} rank{'s'[: count != 1]}"


def _bars(generation: Generation, x: Callable[[float], float]) -> Iterator[Block]:
    """Return what happened before a generation trained, and its training."""
    until = generation.formed or generation.ended
    if x(until) - x(generation.began) >= NARROW / 4:
        before = {stage: seconds for stage, seconds in generation.spent.items() if stage is not Stage.TRAINING}
        longest = max(before, key=lambda stage: before[stage], default=Stage.STARTING)
        yield Block(x(generation.began), x(until), longest, 0, generation, generation)
    if generation.formed:
        size = generation.world_size
        yield Block(x(generation.formed), x(generation.ended), Stage.TRAINING, size, generation, generation)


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


def _marks(kind: str, shape: str, top: int, marks: list[tuple[float, str]]) -> Iterator[str]:
    """Return marks in one row. Marks that are close to each other become one, with their number."""
    together: list[list[tuple[float, str]]] = []
    for mark in marks:
        if together and mark[0] - together[-1][0][0] < NEAR:
            together[-1].append(mark)
        else:
            together.append([mark])
    for group in together:
        place = sum(at for at, _ in group) / len(group)
        text = group[0][1] + (f"; and {len(group) - 1} more" if len(group) > 1 else "")
        number = f'<text y="7">{len(group)}</text>' if len(group) > 1 else ""
        title = f"<title>{escape(text)}</title>"
        yield f'<svg class="{kind}" x="{place:.2f}%" y="{top}">{title}<path d="{shape}"/>{number}</svg>'


def _curve(history: History, x: Callable[[float], float], top: int) -> str:
    """Return the curve of steps."""
    highest = max(step for _, step in history.curve) or 1
    every = len(history.curve) // CURVE_POINTS + 1
    points = [*history.curve[::every], history.curve[-1]]
    path = " ".join(f"{10 * x(at):.0f},{100 - 100 * step / highest:.0f}" for at, step in points)
    return (
        f'<svg y="{top}" height="{CURVE}" viewBox="0 0 1000 100" preserveAspectRatio="none">'
        f'<title>steps, up to {highest:,}</title><polyline class="curve" points="{path}"/></svg>'
    )


def _ticks(seconds: float, y: int) -> Iterator[str]:
    """Return the times on the axis."""
    step = next((tick for tick in _TICKS if seconds / tick < MOST_TICKS), _TICKS[-1])
    for number in range(1, int(seconds / step) + 1):
        if (place := 100 * number * step / seconds) < 97:
            odd = ' class="odd"' if number % 2 else ""
            yield f'<text{odd} x="{place:.2f}%" y="{y}">{duration(number * step)}</text>'
