"""The specification, State and `raylaunch.train`, with NCCL on two GPUs."""

from __future__ import annotations

import json
import os
import shutil
import sys
import time

import pytest

import raylaunch
from tests.gpu import programs
from tests.gpu.programs import assert_nccl_on_distinct_gpus
from tests.helpers.command_lines import PRELUDE, CommandLine, said
from tests.helpers.documentation import readme_program
from tests.helpers.harness import Run, cli
from tests.helpers.jobs import JobCluster

STEPS = 8
DEADLY_STEP = 6
#: The last snapshot before the kill may not have been committed.
SURVIVING_STEPS = (DEADLY_STEP - 1, DEADLY_STEP)

SCRIPT = f"""
import torch
import programs
{PRELUDE}
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")
say("ranks", programs.describe_ranks())
say("result-" + RANK, programs.train_with_state("ddp", steps={STEPS}, deadly_step={DEADLY_STEP}))
torch.distributed.destroy_process_group()
"""


def assert_resumed_exactly(ranks: list[dict], *, first_steps: tuple[int, ...]) -> None:
    for rank in ranks:
        assert rank["first_step"] in first_steps
        assert rank["weights"] == rank["undisturbed_weights"] == ranks[0]["weights"]
        assert rank["weights"] != rank["initial_weights"]


def test_a_script_survives_a_killed_rank(request, tmp_path):
    shutil.copy(programs.__file__, tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    run = CommandLine(None, tmp_path, ["--standalone", "--nproc-per-node=2", "--max-restarts=1", "train.py"])
    request.addfinalizer(run.end)

    assert run.exit_code() == 0, run.stderr
    assert_nccl_on_distinct_gpus(said(run, "ranks"), world_size=2)
    assert_resumed_exactly([said(run, "result-0"), said(run, "result-1")], first_steps=SURVIVING_STEPS)


def test_the_readmes_program_trains_as_a_ray_job(request, tmp_path):
    program = readme_program("num_workers=2, use_gpu=True")
    (tmp_path / "train.py").write_text(program)
    cluster = JobCluster(token=False)
    request.addfinalizer(cluster.end)

    job = cluster.cli("submit", f"--working-dir={tmp_path}", "--", sys.executable, "train.py")

    assert job.returncode == 0, job.stdout + job.stderr
    assert "rank 0: 1.00" in job.stdout


@pytest.mark.parametrize(("parallelism", "cluster"), [("ddp", "one_node"), ("fsdp2", "two_nodes")])
def test_state_resumes_from_memory_and_then_from_storage(request, tmp_path, caplog, parallelism, cluster):
    request.getfixturevalue(cluster)

    def train(**arguments):
        arguments.update(parallelism=parallelism, path=tmp_path / "checkpoints")
        return raylaunch.run(programs.train_with_state, kwargs=arguments, num_workers=2, use_gpu=True)

    caplog.set_level("INFO", logger="raylaunch")
    killed = train(steps=STEPS, deadly_step=DEADLY_STEP)
    assert killed.restart_count == 1
    assert "continuing from the snapshot" in caplog.text
    assert_resumed_exactly(killed, first_steps=SURVIVING_STEPS)

    continued = train(steps=2 * STEPS)
    assert continued.restart_count == 0
    assert_resumed_exactly(continued, first_steps=(STEPS,))


def test_a_background_checkpoint_is_evaluated_with_rows_on_the_cpu(one_node, tmp_path):
    arguments = (tmp_path / "checkpoints",)
    ranks = raylaunch.run(programs.evaluate_a_background_checkpoint, args=arguments, num_workers=2, use_gpu=True)
    assert list(ranks) == [{"sum": 48.0, "rows": [("cpu", [2.0] * 4)] * 6}] * 2


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # Ray Train's imports cause these warnings.
def test_a_program_for_ray_train_trains(two_nodes, tmp_path):
    from ray.train import RunConfig, ScalingConfig

    from raylaunch.train import TorchTrainer

    trainer = TorchTrainer(
        programs.train_with_rays_helpers,
        scaling_config=ScalingConfig(num_workers=2, use_gpu=True),
        run_config=RunConfig(storage_path=str(tmp_path)),
    )
    result = trainer.fit().return_value

    assert_nccl_on_distinct_gpus(result["ranks"], world_size=2)
    assert result["gradient"] == 2.0


def test_a_profile_finds_the_rank_that_nccl_waits_for(one_node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    reports = []
    options = {"args": (tmp_path / "stop",), "kwargs": {"slow_rank": 1}, "on_report": reports.append}
    run = Run(one_node, programs.train_until, {**options, "num_workers": 2, "use_gpu": True, "spares": 0})
    run.wait_until(lambda: reports, "the first step")
    output, errors = cli(one_node, "profile", run.id, "--json").communicate()
    (tmp_path / "stop").touch()

    assert run.result().restart_count == 0
    if "SIMULATED_GPU_FAULTS" in os.environ:  # Simulated GPUs have no CUPTI.
        assert "CUPTI" in errors
    else:
        assert output, errors
        assert [rank["rank"] for rank in json.loads(output)["ranks"] if rank["awaited_seconds"]] == [1]


def test_actors_survive_a_kill_and_shrink_and_grow(two_nodes, tmp_path, record_property):
    reports = []

    def wait_for_first_step(*, world_size):
        # If one worker is slow to start, the run may train with the other worker first.
        run.wait_until(lambda: reports and len(reports[-1].metrics["ranks"]) == world_size, f"{world_size} ranks")
        first_step = reports[-1].metrics
        reports.clear()
        assert_nccl_on_distinct_gpus(first_step["ranks"], world_size=world_size)
        assert len({rank["nccl_host"] for rank in first_step["ranks"]}) == world_size
        return first_step

    options = {
        "args": (tmp_path / "stop",),
        "num_workers": (1, 2),
        "use_gpu": True,
        "on_report": reports.append,
    }
    launched_at = time.time()
    run = Run(two_nodes, programs.train_until, options)
    launched = wait_for_first_step(world_size=2)
    record_property("launch", f"{launched['time'] - launched_at:.1f} s until the first step, on a running cluster")

    spares = run.wait_for_spares(2)
    two_nodes.kill_worker(run, rank=1)
    killed_at = time.time()
    recovered = wait_for_first_step(world_size=2)
    record_property("recovery", f"{recovered['time'] - killed_at:.1f} s from a killed rank until the next step")
    assert {rank["pid"] for rank in recovered["ranks"]} == spares

    two_nodes.kill_node(two_nodes.nodes[1])
    wait_for_first_step(world_size=1)

    two_nodes.add_node()
    grown = wait_for_first_step(world_size=2)
    assert {rank["gpu"] for rank in grown["ranks"]} == {rank["gpu"] for rank in launched["ranks"]}

    (tmp_path / "stop").touch()
    result = run.result()
    seconds = result[0]["snapshot_seconds"]
    record_property("snapshot", f"{seconds:.3f} s for {programs.SNAPSHOT_MEGABYTES} MB, until both nodes have it")
    assert len({rank["actor"] for rank in result} - {None}) == 2
