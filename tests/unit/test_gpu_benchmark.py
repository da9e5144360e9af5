"""The GPU benchmark computes its figures from the times of whole steps, and publishes only those of a real GPU."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from benchmarks.experiment import ROOT
from benchmarks.gpu.events import NO_COPY, PINNED_COPY, SNAPSHOT, STAGER, Event
from benchmarks.gpu.figures import figures_of
from benchmarks.gpu.records import Record, load
from benchmarks.gpu.settings import Settings
from benchmarks.gpu.table import PAGE, PHASES, RESULTS, UnfitResultsError, lines, publish


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / PAGE).parent.mkdir(parents=True)
    for name in (PAGE, RESULTS):
        shutil.copy(Path(ROOT, name), tmp_path / name)
    return tmp_path


def record(events: list[Event], *, scenario="recovery", launcher="raylaunch", hardware="gpu", failure="") -> Record:
    settings = Settings(hardware=hardware, layers=22, sequences=8, minute_seconds=8, blocks=1, patience_seconds=60)
    return Record(
        scenario=scenario,
        launcher=launcher,
        round=1,
        machine="a toy",
        settings=settings,
        failure=failure,
        events=events,
    )


def rank(*, pid: int, began_at: float, durations: list[float], first_step: int = 0) -> list[Event]:
    """Return the events of a rank whose set-up has five phases of a second each."""
    names = ("process", "cuda", "nccl", "model", "restore")
    events = [
        {"name": name, "at": began_at + index, "pid": pid, "parameters": 7} for index, name in enumerate(names, 1)
    ]
    for step, seconds in enumerate(durations, first_step):
        events.append({"name": "step", "at": events[-1]["at"] + seconds, "pid": pid, "step": step, "tokens": 1000})
    return events


def launch(*durations: float) -> list[Event]:
    return [{"name": "called", "at": 0, "pid": 1}, *rank(pid=2, began_at=0, durations=list(durations))]


def restart(*, first_step: int) -> list[Event]:
    kill = [{"name": "killed", "at": 100, "pid": 1}, {"name": "exit", "at": 102, "pid": 1}]
    return kill + rank(pid=3, began_at=102, durations=[3], first_step=first_step)


def test_the_phases_add_up_to_the_recovery() -> None:
    figures = figures_of(record(launch(1, 1) + restart(first_step=2)))
    assert figures["recovery"] == [10]
    assert [figures[phase] for phase in PHASES] == [[2], [1], [1], [1], [1], [1], [3]]


def test_a_restart_from_the_beginning_is_no_recovery() -> None:
    assert "recovery" not in figures_of(record(launch(1, 1) + restart(first_step=0)))


def test_a_wait_that_crosses_the_end_of_the_minute_counts_in_full() -> None:
    figures = figures_of(record(launch(30, 1, 1, 1, 1, 1, 7, 20)))
    assert figures["first minute: wait"] == [6]
    assert figures["first minute: throughput"] == [6 / 12]
    assert figures["first minute: throughput of the second half"] == [2 / 8]


def test_an_incomplete_minute_or_one_without_snapshots_has_no_figures() -> None:
    assert "first minute: wait" not in figures_of(record(launch(1, 1, 1)))
    assert figures_of(record([*launch(*[1] * 20), {"name": "snapshots ended", "at": 30, "pid": 1}])) == {}


def test_a_copy_is_charged_with_the_delay_of_its_whole_block() -> None:
    events = launch(9, 1, 1, 3, 1, 1, 1.5, 3, 2, 1, 1)
    first, *steps = (event for event in events if event["name"] == "step")
    first["saves"] = 0
    kinds = (NO_COPY, PINNED_COPY, STAGER, SNAPSHOT, SNAPSHOT)
    for index, step in enumerate(steps):
        block = index // 2
        step.update(block=block, kind=kinds[block], saves=int(block >= 3))  # The last block has no snapshot.
    figures = figures_of(record(events, scenario="snapshots"))
    assert [figures[kind] for kind in (PINNED_COPY, STAGER, SNAPSHOT)] == [[2], [0.5], [3]]


def test_the_table_shows_ratios_and_failures() -> None:
    records = [
        record(launch(1), scenario="script"),
        record(launch(7), scenario="script", launcher="torchrun"),
        record([], scenario="script", launcher="torchrun", failure="too slow"),
    ]
    table = "\n".join(lines(records))
    assert "| 6.00 (n = 1) | torchrun: 12.0 (1 of 2 failed) | 0.50 |" in table
    assert "too slow" in table


def test_the_page_shows_the_stored_results(checkout: Path) -> None:
    publish(checkout, [])
    assert (checkout / PAGE).read_text() == Path(ROOT, PAGE).read_text()


def test_measuring_one_scenario_keeps_the_results_of_the_others(checkout: Path) -> None:
    (checkout / RESULTS).write_text("[]")
    records = [record(launch(1229.5), scenario="script"), record(launch(6784.5), scenario="function")]
    for measured in (record(launch(1), scenario="script"), *records):
        publish(checkout, [measured])
    assert load(checkout / RESULTS) == records
    assert "1234.5" in (checkout / PAGE).read_text()
    assert "6789.5" in (checkout / PAGE).read_text()


@pytest.mark.parametrize("hardware", ["cpu", "simulated gpu"])
def test_only_figures_of_a_real_gpu_are_published(checkout: Path, hardware: str) -> None:
    with pytest.raises(UnfitResultsError, match=hardware):
        publish(checkout, [record(launch(1), hardware=hardware)])
    for name in (PAGE, RESULTS):
        assert (checkout / name).read_text() == Path(ROOT, name).read_text()


def test_a_table_does_not_mix_workloads() -> None:
    with pytest.raises(UnfitResultsError):
        list(lines([record(launch(1)), record(launch(1), hardware="cpu")]))
