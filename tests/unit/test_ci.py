"""`.ci/run` fails if a stage fails, and the GitHub workflow runs the same stages."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
#: The real `make` would run all of CI, including these tests.
FAKE_MAKE = '#!/bin/sh\ntest "$1" != "$FAILING_TARGET"\n'


def run_ci(folder: Path, *stages: str, failing_target: str = "") -> tuple[int, dict[str, str]]:
    """Return the exit code of `.ci/run`, and the outcome of each target in its final table."""
    make = folder / "make"
    make.write_text(FAKE_MAKE)
    make.chmod(0o755)
    environment = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", "FAILING_TARGET": failing_target}
    process = subprocess.run([ROOT / ".ci/run", *stages], env=environment, capture_output=True, text=True, check=False)

    _, _, table = process.stdout.partition("== times of the stages\n")
    *rows, _total = [line.split(maxsplit=3) for line in table.splitlines()]
    return process.returncode, {target: outcome for target, _seconds, _unit, outcome in rows}


def test_the_workflow_has_a_job_for_each_stage(tmp_path):
    exit_code, outcomes = run_ci(tmp_path)
    assert exit_code == 0
    stages = [target for target in outcomes if not target.startswith(".venv")]
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    assert sorted(workflow["jobs"]["stage"]["strategy"]["matrix"]["stage"]) == sorted(stages)


def test_a_single_stage_runs_alone(tmp_path):
    assert run_ci(tmp_path, "demo") == (0, {"demo": "passed"})


@pytest.mark.parametrize("target", ["test", ".venv-cuda/.ready", ".venv/.ready-frameworks"])
def test_a_failure_ends_the_run_even_if_it_is_in_the_background(tmp_path, target):
    exit_code, outcomes = run_ci(tmp_path, failing_target=target)
    assert exit_code == 1
    assert outcomes[target] == "FAILED"
    assert "test-frameworks" not in outcomes
