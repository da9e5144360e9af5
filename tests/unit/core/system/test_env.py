"""A worker's environment: what is copied from the driver, and what a rank gets."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.system.env import (
    process_env,
    rank_env,
    startup_env,
    tracker_env,
)
from raylaunch._internal.core.system.inheritance import DriverEnvironment, DriverVariables, Inheritance
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.user_env import check_env
from tests.helpers.forkservers import config_for

ASSIGNMENT = Assignment(
    generation=4,
    rank=5,
    local_rank=1,
    node_rank=2,
    world_size=8,
    local_world_size=2,
    num_nodes=4,
    master_addr="10.0.0.7",
    master_port=4711,
    restart_count=1,
    devices=("2", "3"),
    own_devices=(1,),
)


def env_of(assignment: Assignment, *, use_gpu: bool = True, virtual: bool = False) -> dict[str, str]:
    return rank_env(
        assignment,
        run_id="abc",
        max_restarts=3,
        error_file="/tmp/error.json",
        virtual_local_rank=virtual,
        use_gpu=use_gpu,
    )


def copied_env(environ: dict[str, str], patterns: tuple[str, ...]) -> dict[str, str | None]:
    """Return the variables that reach another machine, if the driver's node has none."""
    return DriverVariables(current=environ, node={}).inheritance(patterns, is_local=False).changes


def worker(node: dict[str, str], inherited: Inheritance, env=None, *, use_gpu: bool = False) -> dict[str, str]:
    return process_env(node, run_id="abc", inherited=inherited, env=env or {}, use_cpu=not use_gpu, cwd="/work")


def test_a_nodes_own_variable_overrides_the_default():
    own = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "3"}
    assert own.items() <= worker(own, Inheritance()).items()


def test_ranks_continue_their_wandb_curves():
    resumed = {"WANDB_RESUME": "allow"}
    assert [tracker_env(resumed, "abc", rank) for rank in (0, 3)] == [
        {"WANDB_RUN_ID": "abc", "WANDB_RUN_GROUP": "abc"},
        {"WANDB_RUN_ID": "abc-rank3", "WANDB_RUN_GROUP": "abc"},
    ]
    assert tracker_env({**resumed, "WANDB_RUN_GROUP": "own"}, "abc", 0)["WANDB_RUN_GROUP"] == "own"
    for own in ({}, {"WANDB_RESUME": "never"}, {**resumed, "WANDB_RUN_ID": "own"}):
        assert tracker_env(own, "abc", 0) == {}


def test_a_rank_has_torchruns_whole_environment():
    assert {**worker({}, Inheritance(), use_gpu=True), **env_of(ASSIGNMENT)} == {
        "RANK": "5",
        "LOCAL_RANK": "1",
        "WORLD_SIZE": "8",
        "LOCAL_WORLD_SIZE": "2",
        "GROUP_RANK": "2",
        "GROUP_WORLD_SIZE": "4",
        "NODE_RANK": "2",
        "ROLE_NAME": "default",
        "ROLE_RANK": "5",
        "ROLE_WORLD_SIZE": "8",
        "MASTER_ADDR": "10.0.0.7",
        "MASTER_PORT": "4711",
        "TORCHELASTIC_RESTART_COUNT": "1",
        "TORCHELASTIC_MAX_RESTARTS": "3",
        "TORCHELASTIC_RUN_ID": "abc",
        "TORCHELASTIC_USE_AGENT_STORE": "False",
        "TORCHELASTIC_ERROR_FILE": "/tmp/error.json",
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
        "PYTHONHASHSEED": "0",
        "CUDA_VISIBLE_DEVICES": "2,3",
        "RAYLAUNCH_RUN_ID": "abc",
        "RAYLAUNCH_GENERATION": "4",
    }


@pytest.mark.parametrize(
    ("changes", "virtual", "local_rank", "visible"),
    [
        ({}, False, "1", "2,3"),
        ({}, True, "0", "3"),
        # two GPUs each
        ({"devices": ("0", "1", "2", "3"), "own_devices": (2, 3)}, True, "0", "2,3"),
        # a third of a GPU each: LOCAL_RANK 1 would be the other GPU, LOCAL_RANK 2 none
        ({"local_world_size": 3, "own_devices": (0,)}, False, "0", "2"),
        ({"local_world_size": 3, "local_rank": 2, "own_devices": (1,)}, False, "0", "3"),
        # half a GPU each, all of one
        ({"devices": ("GPU-5ae2",), "own_devices": (0,)}, False, "0", "GPU-5ae2"),
        # a process sees one MIG instance, whatever is listed
        ({"devices": ("MIG-7d0c", "MIG-91fb")}, False, "0", "MIG-91fb"),
    ],
)
def test_local_rank_indexes_the_visible_devices(changes, virtual, local_rank, visible):
    env = env_of(replace(ASSIGNMENT, **changes), virtual=virtual)
    assert (env["LOCAL_RANK"], env["CUDA_VISIBLE_DEVICES"]) == (local_rank, visible)


@pytest.mark.parametrize(("virtual", "local_rank"), [(False, "1"), (True, "0")])
def test_without_gpus_none_is_visible(virtual, local_rank):
    env = env_of(replace(ASSIGNMENT, devices=(), own_devices=()), use_gpu=False, virtual=virtual)
    assert (env["LOCAL_RANK"], env["CUDA_VISIBLE_DEVICES"]) == (local_rank, "")


def test_the_drivers_environment_is_copied_by_pattern():
    environ = {"LR": "0.5", "PATH": "/bin", "AWS_SECRET_ACCESS_KEY": "s"}
    assert set(copied_env(environ, Options().copy_env)) == {"LR", "AWS_SECRET_ACCESS_KEY"}
    assert copied_env(environ, ("AWS_*", "PATH")) == {"AWS_SECRET_ACCESS_KEY": "s", "PATH": "/bin"}


def test_variables_of_other_launchers_are_never_copied():
    names = "RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE NODE_RANK ROLE_RANK ROLE_NAME "
    names += "ROLE_WORLD_SIZE MASTER_ADDR MASTER_PORT TORCHELASTIC_RUN_ID TORCHELASTIC_USE_AGENT_STORE "
    names += "RAYLAUNCH_RUN_ID RAYLAUNCH_GENERATION SLURM_NTASKS SLURMD_NODENAME PMI_RANK PMIX_RANK "
    names += "OMPI_COMM_WORLD_RANK RAY_ADDRESS CUDA_VISIBLE_DEVICES HIP_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES "
    names += "NVIDIA_VISIBLE_DEVICES"
    assert copied_env(dict.fromkeys(names.split(), "1"), ("*",)) == {}


def test_a_users_variable_may_begin_like_a_launchers():
    names = ("GROUP_SIZE", "ROLE_ARN", "MASTER_SEED", "PMI_THRESHOLD", "RAY_SAMPLES", "POD_SIZE", "TORCHELASTIC_MINE")
    variables = dict.fromkeys(names, "1")
    check_env("env", variables)
    assert copied_env(variables, ("*",)) == variables
    assert variables.items() <= worker(variables, Inheritance()).items()


def test_env_overrides_copies_and_defaults():
    env = worker({}, Inheritance(changes={"OMP_NUM_THREADS": "2", "HF_HOME": "a"}), {"HF_HOME": "b"})
    assert (env["OMP_NUM_THREADS"], env["HF_HOME"]) == ("2", "b")
    assert env["ACCELERATE_USE_CPU"] == "true"
    assert "ACCELERATE_USE_CPU" not in worker({}, Inheritance(), use_gpu=True)


HEAD = {"NCCL_SOCKET_IFNAME": "eth0", "HF_HOME": "/head", "WANDB_MODE": "disabled", "FOLD": "1", "PATH": "/head/bin"}
OTHER_NODE = {"NCCL_SOCKET_IFNAME": "ib0", "WANDB_MODE": "offline", "PATH": "/other/bin"}


def inherited_by(node, driver: DriverVariables, patterns=("*",), **machine) -> dict[str, str]:
    """Return the variables of a worker on a node, without those that raylaunch adds."""
    environ = worker(node, driver.inheritance(patterns, **machine))
    return {name: value for name, value in environ.items() if name not in worker({}, Inheritance())}


def test_on_the_drivers_machine_a_worker_has_the_drivers_variables():
    current = {"FOLD": "2", "PATH": "/mine", "AWS_SECRET_ACCESS_KEY": "s", "HF_HOME": "/head"}
    driver = DriverVariables(current=current, node=HEAD, earlier_names=HEAD)
    assert inherited_by(HEAD, driver, is_local=True) == current
    assert inherited_by(HEAD, driver, is_local=True, has_other_python=True) == {**current, "PATH": "/head/bin"}
    assert inherited_by({}, driver, is_local=False) == {"FOLD": "2", "AWS_SECRET_ACCESS_KEY": "s", "HF_HOME": "/head"}


def test_a_variable_of_ray_start_stays_on_all_nodes():
    driver = DriverVariables(current={}, node=HEAD)
    assert inherited_by(HEAD, driver, is_local=True) == HEAD
    assert inherited_by(OTHER_NODE, driver, is_local=False) == OTHER_NODE


@pytest.mark.parametrize("is_local", [False, True])
def test_a_job_passes_on_only_its_own_changes(is_local):
    current = {**HEAD, "NCCL_DEBUG": "INFO"}
    del current["WANDB_MODE"]
    driver = DriverVariables(current=current, node=HEAD, earlier_names=HEAD, descends_from_node=True)
    expected = {"NCCL_SOCKET_IFNAME": "ib0", "NCCL_DEBUG": "INFO", "PATH": "/other/bin"}
    assert inherited_by(OTHER_NODE, driver, is_local=is_local) == expected


def test_a_shells_variable_that_its_node_has_too_only_fills_in():
    driver = DriverVariables(current=HEAD, node=HEAD)
    assert inherited_by(OTHER_NODE, driver, is_local=False) == {**HEAD, **OTHER_NODE}


NAMES = st.sampled_from(["LR", "TEMP", "NCCL_DEBUG", "HF_TOKEN", "PYTHONPATH", "OMP_NUM_THREADS", "PATH", "RANK"])
ENVIRONMENTS = st.dictionaries(NAMES, st.sampled_from(["", "/a", "/b", "/b:/a"]))


@given(
    driver=st.builds(
        DriverVariables,
        current=ENVIRONMENTS,
        node=ENVIRONMENTS,
        earlier_names=st.sets(NAMES),
        passed_names=st.sets(NAMES),
        descends_from_node=st.booleans(),
    ),
    node=ENVIRONMENTS,
    patterns=st.lists(NAMES | st.sampled_from(["*", "NCCL_*"])),
    has_other_python=st.booleans(),
)
def test_equal_nodes_give_their_ranks_equal_variables_wherever_the_driver_is(driver, node, patterns, has_other_python):
    for variables in (node, driver.node):
        local = inherited_by(variables, driver, patterns, is_local=True, has_other_python=has_other_python)
        remote = inherited_by(variables, driver, patterns, is_local=False, has_other_python=has_other_python)
        assert {**local, "PATH": "describes the machine"} == {**remote, "PATH": "describes the machine"}


@pytest.mark.parametrize("is_local", [False, True])
def test_a_runtime_env_wins_over_the_driver(is_local):
    passed = {"NCCL_DEBUG": "INFO", "OMPI_MCA_btl": "tcp"}
    driver = DriverVariables(current={"NCCL_DEBUG": "WARN"}, node={}, passed_names=passed)
    assert inherited_by(passed, driver, is_local=is_local) == passed


def test_an_actor_starts_without_a_variable_that_the_driver_has_removed():
    assert startup_env({"LANG": "C"}, {"LANG": "C", "LD_PRELOAD": "old.so"}) == {"LD_PRELOAD": ""}


def test_a_rank_has_the_drivers_import_order(tmp_path):
    first, last, upload = str(tmp_path), str(tmp_path.parent), "/ray/runtime_resources/working_dir_files/package"
    installed = ("/python", "/python/site-packages")
    inherited = Inheritance(path=(first, "/missing", *installed, last), installed_path=frozenset(installed))
    local = replace(inherited, is_local=True)
    assert local.import_path(["/earlier/run", *installed]) == list(inherited.path)
    assert local.import_path([upload, *installed], passed_path=["/passed"]) == [upload, "/passed", *inherited.path]
    other_python = ["/other", "/other/site-packages"]
    assert inherited.import_path(other_python) == local.import_path(other_python) == [first, *other_python, last]


def test_relative_entries_become_absolute_except_the_placeholder_of_an_editable_package(monkeypatch):
    placeholder = "__editable__.project-0.finder.__path_hook__"
    with monkeypatch.context() as patch:
        patch.setattr("sys.path", ["src", placeholder])
        path = DriverEnvironment.capture().path
    assert path == (os.path.abspath("src"), placeholder)


@pytest.mark.parametrize(
    ("mapping", "words"),
    [
        ({"RANK": "3"}, r"env\['RANK'\]:.*raylaunch sets"),
        ({"MASTER_PORT": "1"}, "raylaunch sets"),
        ({"TORCHELASTIC_RUN_ID": "1"}, "raylaunch sets"),
        ({"CUDA_VISIBLE_DEVICES": "1"}, "CUDA_VISIBLE_DEVICES.*Ray"),
        ({"N": 3}, r"env\['N'\]:.*strings"),
        ({3: "N"}, r"env\[3\]: names and values"),
        ({"A=B": "1"}, "contain '='"),
        ({"": "1"}, "empty"),
        ({"A": "\0"}, "zero byte"),
        (["A=secret"], r"env: must map"),
        ({"RANK": "secret"}, r"env\['RANK'\]"),
        ({"A": b"secret"}, r"env\['A'\]"),
    ],
)
def test_an_env_that_cannot_work_is_refused(mapping, words):
    with pytest.raises(ConfigError, match=words) as refused:
        check_env("env", mapping)
    assert "secret" not in str(refused.value)


def test_an_env_that_can_work_is_not_refused():
    check_env("env", {"MY_FLAG": "1", "RANKING": "best", "RAY_DATA_DISABLE_PROGRESS_BARS": "1", "NCCL_DEBUG": "INFO"})


def command(
    node: dict[str, str], driver: dict[str, str], env: dict[str, str] | None = None, copy: tuple[str, ...] = ("*",)
) -> dict[str, str]:
    return worker(node, Inheritance(changes=copied_env(driver, copy)), env)


def test_a_command_has_the_drivers_whole_environment():
    node = {"LANG": "node", "ONLY_NODE": "1", "HOSTNAME": "node", "OMP_NUM_THREADS": "1", "ACCELERATE_USE_CPU": "1"}
    driver = {"LANG": "driver", "ANYTHING": "a=b", "HOSTNAME": "driver", "PYTHONUNBUFFERED": "1"}
    seen = command(node, driver, {"ANYTHING": "mine"})
    expected = {"LANG": "driver", "ONLY_NODE": "1", "HOSTNAME": "node", "PYTHONUNBUFFERED": "1", "ANYTHING": "mine"}
    expected["ACCELERATE_USE_CPU"] = "1"  # the node's own value, not the default
    assert {name: seen[name] for name in expected} == expected
    assert command(node, {"OMP_NUM_THREADS": "7"})["OMP_NUM_THREADS"] == "7"
    assert command({}, {})["RAYLAUNCH_RUN_ID"] == "abc"  # a cluster that was started under `env -i`


def test_the_driver_does_not_make_its_nodes_one_host_for_nccl():
    node = {"NCCL_HOSTID": "node"}
    driver = {"NCCL_HOSTID": "driver"}
    assert command(node, driver)["NCCL_HOSTID"] == "node"
    assert "NCCL_HOSTID" not in command({}, driver)
    assert command(node, driver, env={"NCCL_HOSTID": "mine"})["NCCL_HOSTID"] == "mine"

    # The driver of a Ray job has the head's value, and may delete it.
    for current in (driver, {}):
        job = DriverVariables(current=current, node=driver, earlier_names=driver, descends_from_node=True)
        assert worker(node, job.inheritance(("*",), is_local=True))["NCCL_HOSTID"] == "node"


def test_machine_variables_come_from_the_node():
    names = "PATH LD_LIBRARY_PATH TMPDIR HOME USER XDG_RUNTIME_DIR SSH_AUTH_SOCK POD_NAME KUBERNETES_PORT CONDA_PREFIX"
    node, driver = (dict.fromkeys(names.split(), whose) for whose in ("node", "driver"))
    assert node.items() <= command(node, driver).items()
    assert not driver.keys() & command({}, driver).keys()
    assert command(node, driver, copy=("*", "PATH"))["PATH"] == "driver"
    assert command(node, driver, {"PATH": "mine"})["PATH"] == "mine"


def test_the_socket_of_wandb_stays_on_the_drivers_machine():
    driver = {"WANDB_SERVICE": "3-41-unix-/tmp/wandb-41-42/socket", "WANDB_PROJECT": "digits"}
    for patterns in (("*",), ("WANDB_*",)):
        assert copied_env(driver, patterns) == {"WANDB_PROJECT": "digits"}
    assert DriverVariables(current=driver, node={}).inheritance(("*",), is_local=True).changes == driver


@pytest.mark.parametrize("where", ["node", "driver"])
def test_no_command_gets_other_launchers_variables(where):
    others = {
        "RANK": "3",
        "MASTER_ADDR": "elsewhere",
        "TORCHELASTIC_RUN_ID": "other",
        "SLURM_PROCID": "3",
        "PMI_RANK": "3",
        "OMPI_COMM_WORLD_RANK": "3",
        "RAY_JOB_ID": "3",
        "CUDA_VISIBLE_DEVICES": "0",
        "RAYLAUNCH_TOKEN": "other",
        "MPI_LOCALRANKID": "3",
        "MV2_COMM_WORLD_RANK": "3",
        "PYTHONBREAKPOINT": "ray.util.rpdb.set_trace",
    }
    node, driver = (others, {}) if where == "node" else ({}, others)
    assert not set(command(node, driver)) & set(others)
    assert command(node, {"PYTHONBREAKPOINT": "0"})["PYTHONBREAKPOINT"] == "0"  # the user's own


def test_what_runtime_env_ships_stays_importable():
    assert command({"PYTHONPATH": "/shipped"}, {"PYTHONPATH": "/mine"})["PYTHONPATH"] == "/mine:/shipped"
    assert "PYTHONPATH" not in command({}, {})


def test_relative_folders_in_pythonpath_become_absolute():
    """They are relative to the rank's directory."""
    assert command({}, {"PYTHONPATH": "src:/mine"}, copy=("PYTHONPATH",))["PYTHONPATH"] == "/work/src:/mine"


@pytest.mark.parametrize("value", ["", ":", ":more", "more:", "/a::/b", ".:../b:~/c:"])
def test_each_entry_of_pythonpath_has_pythons_meaning(tmp_path, value):
    def import_path(variables, *, cwd):
        return subprocess.check_output([sys.executable, "-c", "import sys; print(sys.path)"], env=variables, cwd=cwd)

    shell = {**os.environ, "PYTHONPATH": value}
    rank = process_env({}, run_id="abc", inherited=Inheritance(changes=shell), env={}, use_cpu=True, cwd=str(tmp_path))
    assert import_path(rank, cwd="/") == import_path(shell, cwd=tmp_path)


def test_relative_entries_do_not_follow_a_driver_that_has_changed_its_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", ":src")
    inherited = Inheritance(defaults={"PYTHONPATH": ":src"}, path=("/first", "/first/src"), is_local=True)
    config = replace(config_for(tmp_path, os.getpid()), inherited=inherited)
    assert config.import_path() == ["/first", "/first/src"]


def test_nothing_here_changes_the_environment():
    before = dict(os.environ)
    worker({}, Inheritance())
    env_of(ASSIGNMENT)
    assert dict(os.environ) == before


def test_a_variable_that_is_too_long_is_refused():
    check_env("env", {"A": "x" * 100_000})
    with pytest.raises(ConfigError, match="'A'"):
        check_env("env", {"A": "x" * 200_000})
