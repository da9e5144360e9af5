"""The benchmarks' tables show what the samples contain, failures included."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from benchmarks import lost_time
from benchmarks.experiment import ROOT
from benchmarks.report import RESULTS, Result, Sample, publish, row

PAGES = ("README.md", "benchmarks/README.md")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / "benchmarks").mkdir()
    for name in (*PAGES, RESULTS):
        shutil.copy(Path(ROOT, name), tmp_path / name)
    return tmp_path


def kills(launcher: str, *values: float | None) -> list[Sample]:
    return [Sample("kill", launcher, value, why="too slow" if value is None else "") for value in values]


def cells(samples: list[Sample]) -> list[str]:
    line = row({"script": Result(samples)}, "script", "kill")
    return [cell.strip() for cell in line.split("|")[2:-1]]


@pytest.mark.slow
def test_the_documentation_shows_the_simulation_of_the_current_pace() -> None:
    page = Path(ROOT, "benchmarks/README.md").read_text()
    assert "\n".join(lost_time.table()) in page
    assert "\n".join(lost_time.comparison()) in page


def test_failures_are_counted_but_are_not_part_of_the_median() -> None:
    samples = kills("raylaunch", 0.1, 0.2, 0.3, 0.4, 9.0) + kills("torchrun", None, 2.0, None)
    assert cells(samples) == ["0.30 (0.10 to 9.00)", "2.00 (2.00 to 2.00; 2 of 3 failed)", "0.15"]


def test_missing_samples_are_visible() -> None:
    assert cells(kills("raylaunch", 0.2) + kills("torchrun", None)) == ["0.20 (0.20 to 0.20; n = 1)", "failed", ""]
    assert cells([]) == ["not measured", "not measured", ""]


def test_the_tables_show_the_stored_results(checkout: Path) -> None:
    publish(checkout, {})
    for name in PAGES:
        assert (checkout / name).read_text() == Path(ROOT, name).read_text()


def test_measuring_one_scenario_keeps_the_results_of_the_others(checkout: Path) -> None:
    publish(checkout, {"unshared": Result(kills("raylaunch", 1234.5) + kills("torchrun", 1.0))})
    publish(checkout, {"lora-function": Result(kills("raylaunch", 6789.5) + kills("Ray Train", 1.0))})
    for name in PAGES:
        assert "1234.5" in (checkout / name).read_text()
        assert "6789.5" in (checkout / name).read_text()
