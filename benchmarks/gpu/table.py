"""Compares the figures of the stored experiments, and writes the table of README.md in this folder."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks import report
from benchmarks.gpu.events import NO_COPY, PINNED_COPY, SNAPSHOT, STAGER, named
from benchmarks.gpu.figures import figures_of
from benchmarks.gpu.records import Record, load, store
from benchmarks.peers import OURS, RAY_TRAIN, TORCHRUN

PAGE = "benchmarks/gpu/README.md"
RESULTS = "benchmarks/gpu/results.json"
PHASES = {
    "exit": "the killed rank's exit",
    "process": "a new process and its imports",
    "cuda": "CUDA",
    "nccl": "NCCL",
    "model": "the model",
    "restore": "the restore",
    "step": "the first step",
}


class UnfitResultsError(Exception):
    """The results can't be compared or published."""


class Source(NamedTuple):
    """Where the samples of a cell come from."""

    scenario: str
    launcher: str
    figure: str


class Row(NamedTuple):
    title: str
    ours: Source
    peer: str
    theirs: Source
    goal: str = ""


def against_launcher(title: str, scenario: str, figure: str, *, peer: str = TORCHRUN, goal: str = "") -> Row:
    return Row(title, Source(scenario, OURS, figure), peer, Source(scenario, peer, figure), goal)


def against_copy(title: str, scenario: str, figure: str, *, kind: str = PINNED_COPY, goal: str = "") -> Row:
    return Row(title, Source(scenario, OURS, figure), kind, Source("snapshots", OURS, kind), goal)


def against_plain_loop(title: str, figure: str, *, plain_figure: str = "", goal: str = "") -> Row:
    theirs = Source("recovery", TORCHRUN, plain_figure or figure)
    return Row(title, Source("recovery", OURS, figure), "no State", theirs, goal)


def recovery_rows(title: str, scenario: str) -> Iterator[Row]:
    yield against_launcher(title, scenario, "recovery", goal="≤ 0.33")
    for phase, name in PHASES.items():
        yield against_launcher(f"… {name}", scenario, phase)


ROWS = (
    against_launcher("Launch of a script, s", "script", "launch", goal="≤ 1.0"),
    against_launcher("Launch of a function, s", "function", "launch", peer=RAY_TRAIN, goal="≤ 0.5"),
    *recovery_rows("Recovery from a killed rank, s", "recovery"),
    *recovery_rows("Recovery with `torch.compile`, s", "compiled"),
    against_copy("Time lost to a later snapshot, s", "snapshots", SNAPSHOT, goal="≤ 1.1"),
    against_copy("The same against DCP, s", "snapshots", SNAPSHOT, kind=STAGER),
    against_plain_loop("From the built model to the first step, s", "model to step"),
    against_copy("Longest wait in the first minute, s", "recovery", "first minute: wait", goal="≤ 2"),
    against_copy("Longest wait in the minute after a restart, s", "recovery", "later minute: wait", goal="≤ 2"),
    against_plain_loop("Throughput in the first minute, 1,000 tokens/s", "first minute: throughput"),
    against_plain_loop(
        "Throughput in its second half, 1,000 tokens/s",
        "first minute: throughput of the second half",
        plain_figure="first minute: throughput",
        goal="≥ 0.99",
    ),
    against_plain_loop("Peak of allocated GPU memory, GB", "allocated", goal="≤ 1"),
    against_plain_loop("Peak of reserved GPU memory, GB", "reserved", goal="≤ 1"),
)


def lines(records: list[Record]) -> Iterator[str]:
    """Yield the table's rows for the measured scenarios, followed by the conditions and the failures."""
    if not records:
        yield "Nothing has been measured."
        return
    if len({workload(record) for record in records}) > 1:
        raise UnfitResultsError("one table can't compare results whose hardware, layers or sequences differ")

    yield f"| Median (range) | {OURS} | Peer or limit | Ratio | Goal |"
    yield "|---|---|---|---|---|"
    scenarios = {record.scenario for record in records}
    for row in ROWS:
        if row.ours.scenario in scenarios:
            ours, our_median = summarize(records, row.ours)
            theirs, their_median = summarize(records, row.theirs)
            yield f"| {row.title} | {ours} | {row.peer}: {theirs} | {ratio(our_median, their_median)} | {row.goal} |"
    for remark in dict.fromkeys(remarks(records)):
        yield f"\n{remark}"


def workload(record: Record) -> tuple[str, int, int]:
    return record.settings.hardware, record.settings.layers, record.settings.sequences


def summarize(records: list[Record], source: Source) -> tuple[str, float | None]:
    """Return a cell's text, and its median."""
    values: list[float] = []
    failures = 0
    for record in records:
        if (record.scenario, record.launcher) == (source.scenario, source.launcher):
            samples = figures_of(record).get(source.figure, [])
            values += samples
            failures += bool(record.failure) and not samples
    text = report.cell(values, attempts=len(values) + failures, with_range=len(values) > 1)
    return text, statistics.median(values) if values else None


def ratio(ours: float | None, theirs: float | None) -> str:
    # A loss that is smaller than the noise can be negative.
    if ours is None or theirs is None or ours < 0 or theirs <= 0:
        return ""
    quotient = ours / theirs
    return f"{quotient:.3f}" if 0.9 < quotient < 1.1 else report.rounded(quotient)


def remarks(records: list[Record]) -> Iterator[str]:
    for record in records:
        settings = record.settings
        yield (
            f"Measured on {record.machine}, with `--layers={settings.layers} --sequences={settings.sequences}"
            f" --minute={settings.minute_seconds:g} --blocks={settings.blocks}`."
        )
        for event in named(record.events, "model"):
            yield f"The model has {event['parameters']:,} parameters, with 12 bytes of state for each."
    for record in records:
        if noise := figures_of(record).get(NO_COPY):
            yield f"By the same method, a block without a copy has lost {min(noise):.3f} to {max(noise):.3f} s."
        if any(not event["is_shared"] for event in named(record.events, "stager")):
            yield "DCP's stager used private memory, because /dev/shm was too small."
        if record.failure:
            yield f"A failure of {record.launcher} in the scenario `{record.scenario}`: {record.failure}."


def require_real_gpu(hardware: str) -> None:
    if hardware != "gpu":
        raise UnfitResultsError(f"only figures from a real GPU may be published, and these come from a {hardware}")


def publish(root: Path, measured: list[Record]) -> None:
    """Replace the stored results of the measured scenarios, and rewrite the table."""
    for record in measured:
        require_real_gpu(record.settings.hardware)
    scenarios = {record.scenario for record in measured}
    records = [record for record in load(root / RESULTS) if record.scenario not in scenarios] + measured
    report.write_between(root / PAGE, "table", "\n".join(lines(records)))
    store(root / RESULTS, records)
