"""`raylaunch doctor`: what is wrong with a node, and what to do."""

from __future__ import annotations

import math
import subprocess
import sys
from dataclasses import replace

import pytest

from raylaunch import RunResult
from raylaunch._internal import cli
from raylaunch._internal.cli.doctor import check_nodes, check_recovery
from raylaunch._internal.cli.doctor_training import KILLED_STEP
from raylaunch._internal.cli.node_probe import NodeInfo, _torch_gpus

HERE = {"python": "3.11", "raylaunch": "1.0", "torch": "2.13.0", "ray": "2.60.0"}
GOOD = NodeInfo("aaaaaaaa11", "10.0.0.1", HERE, 8, 8, 1 << 34, 1 << 40, "/tmp/ray/logs", 65536, math.inf)


def test_healthy_nodes_pass():
    built_for_cpus = replace(GOOD, node="bb", versions={**HERE, "torch": f"{HERE['torch']}+cpu"})
    checks = list(check_nodes([GOOD, built_for_cpus, replace(GOOD, node="cc", locked_memory=None)], HERE))
    assert all(check.ok and not check.remedy for check in checks)


@pytest.mark.parametrize(
    ("name", "change", "found"),
    [
        ("versions", {"versions": {**HERE, "torch": "2.12.0"}}, "torch 2.12.0"),
        ("GPUs", {"torch_gpus": 0}, "torch sees 0"),
        ("GPUs", {"torch_gpus": "torch can't be imported"}, "can't be imported"),
        ("CUDA", {"cuda_error": 12345}, "12345"),
        ("/dev/shm", {"free_shm": 64 << 20}, "0.1 GiB"),
        ("open files", {"open_files": 1024}, "1024"),
        ("locked memory", {"locked_memory": 8 << 20}, "8192 KiB"),
        ("log disk", {"free_disk": 0}, "/tmp/ray/logs"),
    ],
)
def test_a_bad_node_is_named(name, change, found):
    bad = [replace(GOOD, node=f"b{number}", **change) for number in range(9)]
    (failed,) = [check for check in check_nodes([GOOD, *bad], HERE) if not check.ok]
    assert failed.name == name
    assert found in failed.found
    assert "b0" in failed.found
    assert "6 more" in failed.found
    assert "aaaaaaaa" not in failed.found
    assert failed.remedy


@pytest.mark.parametrize(
    ("resumed_step", "difference", "restarts", "ok"),
    [
        pytest.param(KILLED_STEP - 1, 1e-15, 1, True, id="rounding"),
        pytest.param(KILLED_STEP, 1e-5, 1, False, id="other weights"),
        pytest.param(KILLED_STEP, math.nan, 1, False, id="NaN"),
        pytest.param(0, 0.0, 1, False, id="no snapshot"),
        pytest.param(KILLED_STEP, 0.0, 2, False, id="another failure"),
    ],
)
def test_one_rank_can_fail_the_training(resumed_step, difference, restarts, ok):
    values = ((KILLED_STEP, 0.0), (resumed_step, difference))
    result = RunResult(values, run_id="doctor", world_size=2, generation=restarts + 1, restarts=restarts, journal="")
    assert check_recovery("NCCL", result).ok is ok


def test_a_python_that_says_nothing_is_reported(monkeypatch):
    monkeypatch.setattr(sys, "executable", "false")
    assert "exit code 1" in _torch_gpus()


def test_the_limit_on_locked_memory_is_read(python):
    program = """
import os, resource
from raylaunch._internal.cli.node_probe import _lockable_memory
resource.setrlimit(resource.RLIMIT_MEMLOCK, (4096, 4096))
if os.getuid() == 0:
    os.setuid(65534)  # drops CAP_IPC_LOCK
print(_lockable_memory())
"""
    assert python(program).communicate()[0] == "4096\n"


def test_a_failed_check_is_in_the_exit_code(monkeypatch, capsys):
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    assert cli.main(["doctor"]) == 1
    assert "FAILED  cluster" in capsys.readouterr().out


def test_the_doctor_ends_in_time():
    program = """
import time
from raylaunch._internal.cli.doctor import time_limit
with time_limit(0.1):
    time.sleep(1000)
"""
    ended = subprocess.run([sys.executable, "-c", program], stderr=subprocess.PIPE, text=True)
    assert ended.returncode == 1
    assert "0.1 s" in ended.stderr
