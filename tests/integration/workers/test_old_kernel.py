"""Runs on a kernel without pidfds, which a seccomp filter imitates."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.helpers import old_kernel
from tests.helpers.harness import LONGEST

pytestmark = pytest.mark.nightly

SCRIPT = """
import os, signal
restarts = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
if restarts == 0:
    os.kill(os.getpid(), signal.SIGKILL)
if restarts == 1:
    os._exit(7)
print("trained")
"""


def test_a_killed_script_is_restarted(empty_machine, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    launcher = [sys.executable, "-m", "raylaunch", "run", "--standalone", "--max-restarts=2", "train.py"]
    line = [sys.executable, old_kernel.__file__, "ENOSYS", *launcher]
    ended = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=LONGEST)
    assert ended.returncode == 0, ended.stderr
    assert "trained" in ended.stdout
    assert "SIGKILL" in ended.stderr
    assert "presumably" not in ended.stderr
    assert "code 7" in ended.stderr
