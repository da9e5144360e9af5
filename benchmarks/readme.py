"""Draws the chart and writes the table of the project's README, from the samples of `benchmarks.overview`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.overview import PROGRAMS
from benchmarks.scenarios import STANDALONE, UNSHARED
from benchmarks.table import MEDIAN_SAMPLES, Sample, median, write_between

CHART = "docs/failure-cost.svg"
#: The peers, with their names and colours in the chart.
LAUNCHERS = {STANDALONE: ("raylaunch", "#0969da"), UNSHARED: ("torchrun", "#8c959f")}
#: The chart's layout, in pixels.
WIDTH = 860
TOP = 48
PROGRAM_HEIGHT = 62
BAR_DISTANCE = 23
LONGEST_BAR = 220


def write(root: str, samples: Sequence[Sample]) -> None:
    Path(root, CHART).write_text("\n".join(_chart(samples)) + "\n", encoding="utf-8")
    write_between(str(Path(root, "README.md")), "overview", "\n".join(_section(samples)) + "\n")


def _section(samples: Sequence[Sample]) -> Iterator[str]:
    yield f"![The time until the state is restored after a kill, and the repeated steps, beside torchrun]({CHART})"
    yield ""
    yield "| Without failures: raylaunch / torchrun | Launch, s | Memory, GB | Training step, ms |"
    yield "|---|---|---|---|"
    for name, program in PROGRAMS.items():
        launch = _cell(samples, f"{name}-launch", digits=1, factor=1.0)
        memory = _cell(samples, f"{name}-memory", digits=1, factor=1e-9)
        step = _cell(samples, f"{name}-step", digits=0, factor=1e3)
        yield f"| {program.title} | {launch} | {memory} | {step} |"


def _cell(samples: Sequence[Sample], what: str, *, digits: int, factor: float) -> str:
    return " / ".join(_figure(samples, what, peer, digits=digits, factor=factor)[1] for peer in LAUNCHERS)


def _figure(samples: Sequence[Sample], what: str, peer: str, *, digits: int, factor: float = 1.0) -> tuple[float, str]:
    """Return a median and its label. The label also mentions failures, or a lack of samples."""
    attempts = [sample.value for sample in samples if (sample.what, sample.peer) == (what, peer)]
    values = [value * factor for value in attempts if value is not None]
    if not values:
        return 0.0, "failed" if attempts else "not measured"

    label = f"{median(values):.{digits}f}"
    if len(values) < len(attempts):
        label += f" ({len(attempts) - len(values)} of {len(attempts)} failed)"
    elif len(values) < MEDIAN_SAMPLES:
        label += f" ({len(values)} of {MEDIAN_SAMPLES} runs)"
    return median(values), label


def _chart(samples: Sequence[Sample]) -> Iterator[str]:
    """Yield the lines of an SVG image. Its own background keeps the image readable on a dark page."""
    height = TOP + PROGRAM_HEIGHT * len(PROGRAMS)
    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}">'
    yield f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#f6f8fa"/>'
    yield '<g font-family="sans-serif" font-size="13" fill="#1f2328">'
    yield '<text x="16" y="28" font-weight="bold">After kill -9 of a rank</text>'
    for row, program in enumerate(PROGRAMS.values()):
        top = TOP + row * PROGRAM_HEIGHT
        yield f'<text x="16" y="{top + 25}">{program.title}</text>'
        for index, (launcher, _) in enumerate(LAUNCHERS.values()):
            yield f'<text x="242" y="{top + index * BAR_DISTANCE + 14}" text-anchor="end">{launcher}</text>'
    yield from _panel(samples, "restored", "Seconds until the state is restored", left=250, width=LONGEST_BAR, digits=1)
    yield from _panel(samples, "repeated", "Steps to repeat", left=610, width=LONGEST_BAR // 2, digits=0)
    yield "</g>"
    yield "</svg>"


def _panel(
    samples: Sequence[Sample], quantity: str, title: str, *, left: int, width: int, digits: int
) -> Iterator[str]:
    figures = {
        (name, peer): _figure(samples, f"{name}-{quantity}", peer, digits=digits)
        for name in PROGRAMS
        for peer in LAUNCHERS
    }
    largest = max(value for value, _ in figures.values()) or 1.0
    yield f'<text x="{left}" y="28" font-weight="bold">{title}</text>'
    for row, name in enumerate(PROGRAMS):
        for index, (peer, (_, colour)) in enumerate(LAUNCHERS.items()):
            value, label = figures[name, peer]
            top = TOP + row * PROGRAM_HEIGHT + index * BAR_DISTANCE
            length = width * value / largest
            yield f'<rect x="{left}" y="{top}" width="{length:.1f}" height="18" fill="{colour}"/>'
            yield f'<text x="{left + length + 6:.1f}" y="{top + 14}">{label}</text>'
