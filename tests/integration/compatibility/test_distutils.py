"""raylaunch.distutils alone, in groups of 1 to 4, under Slurm's and torchrun's variables, in raylaunch's workers.

The checks for all of them are in distutils_checks.py.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch import distutils
from tests.helpers.harness import light_forks
from tests.helpers.messages import message_pattern
from tests.integration.programs.distutils_checks import run_checks

CONFIG = {"submit": False, "world_size": None, "cpu": True, "distributed_backend": "gloo"}


def timeout_of_the_group() -> float:
    return dist.group.WORLD._get_backend(torch.device("cpu")).options._timeout.total_seconds()


def test_every_check_holds_without_a_group(no_launcher):
    run_checks(0, 1)


def test_nothing_here_imports_ray():
    program = "import sys, raylaunch.distutils; sys.exit('ray' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.ranks(2, backend=None)
def test_every_check_holds_with_the_variables_of_torchrun():
    distutils.setup({**CONFIG, "timeout": 0.5})
    run_checks(int(os.environ["RANK"]), 2)
    assert timeout_of_the_group() == 30
    distutils.cleanup()


@pytest.mark.ranks(2, backend=None)
def test_fairchems_whole_config_receives_the_local_rank():
    fields = {"submit": False, "summit": False, "world_size": 2, "distributed_backend": "gloo", "optim": {"lr": 0.1}}
    for _ in ("a new group", "the existing group"):
        config = dict(fields)
        distutils.setup(config)
        assert config == {**fields, "local_rank": distutils.get_rank()}
        assert distutils.get_device_for_local_rank() == "cpu"

    class Struct(dict):
        def __setitem__(self, key, value):
            raise KeyError(f"like Hydra's configuration, this mapping refuses the new key {key}")

    distutils.setup(Struct(fields))


def sum_after_a_killed_generation(directory: str) -> int:
    context = raylaunch.get_context()
    distutils.setup({**CONFIG, "init_method": "file", "shared_file_dir": directory, "timeout": 0.5})
    total = distutils.all_reduce(1)
    if context.restart_count == 0:
        os._exit(1)
    return total


@pytest.mark.nightly
def test_a_restart_does_not_meet_in_the_file_of_a_killed_generation(one_node, start, tmp_path):
    options = {"num_workers": 3, "resources_per_worker": {"CPU": 0.5}, "backend": None, "max_restarts": 1}
    run = start(sum_after_a_killed_generation, args=(str(tmp_path),), **options, **light_forks(__name__))
    assert list(run.result()) == [3, 3, 3]


@pytest.mark.nightly
def test_every_check_holds_in_a_script(one_node, tmp_path):
    (tmp_path / "train.py").write_text(
        f"import sys; sys.path += {sys.path}\n"
        f"from {__name__} import test_every_check_holds_with_the_variables_of_torchrun as check; check()"
    )
    command = [sys.executable, "-m", "raylaunch", "run", "--spares=0", "--nproc-per-node=2", "train.py"]
    subprocess.run(command, cwd=tmp_path, check=True)


def check_the_group_of_the_run() -> None:
    context = raylaunch.get_context()
    assert distutils.initialized()
    assert distutils.get_device_for_local_rank() == "cpu"
    distutils.setup({**CONFIG, "world_size": context.world_size})
    run_checks(context.rank, context.world_size)
    distutils.cleanup()
    assert not distutils.initialized()


@pytest.mark.nightly
def test_every_check_holds_in_a_run(one_node, start):
    start(check_the_group_of_the_run, num_workers=2, backend="gloo", **light_forks(__name__)).result()


@pytest.mark.ranks(1, 2, 4, backend=None)
def test_setup_forms_another_group_after_cleanup(tmp_path, monkeypatch):
    monkeypatch.delenv("MASTER_ADDR")  # With a launcher's address, the ranks wouldn't meet in a file.
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    config = {**CONFIG, "world_size": size, "init_method": "file", "shared_file_dir": str(tmp_path)}
    distutils.setup({**config, "array_job_num": "first"})
    first_group = dist.group.WORLD
    run_checks(rank, size)

    distutils.cleanup()
    distutils.cleanup()
    assert not distutils.initialized()
    assert (distutils.get_rank(), distutils.get_world_size(), distutils.all_reduce(5)) == (0, 1, 5)
    assert distutils.CURRENT_DEVICE_STR not in os.environ
    with pytest.raises(ValueError, match=r"group=.*left"):
        distutils.all_reduce(5, group=first_group)

    distutils.setup({**config, "array_job_num": "second"})
    assert distutils.all_gather_objects(rank) == list(range(size))


@pytest.mark.ranks(1, backend=None)
def test_one_process_forms_a_group_of_one(no_launcher):
    for world_size in (1, None):
        distutils.setup({**CONFIG, "world_size": world_size})
        assert distutils.initialized()
        run_checks(0, 1)
        distutils.cleanup()


@pytest.mark.ranks(2, backend=None)
def test_slurm_gives_timeout_and_file_name(tmp_path, tmp_path_factory, monkeypatch):
    rank = os.environ["RANK"]
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR"):
        monkeypatch.delenv(name)
    os.environ.update(SLURM_PROCID=rank, SLURM_LOCALID="0", SLURM_NTASKS="2", SLURM_JOB_ID="slurm-7")
    os.environ.update(SLURM_STEP_NODELIST="n[1-2]", SLURM_JOB_NODELIST="n[1-9]", SLURM_STEP_ID="3")
    scontrol = tmp_path_factory.mktemp("bin") / "scontrol"
    scontrol.write_text('#!/bin/sh\n[ "$*" = "show hostnames n[1-2]" ] && printf "127.0.0.1\\n127.0.0.2\\n"\n')
    scontrol.chmod(0o755)
    monkeypatch.setenv("PATH", str(scontrol.parent), prepend=":")

    config = {**CONFIG, "submit": True, "world_size": 2, "timeout": 0.5}
    distutils.setup(config)
    assert (config["rank"], config["local_rank"]) == (int(rank), 0)
    run_checks(int(rank), 2)
    assert timeout_of_the_group() == 30
    distutils.cleanup()

    distutils.setup({**CONFIG, "submit": True, "init_method": "file", "shared_file_dir": str(tmp_path)})
    assert distutils.all_reduce(1) == 2
    assert [path.name for path in tmp_path.iterdir()] == [".distributed-shared-file-0-slurm-7-0-3-0"]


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
    for name, value in variables.items():
        no_launcher.setenv(name, value)
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):  # put back what setup sets
        no_launcher.setenv(name, os.environ.get(name, "")) if name in os.environ else no_launcher.delenv(
            name, raising=False
        )
    with pytest.raises(error) as raised:
        distutils.setup({**CONFIG, **changes})
    assert re.search(message_pattern(told), str(raised.value))
    assert not distutils.initialized()


def test_the_error_of_scontrol_is_quoted(no_launcher, tmp_path):
    scontrol = tmp_path / "scontrol"
    scontrol.write_text("#!/bin/sh\necho 'Invalid hostlist: n[' >&2\nexit 1\n")
    scontrol.chmod(0o755)
    no_launcher.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    no_launcher.setenv("SLURM_JOB_NODELIST", "n[")
    no_launcher.setenv("SLURM_NTASKS", "1")
    with pytest.raises(RuntimeError, match="Invalid hostlist"):
        distutils.setup({**CONFIG, "submit": True})


def test_alone_the_environment_is_rank_0_of_1(no_launcher):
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
    from raylaunch import _context as context
    from raylaunch import distutils

    no_launcher.setattr("torch.cuda.is_available", lambda: False)
    assert distutils.get_device_for_local_rank() == "cpu"
    assert "assign_device_for_local_rank" in caplog.text
    caplog.clear()
    no_launcher.setattr(context, "_context", raylaunch.Context(run_id="r", _device_name="cuda:1"))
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
