"""Ranks have the driver's settings of multiprocessing, and their child processes can use the public objects."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[1] / "programs" / "child_processes.py"


@pytest.mark.parametrize("interface", ["run", pytest.param("launcher", marks=pytest.mark.nightly)])
def test_settings_reach_the_ranks_and_objects_reach_their_children(one_node, tmp_path, interface):
    command = [sys.executable, "-W", "error::UnicodeWarning", PROGRAM, interface]
    environ = {**os.environ, "RAY_ADDRESS": one_node.address}
    driver = subprocess.run(command, env=environ, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert driver.returncode == 0, driver.stderr
    assert "INFO/SpawnPoolWorker" in driver.stderr
