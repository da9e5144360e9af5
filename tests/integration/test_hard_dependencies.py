"""raylaunch works with nothing but its hard dependencies: without Ray's extras, for example."""

from __future__ import annotations

import os
import subprocess
import sysconfig
import venv
from importlib import metadata
from pathlib import Path

import pytest

from tests.helpers.dependencies import ROOT, hard_dependencies, link


@pytest.mark.nightly
@pytest.mark.matrix
def test_each_public_module_works(tmp_path):
    folder = tmp_path / "venv"
    venv.create(folder, symlinks=True)
    site = Path(sysconfig.get_path("purelib", vars={"base": folder}))
    for distribution in (*hard_dependencies(), metadata.distribution("raylaunch")):
        link(distribution, site)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    command = [folder / "bin" / "python", ROOT / "tests/integration/programs/uses_everything.py"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "finished" in done.stderr, "a program that doesn't configure logging sees raylaunch's messages"
    assert "ERROR" not in done.stderr
