"""A loader's workers come from multiprocessing's forkserver, as they do by default since Python 3.14."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.harness import LONGEST, nothing_is_left

pytestmark = pytest.mark.nightly

PROGRAM = Path(__file__).parents[1].joinpath("programs", "loader_program.py")


@pytest.mark.matrix
@pytest.mark.parametrize("mode", ["actor", "script"])
def test_a_loader_with_workers_survives_a_restart_and_leaves_no_process(one_node, tmp_path, mode):
    launcher = []
    if mode == "script":
        launcher = ["-m", "raylaunch", "run", "--max-restarts=1", "--spares=0", f"--log-dir={tmp_path / 'runs'}"]
    environment = {**os.environ, "RAY_ADDRESS": one_node.address}

    line = [sys.executable, *launcher, PROGRAM, tmp_path, mode]
    subprocess.run(line, env=environment, timeout=3 * LONGEST, check=True)

    for restart_count in (0, 1):
        descendants = [int(pid) for pid in (tmp_path / f"pids-{restart_count}").read_text().split()]
        assert len(descendants) >= 2, "the forkserver and the worker"
        nothing_is_left(tmp_path / "runs", seconds=LONGEST, pids=descendants)
