"""raylaunch.distutils alone, in groups of 1 to 4, under Slurm's and torchrun's variables, in raylaunch's workers.

The checks for all of them are in distutils_checks.py.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from distutils_checks import CHECKS, run_checks
from facts import facts
from harness import light_forks

import raylaunch

GANG = Path(__file__).with_name("distutils_gang.py")
CONFIG = {"submit": False, "world_size": None, "cpu": True, "distributed_backend": "gloo"}

#: The scenarios of distutils_gang.py, with their numbers of ranks.
PLAYS = {"alone": 1, "environment": 1, "file1": 1, "file2": 2, "file4": 4, "slurm": 2, "torchrun": 2}


def run_python(*arguments: str) -> None:
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "CURRRENT_DEVICE"):
        environment.pop(name, None)
    command = [sys.executable, *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr


def reports(folder: Path, name: str, size: int) -> list[dict[str, Any]]:
    """Return what the ranks of a scenario have written."""
    found = [json.loads((folder / f"{name}-{rank}.json").read_text()) for rank in range(size)]
    assert not [report["broken"] for report in found if "broken" in report]
    return found


@pytest.fixture(scope="module")
def played(tmp_path_factory):
    """The reports of all scenarios, by name."""
    folder = tmp_path_factory.mktemp("distutils")
    run_python(str(GANG), str(folder))
    return {name: reports(folder, name, size) for name, size in PLAYS.items()}


def assert_all_hold(results: list[dict[str, str]]) -> None:
    for rank, checks in enumerate(results):
        broken = {name: trace for name, trace in checks.items() if trace}
        assert not broken, f"rank {rank}: {''.join(broken.values())}"
        assert list(checks) == list(CHECKS)


# -- the checks, everywhere ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("play", PLAYS)
def test_every_check_holds(played, play):
    assert_all_hold([report["checks"] for report in played[play]])


def test_nothing_here_imports_ray(played):
    (report,) = played["alone"]
    assert report["modules"] == ["raylaunch.distutils", "torch"]


@pytest.mark.nightly
def test_every_check_holds_in_a_script(one_node, tmp_path):
    run_python("-m", "raylaunch", "run", "--spares=0", "--nproc-per-node=2", str(GANG), str(tmp_path), "torchrun")
    found = reports(tmp_path, "torchrun", 2)
    assert_all_hold([report["checks"] for report in found])
    assert [report["timeout"] for report in found] == [30.0, 30.0]  # half a minute was requested


def in_a_worker() -> dict[str, Any]:
    """Run the checks in a function on raylaunch, in the run's group."""
    from raylaunch import distutils

    context = raylaunch.get_context()
    report: dict[str, Any] = {"there": distutils.initialized(), "device": distutils.get_device_for_local_rank()}
    distutils.setup({**CONFIG, "world_size": context.world_size})
    report["checks"] = run_checks(context.rank, context.world_size)
    distutils.cleanup()
    report["left"] = distutils.initialized()
    return report


@pytest.mark.nightly
def test_every_check_holds_in_a_run(one_node, start):
    result = start(in_a_worker, num_workers=2, backend="gloo", **light_forks(__name__)).result()
    assert_all_hold([report.pop("checks") for report in result])
    assert list(result) == [{"there": True, "device": "cpu", "left": False}] * 2


# -- setup and cleanup -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("play", ["file1", "file2", "file4"])
def test_setup_forms_another_group_after_cleanup(played, play):
    size = PLAYS[play]
    for report in played[play]:
        assert report["left"] == [False, 0, 1, 5]
        assert not report["device_left"]
        assert re.search("group=.*left", report["stale"])
        assert report["again"] == [size, list(range(size))]


def test_one_process_forms_a_group_of_one(played):
    (report,) = played["environment"]
    assert report["initialized"]
    assert report["again"] == [True, 1]


def test_slurm_gives_timeout_and_file_name(played):
    for report in played["slurm"]:
        assert report["timeout"] == 30.0
        assert report["by_file"] == 2
        assert report["files"] == [".distributed-shared-file-0-slurm-7-0"]  # one file per job and start


@pytest.fixture
def no_launcher(monkeypatch):
    """Remove the variables of launchers and of Slurm."""
    for name in list(os.environ):
        if name.startswith("SLURM_") or name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
            monkeypatch.delenv(name)
    monkeypatch.delenv("CURRRENT_DEVICE", raising=False)
    before = dict(os.environ)
    yield monkeypatch
    os.environ.clear()  # distutils sets variables, for the process
    os.environ.update(before)


@pytest.mark.parametrize(
    ("variables", "changes", "error", "told"),
    [
        ({}, {"submit": True}, RuntimeError, "SLURM_STEP_NODELIST ... SLURM_JOB_NODELIST"),
        ({"SLURM_JOB_NODELIST": "n1"}, {"submit": True}, RuntimeError, "SLURM_NTASKS"),
        (
            {"SLURM_JOB_NODELIST": "n1", "SLURM_NTASKS": "4"},
            {"submit": True, "world_size": 8},
            raylaunch.ConfigError,
            "world_size=8: ... 4 ranks",
        ),
        (
            {"SLURM_JOB_NODELIST": "n1", "SLURM_NTASKS": "4", "PATH": "/nowhere"},
            {"submit": True},
            RuntimeError,
            "`scontrol show hostnames n1` failed",
        ),
        ({}, {"world_size": 2}, RuntimeError, "MASTER_ADDR"),
        (
            {"WORLD_SIZE": "4", "MASTER_ADDR": "x"},
            {"world_size": 2},
            raylaunch.ConfigError,
            "world_size=2: ... 4 ranks",
        ),
        ({"WORLD_SIZE": "4", "MASTER_ADDR": "x"}, {}, RuntimeError, " RANK"),
        (
            {},
            {"init_method": "file", "shared_file_dir": "/no/such/folder"},
            raylaunch.ConfigError,
            "shared_file_dir ... /no/such/folder",
        ),
    ],
)
def test_setup_says_why_it_forms_no_group(no_launcher, variables, changes, error, told):
    from raylaunch import distutils

    for name, value in variables.items():
        no_launcher.setenv(name, value)
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):  # put back what setup sets
        no_launcher.setenv(name, os.environ.get(name, "")) if name in os.environ else no_launcher.delenv(
            name, raising=False
        )
    with pytest.raises(error) as raised:
        distutils.setup({**CONFIG, **changes})
    assert re.search(facts(told), str(raised.value))
    assert not distutils.initialized()


def test_the_error_of_scontrol_is_quoted(no_launcher, tmp_path):
    from raylaunch import distutils

    scontrol = tmp_path / "scontrol"
    scontrol.write_text("#!/bin/sh\necho 'Invalid hostlist: n[' >&2\nexit 1\n")
    scontrol.chmod(0o755)
    no_launcher.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    no_launcher.setenv("SLURM_JOB_NODELIST", "n[")
    no_launcher.setenv("SLURM_NTASKS", "1")
    with pytest.raises(RuntimeError, match="Invalid hostlist"):
        distutils.setup({**CONFIG, "submit": True})


def test_alone_the_environment_is_rank_0_of_1(no_launcher):
    from raylaunch import distutils

    names = ("MASTER_ADDR", "MASTER_PORT", "RANK", "LOCAL_RANK", "WORLD_SIZE")
    for name in names:
        no_launcher.setenv(name, "7")  # so that it is put back
    distutils.setup_env_local()
    assert [distutils.os_environ_get_or_throw(name) for name in names] == ["localhost", "0", "0", "0", "1"]
    no_launcher.delenv("RANK")
    with pytest.raises(RuntimeError, match="RANK is not set"):
        distutils.os_environ_get_or_throw("RANK")


# -- the device ------------------------------------------------------------------------------------------------------


def test_the_device_is_assigned_or_guessed(no_launcher, caplog):
    from raylaunch import context, distutils

    no_launcher.setattr("torch.cuda.is_available", lambda: False)
    assert distutils.get_device_for_local_rank() == "cpu"
    assert "assign_device_for_local_rank" in caplog.text
    caplog.clear()
    no_launcher.setattr(context, "_context", raylaunch.Context(run_id="r", device="cuda:1"))
    assert distutils.get_device_for_local_rank() == "cuda:1"
    no_launcher.setenv(distutils.CURRENT_DEVICE_STR, "put back")
    distutils.assign_device_for_local_rank(cpu=True, local_rank=3)
    assert os.environ["CURRRENT_DEVICE"] == distutils.get_device_for_local_rank() == "cpu"
    with pytest.raises(RuntimeError, match=r"local_rank=0.*0 GPUs"):
        distutils.assign_device_for_local_rank(cpu=False, local_rank=0)
    assert not caplog.text
    no_launcher.setenv("CURRRENT_DEVICE", "tpu:0")
    with pytest.raises(ValueError, match=r"'tpu:0'.*cuda:N"):
        distutils.get_device_for_local_rank()


def on_a_gpu() -> None:
    """Test CUDA and a group with NCCL, in a separate process."""
    import torch

    from raylaunch import distutils

    distutils.setup({"submit": False, "world_size": 1, "cpu": False, "distributed_backend": "nccl"})
    assert distutils.get_device_for_local_rank() == "cuda:0"
    data = torch.arange(3)
    averaged = distutils.all_reduce(data, average=True, device="cuda:0")
    assert (averaged.device.type, averaged.dtype, data.tolist()) == ("cuda", torch.float32, [0, 1, 2])
    moved = distutils.all_reduce(data.float(), device="cuda:0")
    assert moved.device.type == "cuda"
    assert [one.device.type for one in distutils.all_gather(data, device="cuda:0")] == ["cuda"]
    distutils.cleanup()
    assert "CURRRENT_DEVICE" not in os.environ


def test_on_a_gpu():
    import torch

    if not torch.cuda.is_available():
        pytest.skip("needs a GPU")
    program = "import test_distutils; test_distutils.on_a_gpu()"
    subprocess.run([sys.executable, "-c", program], check=True, cwd=Path(__file__).parent)
