"""Stores the measurements in results.json, and writes the tables of both READMEs from that file."""

from __future__ import annotations

import json
import os
import platform
import statistics
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from importlib.metadata import version
from pathlib import Path

from benchmarks.peers import OURS
from benchmarks.scenarios import SCENARIOS

RESULTS = "benchmarks/results.json"
#: The usual number of rounds. A figure with another number of samples says so.
ROUNDS = 5
#: The tables of benchmarks/README.md, by the names of their markers, with their scenarios.
SECTIONS = {
    "scripts": ("lora", "unshared", "compiled", "script", "eight", "hosts", "vanished"),
    "functions": ("lora-function", "function", "shard", "exact-shard", "report", "polled-report"),
    "spawn": ("spawn", "test"),
}
#: The rows of the table in the project's README: a title, a scenario and a figure. It shows `unshared`, because that is
#: the slower kind of script: `lora`, whose ranks share all imports, is the best case.
OVERVIEW = (
    ("A script's launch", "unshared", "launch"),
    ("The memory of all its processes", "unshared", "memory"),
    ("The launch of the function above", "spawn", "launch"),
    ("A script's recovery from a killed rank", "unshared", "kill"),
    ("A function's recovery from a killed rank", "lora-function", "kill"),
)


@dataclass(frozen=True)
class Sample:
    """One measurement. If it has failed, `value` is None, and `why` is the reason."""

    figure: str
    launcher: str
    value: float | None
    why: str = ""


def describe_machine() -> str:
    versions = ", ".join(f"{package} {version(package)}" for package in ("torch", "ray"))
    machine = f"{os.cpu_count()} cores ({platform.machine()})"
    return f"{time.strftime('%Y-%m-%d')}, on {machine}, with Python {platform.python_version()}, {versions}"


@dataclass
class Result:
    """The samples of one scenario."""

    samples: list[Sample] = field(default_factory=list)
    machine: str = field(default_factory=describe_machine)


def load(path: Path) -> dict[str, Result]:
    return {
        name: Result([Sample(**sample) for sample in result["samples"]], result["machine"])
        for name, result in json.loads(path.read_text()).items()
    }


def store(path: Path, results: dict[str, Result]) -> None:
    path.write_text(json.dumps({name: asdict(result) for name, result in results.items()}, indent=1) + "\n")


def publish(root: Path, measured: dict[str, Result]) -> None:
    """Replace the stored results of the measured scenarios, and rewrite all tables."""
    results = load(root / RESULTS) | measured
    store(root / RESULTS, results)
    for marker, names in SECTIONS.items():
        write_between(root / "benchmarks/README.md", marker, "\n".join(section(results, names)))
    write_between(root / "README.md", "overview", "\n".join(overview(results)))


def section(results: dict[str, Result], names: tuple[str, ...]) -> Iterator[str]:
    """Yield the lines of a table with ranges, followed by the date and the failures."""
    peer = SCENARIOS[names[0]].peer
    yield f"| Median (range) | {OURS} | {peer} | Ratio |"
    yield "|---|---|---|---|"
    for name in names:
        for figure in SCENARIOS[name].figures:
            yield row(results, name, figure)

    measured = [results[name] for name in names if name in results]
    for machine in dict.fromkeys(result.machine for result in measured):
        yield f"\nMeasured on {machine}."
    for result in measured:
        for sample in dict.fromkeys(result.samples):
            if sample.why:
                yield f"\nA failure of {sample.launcher}: {sample.why}."


def overview(results: dict[str, Result]) -> Iterator[str]:
    yield f"| | Peer | {OURS} ÷ peer |"
    yield "|---|---|---|"
    for title, name, figure in OVERVIEW:
        _ours, _theirs, ratio = compare(results, name, figure)
        yield f"| {title} | {SCENARIOS[name].peer} | {ratio} |"


def row(results: dict[str, Result], name: str, figure: str) -> str:
    cells = compare(results, name, figure)
    return f"| {SCENARIOS[name].figures[figure]} | {' | '.join(cells)} |"


def compare(results: dict[str, Result], name: str, figure: str) -> list[str]:
    """Return three cells: raylaunch's median, the peer's median, and their ratio."""
    scenario = SCENARIOS[name]
    samples = results[name].samples if name in results else []
    cells = []
    medians = []
    for launcher in (OURS, scenario.peer):
        attempts = [sample.value for sample in samples if (sample.figure, sample.launcher) == (figure, launcher)]
        values = [value for value in attempts if value is not None]
        cells.append(cell(values, attempts=len(attempts)))
        if values:
            medians.append(statistics.median(values))
    ratio = rounded(medians[0] / medians[1]) if len(medians) == len(cells) else ""
    return [*cells, ratio]


def cell(values: list[float], *, attempts: int, with_range: bool = True) -> str:
    if not values:
        return "failed" if attempts else "not measured"
    remarks = [f"{rounded(min(values))} to {rounded(max(values))}"] if with_range else []
    if len(values) < attempts:
        remarks.append(f"{attempts - len(values)} of {attempts} failed")
    elif attempts != ROUNDS:
        remarks.append(f"n = {attempts}")
    median = rounded(statistics.median(values))
    return f"{median} ({'; '.join(remarks)})" if remarks else median


def rounded(value: float) -> str:
    """Return a value with two to three significant digits."""
    if value < 0.1:
        return f"{value:.2g}"
    return f"{value:.2f}" if value < 10 else f"{value:.1f}"


def write_between(path: Path, marker: str, text: str) -> None:
    """Write a text between a page's two markers of this name."""
    begin, end = (f"<!-- {marker}, written by a program: {side} -->\n" for side in ("begin", "end"))
    before, _, rest = path.read_text(encoding="utf-8").partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise ValueError(f"{path} has no {begin.strip()} and {end.strip()}")
    path.write_text(f"{before}{begin}\n{text.strip()}\n\n{end}{after}", encoding="utf-8")
