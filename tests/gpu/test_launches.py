"""The specification, State and `raylaunch.train`, with NCCL between the ranks."""

from __future__ import annotations

import shutil
import sys

import psutil
import pytest

import raylaunch
from tests.gpu import programs
from tests.gpu.programs import STEPS, SURVIVING_STEPS, assert_nccl, assert_resumed_exactly
from tests.helpers.command_lines import PRELUDE, CommandLine, said
from tests.helpers.documentation import readme_program
from tests.helpers.harness import Run
from tests.helpers.jobs import JobCluster

SCRIPT = f"""
import torch
import programs
{PRELUDE}
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")
say("result-" + RANK, programs.train_with_state())
torch.distributed.destroy_process_group()
"""


@pytest.mark.alone
def test_the_specifications_line_survives_a_killed_rank(machine, gpu_count, take_cluster, record_property):
    # A small machine gets fewer workers. Each needs a core, 1 GiB of a GPU, and 2 GiB for its node and its spare.
    room = min(machine["cores"], machine["GPU GiB"], psutil.virtual_memory().total >> 31)
    num_workers = min(16, max(3, room))
    record_property("workers", num_workers)
    take_cluster(nodes=num_workers)

    result = raylaunch.run(programs.train_with_state, num_workers=num_workers, use_gpu=True)

    assert result.restart_count == 1
    assert f"rank {num_workers - 1}" in result.recoveries[0].cause
    assert_nccl(result[0]["ranks"], world_size=num_workers, gpu_count=gpu_count)
    for rank in result:
        assert rank["first_step"] in SURVIVING_STEPS
        assert rank["weights"] == result[0]["weights"] == pytest.approx(rank["undisturbed_weights"], abs=1e-5)
        assert rank["weights"] != pytest.approx(rank["initial_weights"], abs=1e-3)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("fixture", "options"),
    [("two_nodes", "--nnodes=2 --nproc-per-node=1"), ("_two_gpus", "--standalone --nproc-per-node=2")],
    ids=["two nodes", "standalone"],
)
def test_a_script_survives_a_killed_rank(request, tmp_path, gpu_count, fixture, options):
    cluster = request.getfixturevalue(fixture)
    shutil.copy(programs.__file__, tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    run = CommandLine(cluster, tmp_path, [*options.split(), "--max-restarts=1", "train.py"])
    request.addfinalizer(run.end)

    assert run.exit_code() == 0, run.stderr
    assert_nccl(said(run, "result-0")["ranks"], world_size=2, gpu_count=gpu_count)
    assert_resumed_exactly([said(run, "result-0"), said(run, "result-1")])


@pytest.mark.nightly
def test_the_readmes_program_trains_as_a_ray_job(request, tmp_path, gpu_count):
    program = readme_program(f"num_workers={min(2, gpu_count)}, use_gpu=True")
    (tmp_path / "train.py").write_text(program)
    cluster = JobCluster(token=False)
    request.addfinalizer(cluster.end)

    job = cluster.cli("submit", f"--working-dir={tmp_path}", "--", sys.executable, "train.py")

    assert job.returncode == 0, job.stdout + job.stderr
    assert "rank 0: 1.00" in job.stdout


def test_two_gpus_of_one_node_resume_from_memory_and_then_from_storage(one_node, tmp_path):
    def train(**arguments):
        arguments.update(path=tmp_path / "checkpoints")
        return raylaunch.run(programs.train_with_state, kwargs=arguments, num_workers=2, use_gpu=True)

    killed = train()
    assert killed.restart_count == 1
    assert_resumed_exactly(killed)

    continued = train(steps=2 * STEPS, fault=None)
    assert continued.restart_count == 0
    assert_resumed_exactly(continued, first_steps=(STEPS,))


def test_a_background_checkpoint_is_evaluated_with_rows_on_the_cpu(two_nodes, tmp_path):
    arguments = (tmp_path / "checkpoints",)
    ranks = raylaunch.run(programs.evaluate_a_background_checkpoint, args=arguments, num_workers=2, use_gpu=True)
    assert list(ranks) == [{"sum": 48.0, "rows": [("cpu", [2.0] * 4)] * 6}] * 2


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # Ray Train's imports cause these warnings.
def test_a_program_for_ray_train_trains(two_nodes, tmp_path, gpu_count):
    from ray.train import RunConfig, ScalingConfig

    from raylaunch.train import TorchTrainer

    trainer = TorchTrainer(
        programs.train_with_rays_helpers,
        scaling_config=ScalingConfig(num_workers=2, use_gpu=True),
        run_config=RunConfig(storage_path=str(tmp_path)),
    )
    result = trainer.fit().return_value

    assert_nccl(result["ranks"], world_size=2, gpu_count=gpu_count)
    assert result["gradient"] == 2.0


@pytest.mark.nightly
def test_actors_survive_a_kill_and_shrink_and_grow(two_nodes, tmp_path, gpu_count):
    reports = []

    def wait_for_first_step(*, world_size):
        # If one worker is slow to start, the run may train with the other worker first.
        run.wait_until(lambda: reports and len(reports[-1].metrics["ranks"]) == world_size, f"{world_size} ranks")
        ranks = reports[-1].metrics["ranks"]
        reports.clear()
        assert_nccl(ranks, world_size=world_size, gpu_count=gpu_count)
        assert len({rank["nccl_host"] for rank in ranks}) == world_size
        return ranks

    options = {"args": (tmp_path / "stop",), "num_workers": (1, 2), "use_gpu": True, "on_report": reports.append}
    run = Run(two_nodes, programs.train_until, options)
    launched = wait_for_first_step(world_size=2)

    spares = run.wait_for_spares(2)
    two_nodes.kill_worker(run, rank=1)
    assert {rank["pid"] for rank in wait_for_first_step(world_size=2)} == spares

    two_nodes.kill_node(two_nodes.nodes[1])
    wait_for_first_step(world_size=1)

    two_nodes.add_node()
    grown = wait_for_first_step(world_size=2)
    assert {rank["gpu"] for rank in grown} == {rank["gpu"] for rank in launched}

    (tmp_path / "stop").touch()
    assert len(set(run.result()) - {None}) == 2
