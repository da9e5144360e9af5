"""Turns samples into a table. Failures are samples too: they count in the column `done`, but not in a median."""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass

#: The peer whose median is the basis for comparisons.
OURS = "raylaunch"
#: A table shows a median only of at least this many values. It lists fewer values one by one.
MEDIAN_SAMPLES = 5
HEADER = ("what", "launcher", "done", "median", "range", "worst", "to raylaunch", "expected")


@dataclass(frozen=True)
class Sample:
    """One measurement. If it failed, `value` is None and `why` is the reason."""

    what: str
    peer: str
    round: int
    value: float | None
    why: str = ""

    def line(self) -> str:
        """Return the sample as a line of JSON."""
        return json.dumps(asdict(self))


@dataclass(frozen=True)
class Goal:
    """A limit for raylaunch's median. `of`: the bound is a ratio to that peer's median. `least`: a lower bound.

    `plus`: a second peer, whose median is added to the median of `of`.
    """

    bound: float
    of: str = ""
    least: bool = False
    plus: str = ""


@dataclass(frozen=True)
class Row:
    """One quantity that is measured: a group of rows in the table.

    Attributes:
        unit: the unit of the shown values, which are the samples' values times `factor`.
        peers: in the table's order. Names that begin with `OURS` are raylaunch's.
        goals: the goals by peer.
        more_is_better: the worst value is then the lowest.
    """

    what: str
    title: str
    unit: str
    peers: tuple[str, ...]
    goals: dict[str, tuple[Goal, ...]]
    digits: int = 2
    factor: float = 1.0
    more_is_better: bool = False


def read(path: str) -> list[Sample]:
    """Return the samples in a file."""
    with open(path, encoding="ascii") as file:
        return [Sample(**json.loads(line)) for line in file]


def table(rows: Sequence[Row], samples: Iterable[Sample]) -> str:
    """Return a Markdown table with all rows that have samples."""
    by_peer: dict[tuple[str, str], list[Sample]] = {}
    for sample in samples:
        by_peer.setdefault((sample.what, sample.peer), []).append(sample)
    lines = [_line(HEADER), _line(["---"] * len(HEADER))]
    for row in rows:
        found = {peer: by_peer[row.what, peer] for peer in row.peers if (row.what, peer) in by_peer}
        medians = {peer: median(values) for peer in found if (values := _values(found[peer]))}
        title = f"{row.title}, {row.unit}"
        for peer, measured in found.items():
            lines.append(_line([title, peer, *_cells(row, peer, measured, medians)]))
            title = ""
    return "\n".join(lines) + "\n"


def _cells(row: Row, peer: str, samples: list[Sample], medians: dict[str, float]) -> list[str]:
    def shown(value: float) -> str:
        return f"{value * row.factor:.{row.digits}f}"

    values = _values(samples)
    done = f"{len(values)} of {len(samples)}"
    goals = "; ".join(_goal(row, peer, goal, medians) for goal in row.goals.get(peer, ()))
    if not values:
        return [done, "never", "", "", "", goals]
    has_enough_values = len(values) >= MEDIAN_SAMPLES
    middle = shown(medians[peer]) if has_enough_values else f"too few: {', '.join(map(shown, sorted(values)))}"
    ours = medians.get(OURS)
    ratio = "" if peer == OURS or not ours else f"{medians[peer] / ours:.2f}"
    worst = min(values) if row.more_is_better else max(values)
    return [done, middle, f"{shown(min(values))} - {shown(max(values))}", shown(worst), ratio, goals]


def _goal(row: Row, peer: str, goal: Goal, medians: dict[str, float]) -> str:
    others = [other for other in (goal.of, goal.plus) if other]
    basis = f"({goal.of} + {goal.plus})" if goal.plus else goal.of
    if any(name not in medians for name in (peer, *others)):
        return f"{basis or goal.bound}: can't tell"
    reached = medians[peer] / sum(medians[other] for other in others) if others else medians[peer] * row.factor
    holds = reached >= goal.bound if goal.least else reached <= goal.bound
    verdict = "reached" if holds else "**missed**"
    sign = ">=" if goal.least else "<="
    return f"{sign} {goal.bound:.3g}" + (f" x {basis} ({reached:.2f})" if others else "") + f": {verdict}"


def failures(samples: Iterable[Sample]) -> str:
    """Return a list of all failures, with their number."""
    counts: dict[tuple[str, str, str], int] = {}
    for sample in samples:
        if sample.value is None:
            key = (sample.what, sample.peer, sample.why)
            counts[key] = counts.get(key, 0) + 1
    return "".join(f"- {what}, {peer}: {why} ({count} x)\n" for (what, peer, why), count in counts.items())


def write_between(path: str, name: str, text: str) -> None:
    """Write a text between a page's markers of this name."""
    before, _, after = _split_page(path, name)
    with open(path, "w", encoding="utf-8") as file:
        file.write(f"{before}\n{text}\n{after}")


def _split_page(path: str, name: str) -> tuple[str, str, str]:
    """Split a page after the first marker of this name, and before the second marker."""
    begin, end = (f"<!-- {name}, written by a program: {side} -->\n" for side in ("begin", "end"))
    with open(path, encoding="utf-8") as file:
        before, _, rest = file.read().partition(begin)
    text, found, after = rest.partition(end)
    if not found:
        raise ValueError(f"{path} has no {begin.strip()} and {end.strip()}")
    return before + begin, text, end + after


def median(values: Sequence[float]) -> float:
    return statistics.median(values)


def _values(samples: Iterable[Sample]) -> list[float]:
    return [sample.value for sample in samples if sample.value is not None]


def _line(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"
