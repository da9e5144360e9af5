"""What a rank finds: torchrun's environment, variables copied from the driver, its GPUs, a port that stays its own.

The cluster is started under `env -i`: a local one would inherit the driver's environment, and hide a missing variable.
Its Python is like conda's.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import raylaunch
from raylaunch._internal.core.driver.joining import join
from raylaunch._internal.core.driver.runner import program_arguments
from raylaunch._internal.core.system import temporary_env
from raylaunch._internal.private_apis import ray_private
from tests.helpers.command_lines import PRELUDE, SEES, CommandLine, said
from tests.helpers.harness import CONDA, nothing_is_left

#: A node with 4 CPUs and 4 GPUs, and one with 2 CPUs and 2 GPUs; lives until its stdin is closed.
CLUSTER = """
import sys
from raylaunch.testing._cluster import LocalCluster
with LocalCluster(nodes=1, cpus=4, gpus=4) as cluster:
    cluster.add_node(cpus=2, gpus=2)
    print("cluster", cluster.address, *(node.node_id for node in cluster.nodes), flush=True)
    sys.stdin.read()
"""


@pytest.fixture(scope="module")
def two_nodes():
    """The cluster, with this process as its driver."""
    clean = ["env", "-i", f"PATH={os.environ['PATH']}", f"PYTHONPATH={CONDA}", "RAYLAUNCH_FAKE_GPUS=1"]
    clean += ["CUDA_VISIBLE_DEVICES=0,1,2,3", f"RAY_TMPDIR={os.environ['RAY_TMPDIR']}", "NCCL_HOSTID=shell"]
    with subprocess.Popen(
        [*clean, sys.executable, "-c", CLUSTER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        words = next(line.split() for line in process.stdout if line.startswith("cluster "))
        credentials = {"mode": os.environ.get("RAY_AUTH_MODE"), "token": os.environ.get("RAY_AUTH_TOKEN")}
        # Ray 2.60's `init` sets this variable, which would redirect the breakpoints of later tests.
        with temporary_env.environment({"PYTHONBREAKPOINT": os.environ.get("PYTHONBREAKPOINT")}):
            join(words[1], {"log_to_driver": False}, origin="the test's cluster", advice="")
        yield SimpleNamespace(address=words[1], nodes=words[2:])
        ray.shutdown()
        ray_private.set_credentials(**credentials)
        process.stdin.close()
        assert process.wait(60) == 0


DRIVER_ENV = {
    "NCCL_DEBUG": "INFO",
    "NCCL_HOSTID": "driver",
    "HF_HOME": "/data/hf",
    "OMP_NUM_THREADS": "2",
    "MY_FLAG": "on",
    "OTHER_FLAG": "on",
    "RANK": "7",
    "MASTER_ADDR": "elsewhere",
    "SLURM_PROCID": "7",
    "PMI_RANK": "7",
    "RAY_of_the_driver": "1",
    "CUDA_VISIBLE_DEVICES": "5",
}

#: A module that counts GPUs when it is imported, as deepspeed does, and notes the variables that decide the answer.
ASKS_FOR_GPUS = """
import os, sys
started_with = sys.argv, os.getcwd()
found = [os.environ.get(name) for name in ("CUDA_VISIBLE_DEVICES", "PYTORCH_NVML_BASED_CUDA_CHECK")]
"""


def run_with_driver_env(folder: Path, **options):
    """Run a function that trains like a script for torchrun. Each rank's value describes what the rank has found."""

    def train():
        import asks_for_gpus
        import torch
        import torch.distributed as dist

        assert not hasattr(os, "pidfd_open")  # as in conda's Python
        assert not dist.is_initialized()
        logging.getLogger("training").info("a line of the rank")
        with socket.socket() as thief:
            try:
                thief.bind((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))
                port_is_taken = False
            except OSError as error:
                port_is_taken = error.errno == errno.EADDRINUSE
        dist.init_process_group("gloo")
        total = torch.tensor([float(os.environ["RANK"])])
        dist.all_reduce(total)
        return SimpleNamespace(
            env=dict(os.environ),
            context=raylaunch.get_context(),
            node=ray.get_runtime_context().get_node_id(),
            total=total.item(),
            threads=torch.get_num_threads(),
            port_is_taken=port_is_taken,
            preload_found=asks_for_gpus.found,
            started_with=(sys.argv, os.getcwd()),
            preload_started_with=asks_for_gpus.started_with,
        )

    (folder / "asks_for_gpus.py").write_text(ASKS_FOR_GPUS)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.chdir(folder)
        patch.setattr(sys, "argv", ["train.py", "--lr", "0.5"])
        patch.setattr(logging.getLogger("training"), "level", logging.INFO)
        for name, value in DRIVER_ENV.items():
            patch.setenv(name, value)
        preload = ("torch", "asks_for_gpus")
        result = raylaunch.run(train, backend=None, preload=preload, spares=0, log_dir=folder, **options)
    nothing_is_left(folder)
    return result


# -- three ranks with GPUs, on two nodes -----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def other_jobs_gpu(two_nodes):
    """The GPU that another job uses on the bigger node."""

    @ray.remote(num_cpus=0, num_gpus=1)
    class OtherJob:
        def gpu(self):
            return str(ray.get_gpu_ids()[0])

    on_bigger_node = NodeAffinitySchedulingStrategy(two_nodes.nodes[0], soft=False)
    actor = OtherJob.options(scheduling_strategy=on_bigger_node).remote()
    yield ray.get(actor.gpu.remote())
    ray.kill(actor)


@pytest.fixture(scope="module")
def ranks(other_jobs_gpu, tmp_path_factory):
    """The result of a run with two ranks on the bigger node, and one on the smaller node."""
    options = {"use_gpu": True, "resources_per_worker": {"CPU": 2}, "max_restarts": 5}
    options["env"] = {"HF_HOME": "/mine"}
    options["runtime_env"] = {"env_vars": {"OTHER_FLAG": "passed", "PYTHONPATH": str(CONDA)}}
    return run_with_driver_env(tmp_path_factory.mktemp("runs"), num_workers=3, **options)


def column(ranks, name: str) -> list[str]:
    """Return the values of a variable, by rank."""
    return [rank.env[name] for rank in ranks]


def test_ranks_form_their_group_from_the_environment(ranks):
    assert [rank.total for rank in ranks] == [3.0, 3.0, 3.0]
    assert ranks.restart_count == 0


def test_no_other_process_can_take_the_master_port(ranks):
    assert all(rank.port_is_taken for rank in ranks)


def test_ranks_are_contiguous_on_uneven_nodes(two_nodes, ranks):
    bigger_first = ranks[0].node == two_nodes.nodes[0]
    assert column(ranks, "RANK") == column(ranks, "ROLE_RANK") == ["0", "1", "2"]
    assert column(ranks, "LOCAL_RANK") == (["0", "1", "0"] if bigger_first else ["0", "0", "1"])
    assert column(ranks, "LOCAL_WORLD_SIZE") == (["2", "2", "1"] if bigger_first else ["1", "2", "2"])
    assert column(ranks, "NODE_RANK") == (["0", "0", "1"] if bigger_first else ["0", "1", "1"])
    assert column(ranks, "GROUP_RANK") == column(ranks, "NODE_RANK")


def test_each_node_of_a_local_cluster_is_a_host_for_nccl(ranks):
    hosts_of_nodes = {(rank.node, rank.env["NCCL_HOSTID"]) for rank in ranks}
    assert len(hosts_of_nodes) == len(set(column(ranks, "NCCL_HOSTID"))) == 2


@pytest.mark.nightly
def test_each_node_is_a_host_for_the_nccl_of_a_script(request, two_nodes, tmp_path, monkeypatch):
    monkeypatch.setenv("NCCL_HOSTID", "driver")
    (tmp_path / "train.py").write_text(PRELUDE + SEES)
    line = ["--nnodes=2", "--nproc-per-node=2", "--no-use-gpu", "--spares=0", "train.py"]
    run = CommandLine(two_nodes, tmp_path, line)
    request.addfinalizer(run.end)
    assert run.exit_code() == 0, run.stderr
    hosts = [said(run, f"sees-{rank}")["env"]["NCCL_HOSTID"] for rank in range(4)]
    assert hosts[0] == hosts[1] != hosts[2] == hosts[3]


def test_ranks_have_torchruns_variables(ranks):
    same_on_all = {
        "WORLD_SIZE": "3",
        "GROUP_WORLD_SIZE": "2",
        "ROLE_WORLD_SIZE": "3",
        "ROLE_NAME": "default",
        "MASTER_ADDR": ray.util.get_node_ip_address(),
        "TORCHELASTIC_RESTART_COUNT": "0",
        "TORCHELASTIC_MAX_RESTARTS": "5",
        "TORCHELASTIC_RUN_ID": ranks.run_id,
        "TORCHELASTIC_USE_AGENT_STORE": "False",
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
        "RAYLAUNCH_RUN_ID": ranks.run_id,
        "RAYLAUNCH_GENERATION": "1",
    }
    for name, value in same_on_all.items():
        assert column(ranks, name) == [value] * 3, name
    assert len(set(column(ranks, "MASTER_PORT"))) == 1
    assert len(set(column(ranks, "TORCHELASTIC_ERROR_FILE"))) == 3
    assert all(column(ranks, "GLOO_SOCKET_IFNAME"))


def test_ranks_have_the_drivers_variables_unless_others_are_passed(ranks):
    """The variables of other launchers and of Ray are not copied, although patterns match them."""
    chosen = {"NCCL_DEBUG": "INFO", "OMP_NUM_THREADS": "2", "MY_FLAG": "on", "HF_HOME": "/mine", "OTHER_FLAG": "passed"}
    others = {"SLURM_PROCID", "PMI_RANK", "RAY_of_the_driver", "ACCELERATE_USE_CPU"}
    for rank in ranks:
        assert chosen.items() <= rank.env.items()
        assert rank.threads == 2  # the variable was set before torch was imported
        assert others.isdisjoint(rank.env)


def test_ranks_have_the_drivers_arguments_directory_and_log_levels(ranks):
    journal = Path(ranks.journal)
    expected = (["train.py", "--lr", "0.5"], str(journal.parents[2]))
    for number, rank in enumerate(ranks):
        assert rank.started_with == rank.preload_started_with == expected
        stderr = journal.parent / "generation_1" / str(number) / "stderr.log"
        assert stderr.read_text().count("a line of the rank") == 1


def test_the_options_of_rays_worker_are_not_the_arguments_of_a_task(two_nodes):
    assert ray.get(ray.remote(num_cpus=0)(program_arguments).remote())[1:] == ()


def test_the_context_matches_the_environment(ranks):
    for rank in ranks:
        context = rank.context
        expected = {
            "RANK": context.rank,
            "LOCAL_RANK": context.local_rank,
            "WORLD_SIZE": context.world_size,
            "LOCAL_WORLD_SIZE": context.local_world_size,
            "NODE_RANK": context.node_rank,
            "MASTER_ADDR": context._master_addr,
            "MASTER_PORT": context._master_port,
            "TORCHELASTIC_RUN_ID": context.run_id,
            "TORCHELASTIC_RESTART_COUNT": context.restart_count,
            "TORCHELASTIC_MAX_RESTARTS": context._max_restarts,
            "RAYLAUNCH_GENERATION": context.generation,
        }
        for name, value in expected.items():
            assert rank.env[name] == str(value), name


def test_local_rank_indexes_the_runs_gpus_of_the_node(two_nodes, other_jobs_gpu, ranks):
    for rank in ranks:
        devices = rank.env["CUDA_VISIBLE_DEVICES"].split(",")
        assert devices == sorted(set(devices))
        assert len(devices) == rank.context.local_world_size
        assert str(rank.context.device) == f"cuda:{rank.context.local_rank}"
    (on_bigger_node,) = {rank.env["CUDA_VISIBLE_DEVICES"] for rank in ranks if rank.node == two_nodes.nodes[0]}
    assert other_jobs_gpu not in on_bigger_node.split(",")


def test_a_preload_initialises_no_cuda(ranks):
    """Otherwise the rank's own CUDA_VISIBLE_DEVICES, which is set later, would have no effect."""
    assert [rank.preload_found for rank in ranks] == [[None, "1"]] * 3
