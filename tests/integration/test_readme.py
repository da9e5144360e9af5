"""The README's program, its job and its test work as printed. tests/cuda runs the same program on simulated GPUs."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.helpers.documentation import ROOT, readme_files, text_of
from tests.helpers.jobs import JobCluster


@pytest.mark.matrix
def test_the_program_trains_on_cpus_without_a_cluster(empty_machine, tmp_path):
    (tmp_path / "train.py").write_text(readme_files()["train.py"])
    environment = {**os.environ, "RAY_ADDRESS": "local"}
    output = subprocess.check_output([sys.executable, "train.py", "--cpu"], cwd=tmp_path, env=environment, text=True)
    assert ": 1.00" in output


@pytest.mark.nightly
def test_the_program_trains_as_a_job(tmp_path):
    (tmp_path / "train.py").write_text(readme_files()["train.py"])
    (line,) = re.findall(r"^ray job submit .*", text_of(ROOT / "README.md"), flags=re.MULTILINE)
    cluster = JobCluster(token=False, PATH=f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}")
    try:
        command = [*line.replace("http://HEAD:8265", cluster.http).split(), "--cpu"]
        output = subprocess.check_output(command, cwd=tmp_path, env=cluster.environment, text=True)
    finally:
        cluster.end()
    assert ": 1.00" in output


@pytest.mark.spec
def test_the_test_passes(start_pytest):
    session = start_pytest(readme_files())
    assert list(session.outcomes().values()) == ["PASSED"], session.said()
