"""A Ray that raylaunch starts fits into the limits of a login node, or the error names the limit."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.helpers.harness import LONGEST

FUNCTION = """
import raylaunch, torch
print("sum", raylaunch.run(lambda: torch.ones(3).sum().item(), num_workers=1, max_restarts=0)[0])
"""
IN_A_LOCAL_CLUSTER = f"""
from raylaunch.testing import LocalCluster
with LocalCluster():
    exec({FUNCTION!r})
"""
COMMANDS = {
    "function": ["-c", FUNCTION],
    "script": ["-m", "raylaunch", "run", "--standalone", "--no-use-gpu", "train.py"],
    "job": ["-m", "raylaunch", "cluster", "--nnodes=1", "--", sys.executable, "-c", FUNCTION],
    "local cluster": ["-c", IN_A_LOCAL_CLUSTER],
}
#: torch's CUDA build maps several GB of libraries, so the limit is relative to the size of a process with torch.
TORCH_KIB = "import psutil, torch; print(psutil.Process().memory_info().vms // 1024)"


def run_limited(limits, kind, directory):
    (directory / "train.py").write_text("import torch; print('sum', torch.ones(3).sum().item())")
    command = ["bash", "-c", f'ulimit {limits} && exec "$@"', "bash", sys.executable, *COMMANDS[kind]]
    environ = {**os.environ, **({"RAY_ADDRESS": "local"} if kind == "function" else {})}
    return subprocess.run(
        command, cwd=directory, env=environ, capture_output=True, text=True, timeout=LONGEST, check=False
    )


@pytest.mark.usefixtures("empty_machine")
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=pytest.mark.nightly) for kind in list(COMMANDS)[1:]] + ["function"]
)
def test_a_run_fits_into_both_limits(kind, tmp_path):
    address_space = int(subprocess.check_output([sys.executable, "-c", TORCH_KIB])) + 2_000_000
    done = run_limited(f"-v {address_space} -f 100000", kind, tmp_path)
    assert "sum 3.0" in done.stdout, done.stderr


@pytest.mark.usefixtures("empty_machine")
@pytest.mark.parametrize("flag", ["-v", pytest.param("-f", marks=pytest.mark.nightly)])
def test_a_limit_that_is_too_low_is_named(flag, tmp_path):
    done = run_limited({"-v": "-v 800000", "-f": "-f 10000"}[flag], "script", tmp_path)
    assert done.returncode != 0
    assert re.search(rf"`ulimit {flag}` allows only \d+ MiB. Raise that limit above \d+ MiB", done.stderr)
    assert "Traceback" not in done.stderr
