"""The kernel kills a rank for lack of memory, in a cgroup with a limit. The run continues without spares."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.harness import eventually

#: The first generation fills the memory once it has a spare.
SCRIPT = """
import os, pathlib, time
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    while "spares are ready" not in pathlib.Path("stderr").read_text():
        context.progress(step := step + 1)
        time.sleep(0.1)
    hoard = []
    while True:
        hoard.append(b"x" * 2**26)
"""
PRELUDE = "import raylaunch\ncontext = raylaunch.get_context()\nstep = 0"


@pytest.fixture
def cgroup():
    """A cgroup of version 1 with 2 GB. With version 2, a process's own cgroup usually can't have such children."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    own_paths = [line.split(":", 2)[2] for line in lines if ":memory:" in line]
    try:
        directory = Path(f"/sys/fs/cgroup/memory{own_paths[0]}", f"raylaunch-test-{os.getpid()}")
        directory.mkdir()
    except (IndexError, OSError):
        pytest.skip("needs root, and the memory controller of cgroups v1")
    (directory / "memory.limit_in_bytes").write_text(str(2 * 2**30))
    yield directory
    eventually(lambda: not (directory / "cgroup.procs").read_text(), "the exit of the run's processes")
    directory.rmdir()


def test_the_run_gives_up_its_spares(cgroup, tmp_path):
    (tmp_path / "train.py").write_text(PRELUDE + SCRIPT)
    line = (
        f"echo $$ >{cgroup}/cgroup.procs; exec {sys.executable} -m raylaunch run --standalone --max-restarts=1 train.py"
    )
    with (tmp_path / "stderr").open("w") as stderr:
        launcher = subprocess.run(["sh", "-c", line], cwd=tmp_path, stderr=stderr, check=False, timeout=300)
    output = (tmp_path / "stderr").read_text()
    assert launcher.returncode == 0, output
    assert "out of memory" in output
    assert "without spares" in output
