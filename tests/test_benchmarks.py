"""The benchmarks' table shows what the samples contain, failures included."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import lost_time
from benchmarks.experiment import ROOT
from benchmarks.report import ROWS, write_pages
from benchmarks.scenarios import SCENARIOS, STANDALONE, UNSHARED
from benchmarks.table import Goal, Row, Sample, failures, table

KILL = Row("kill", "a kill", "s", ("raylaunch", "torchrun"), {"raylaunch": (Goal(0.15), Goal(0.5, of="torchrun"))})


def samples(peer: str, *values: float | None) -> list[Sample]:
    return [Sample("kill", peer, 1, value, "" if value is not None else "not within 30 s") for value in values]


def cells(text: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in text.splitlines()[2:]]


def test_the_documentation_shows_the_simulation_of_the_current_pace() -> None:
    assert "\n".join(lost_time.table()) in Path(ROOT, "docs/explanation/performance.md").read_text()


def test_failures_are_not_part_of_the_median() -> None:
    measured = samples("raylaunch", 0.1, 0.2, 0.1, None, 0.1, 0.9) + samples("torchrun", None, 2.0, None)
    ours, theirs = cells(table([KILL], measured))
    assert ours[:5] == ["a kill, s", "raylaunch", "5 of 6", "0.10", "0.10 - 0.90"]
    assert theirs == ["", "torchrun", "1 of 3", "too few: 2.00", "2.00 - 2.00", "2.00", "20.00", ""]
    assert ours[7] == "<= 0.15: reached; <= 0.5 x torchrun (0.05): reached"


def test_a_peer_that_always_fails_is_shown() -> None:
    ours, theirs = cells(table([KILL], samples("raylaunch", 0.2) + samples("torchrun", None)))
    assert theirs[:4] == ["", "torchrun", "0 of 1", "never"]
    assert ours[7] == "<= 0.15: **missed**; torchrun: can't tell"
    assert failures(samples("torchrun", None, None)) == "- kill, torchrun: not within 30 s (2 x)\n"


def test_the_lowest_rate_is_the_worst() -> None:
    row = Row(
        "kill",
        "speed",
        "steps per second",
        ("raylaunch", "torchrun"),
        {"raylaunch": (Goal(0.98, of="torchrun", least=True),)},
        more_is_better=True,
    )
    ours, _ = cells(table([row], samples("raylaunch", 95.0, 99.0, 98.0) + samples("torchrun", 100.0)))
    assert ours[5] == "95.00"
    assert ours[7] == ">= 0.98 x torchrun (0.98): reached"


def test_an_expectation_can_be_the_sum_of_two_peers() -> None:
    goal = Goal(1.0, of="torchrun", plus="ray-start")
    row = Row("kill", "a launch", "s", ("raylaunch", "torchrun", "ray-start"), {"raylaunch": (goal,)})
    launchers = samples("raylaunch", 9.0) + samples("torchrun", 6.0)
    assert "(0.90): reached" in table([row], launchers + samples("ray-start", 4.0))
    assert "can't tell" in table([row], launchers + samples("ray-start", None))


def test_every_sample_has_its_row() -> None:
    assert {what for scenario in SCENARIOS.values() for what in scenario.what} == {row.what for row in ROWS}


def test_a_run_of_some_scenarios_replaces_only_their_tables(tmp_path: Path) -> None:
    (tmp_path / "benchmarks").mkdir()
    readme, page = (
        Path(shutil.copy(f"{ROOT}/{name}", tmp_path / name)) for name in ("README.md", "benchmarks/README.md")
    )
    write_pages(str(tmp_path), samples("raylaunch", 123.45))
    assert readme.read_text() == Path(ROOT, "README.md").read_text()

    (tmp_path / "docs").mkdir()
    partial_run = [
        *(Sample("readme-ddp-launch", STANDALONE, 1, value) for value in (1.0, 2.0, 3.0, 4.0, 50.0)),
        Sample("readme-ddp-launch", UNSHARED, 1, 8.0),
        Sample("readme-1gb-restored", STANDALONE, 1, 2.0),
        Sample("readme-1gb-restored", STANDALONE, 2, None),
    ]
    write_pages(str(tmp_path), partial_run)
    assert "| 3.0 / 8.0 (1 of 5 runs) | not measured" in readme.read_text()
    assert "2.0 (1 of 2 failed)" in (tmp_path / "docs/failure-cost.svg").read_text()
    assert "1.0 - 50.0" in page.read_text()
    assert "123.45" in page.read_text()


@pytest.mark.heavy
def test_the_benchmark_of_a_large_state_finds_one_wrong_value() -> None:
    program = """
import torch.distributed as dist
from benchmarks.large_state import Training, Workload
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
training = Training(Workload(gb=0.001, tensors=8, parallel="ddp", step_seconds=0))
training.step(0)
training.verify(steps=1, after="a step")
next(iter(training.entries["optimizer"].state.values()))["exp_avg"][-1, -1] += 1
training.verify(steps=1, after="the damage")
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert "wrong values after the damage" in done.stderr
