"""The GPU benchmark runs with its tiny model on CPUs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.experiment import ROOT
from benchmarks.gpu.events import steps_of
from benchmarks.gpu.records import load


@pytest.mark.nightly
def test_the_benchmark_measures_real_recoveries_and_each_kind_of_copy(tmp_path: Path) -> None:
    results = tmp_path / "results.json"
    options = ["--only", "recovery", "snapshots", "--blocks=2", "--no-warm-up", f"--results={results}"]
    finished = subprocess.run(
        [sys.executable, "-m", "benchmarks.gpu", *options],
        cwd=ROOT,
        env=os.environ | {"CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert finished.returncode == 0, finished.stdout + finished.stderr

    rows = [line for line in finished.stdout.splitlines() if line.startswith("|")]
    assert any("DefaultStager" in row for row in rows)
    assert [row for row in rows if "not measured" in row and "GPU memory" not in row] == []

    ours, torchrun, _ = load(results)
    assert steps_of(ours.events, generation=1)[0]["step"] > 0
    assert steps_of(torchrun.events, generation=1)[0]["step"] > 0

    # The comparison is fair only if both launchers run the same training.
    our_losses, their_losses = (
        [step["loss"] for step in steps_of(record.events, generation=0)[:2]] for record in (ours, torchrun)
    )
    assert our_losses == pytest.approx(their_losses)
