"""What raylaunch promises, shown on a real Ray cluster. Read this file first.

The cluster has two nodes on this machine, each with two CPUs and two fake GPUs. `start(train_fn, **options)` calls
`raylaunch.run` in the background, and `command(line, script)` starts `raylaunch run` in another process. After each
test, these fixtures check that no process, actor or placement group is left. `gate(name)` is the path of a file with
which a test tells its ranks to finish. Options that a test doesn't name have the defaults that users get, so ranks
are actors, and each rank has a spare.
"""

from __future__ import annotations

import os
import signal
from collections import Counter
from dataclasses import dataclass, field

import pytest
import ray

import raylaunch
from raylaunch import Timeouts
from tests.helpers.command_lines import said
from tests.helpers.harness import eventually, nodes_of, pids_of, runs
from tests.helpers.jobs import Job, JobCluster
from tests.integration.programs.steps import step_and_save_until, steps_made, wait_for_steps

pytestmark = pytest.mark.spec

#: One or two ranks, each of which fills a node. The run waits for both nodes at its start.
ELASTIC = {"num_workers": (1, 2), "resources_per_worker": {"CPU": 2}, "timeouts": Timeouts(last_call=60)}


@pytest.fixture(scope="module")
def two_nodes(clusters):
    """The cluster of this module. A test that loses a node adds another."""
    yield clusters.take({"nodes": 2, "cpus": 2, "gpus": 2})
    clusters.give_back()


@pytest.mark.matrix
def test_ranks_are_ray_actors_with_one_gpu_each_and_form_a_process_group(two_nodes, start):
    def train():
        import torch
        import torch.distributed as dist

        total = torch.tensor(dist.get_rank())
        dist.all_reduce(total)
        actor = ray.get_runtime_context()
        return {
            "rank": dist.get_rank(),
            "sum_of_ranks": total.item(),
            "actor": actor.get_actor_id(),
            "placement_group": actor.get_placement_group_id(),
            "node": actor.get_node_id(),
            "gpus": actor.get_accelerator_ids()["GPU"],
        }

    ranks = start(train, num_workers=4, use_gpu=True, backend="gloo").result()

    assert [rank["rank"] for rank in ranks] == [0, 1, 2, 3]
    assert [rank["sum_of_ranks"] for rank in ranks] == [6, 6, 6, 6]
    assert len({rank["actor"] for rank in ranks}) == 4
    (placement_group,) = {rank["placement_group"] for rank in ranks}
    assert placement_group is not None
    assert Counter(rank["node"] for rank in ranks) == {node.node_id: 2 for node in two_nodes.nodes}
    assert [rank["gpus"] for rank in ranks] == [["0"], ["1"], ["0"], ["1"]]


def test_after_a_rank_is_killed_the_group_forms_again_in_fresh_processes(two_nodes, start, gate):
    run = start(step_and_save_until, args=(gate("enough"),), num_workers=2)
    before = run.running()
    spares = run.wait_for_spares(2)

    two_nodes.kill_worker(run, rank=1)

    after = run.running(generation=2)
    assert pids_of(after) == spares, "the spares have taken over"
    eventually(lambda: not any(runs(pid) for pid in pids_of(before)), "the surviving rank has ended too")
    gate("enough").touch()
    result = run.result()
    assert (result.world_size, result.generation, result.restart_count) == (2, 2, 1)
    (recovery,) = result.recoveries
    assert "rank 1" in recovery.cause
    assert "SIGKILL" in recovery.cause


def test_an_exception_reaches_the_caller_when_no_restart_is_left(two_nodes, start):
    def train():
        import torch.distributed as dist

        if dist.get_rank() == 1:
            raise ValueError("no such column")
        dist.barrier()  # Rank 0 fails here as a consequence, and must not be named as the cause.

    error = start(train, num_workers=2, max_restarts=1).error()

    assert isinstance(error, raylaunch.RunFailedError)
    assert isinstance(error, ValueError)
    assert str(error.__cause__) == "no such column"
    assert (error.root_cause.rank, error.root_cause.generation) == (1, 2)
    assert "in train" in str(error), "the message has the rank's traceback"


def test_a_run_shrinks_when_a_node_is_lost_and_grows_when_a_node_joins(two_nodes, start, tmp_path):
    enough = tmp_path / "enough"
    run = start(step_and_save_until, args=(enough,), **ELASTIC)
    staying, lost = two_nodes.nodes
    assert nodes_of(run.running()) == {staying.node_id, lost.node_id}
    spares = run.wait_for_spares(2)

    two_nodes.kill_node(lost)
    shrunk = run.running(generation=2)
    assert nodes_of(shrunk) == {staying.node_id}
    assert pids_of(shrunk) < spares, "the remaining node's spare has taken over"
    (spare,) = run.wait_for_spares(1)

    added = two_nodes.add_node()
    grown = wait_for_steps(run, tmp_path, ranks=2)
    assert nodes_of(grown) == {staying.node_id, added.node_id}
    assert spare in pids_of(grown)

    enough.touch()
    result = run.result()
    assert result.world_size == 2
    assert result.restart_count == 1, "the lost node is a failure, but growth is not"
    (recovery,) = result.recoveries
    assert recovery.world_size == 1
    assert lost.node_id[:8] in recovery.cause
    assert steps_made(tmp_path, since_generation=2) == list(range(1, result[0] + 1)), "growth has lost no step"


def live_node_ids() -> set[str]:
    return {node["NodeID"] for node in ray.nodes() if node["Alive"]}


@pytest.mark.parametrize("spares_option", [1, pytest.param("auto", marks=pytest.mark.nightly)])
def test_a_run_leaves_a_drained_node_without_losing_a_step(two_nodes, start, tmp_path, spares_option):
    """An idle node replaces the first drained node. No node is left to replace the second drained node."""
    enough = tmp_path / "enough"
    run = start(step_and_save_until, args=(enough,), max_restarts=0, spares=spares_option, **ELASTIC)
    staying, replaced = two_nodes.nodes
    first = wait_for_steps(run, tmp_path, ranks=2)
    drained = two_nodes.add_node()

    two_nodes.drain_node(replaced, deadline_seconds=600)

    moved = run.running(generation=first.generation + 1)
    assert nodes_of(moved) == {staying.node_id, drained.node_id}
    eventually(lambda: replaced.node_id not in live_node_ids(), "the run releases the node, so that Ray terminates it")
    two_nodes._forget_node(replaced)
    wait_for_steps(run, tmp_path, ranks=2)
    has_idle_spares = spares_option != "auto"  # By default, a run without restarts has none.
    spares = run.wait_for_spares(2) if has_idle_spares else None

    two_nodes.drain_node(drained, deadline_seconds=600)

    shrunk = wait_for_steps(run, tmp_path, ranks=1)
    assert nodes_of(shrunk) == {staying.node_id}
    assert spares is None or pids_of(shrunk) < spares, "the remaining node's spare has taken over"
    two_nodes.kill_node(drained)
    enough.touch()
    result = run.result()
    two_nodes.add_node()
    assert result.restart_count == 0
    assert steps_made(tmp_path) == list(range(1, result[0] + 1))


#: A script for torchrun, which knows nothing of raylaunch. `say` writes a file for the test.
TORCHRUN_SCRIPT = """
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    say(f"pid-{RANK}", os.getpid())
    wait_for("never")
total = torch.ones(1)
dist.all_reduce(total)
say(f"total-{RANK}", total.item())
dist.destroy_process_group()
"""


def test_a_torchrun_script_survives_a_killed_rank(two_nodes, command):
    run = command("--log-dir=HERE/runs --nnodes=2 --nproc-per-node=1 --max-restarts=1 train.py", TORCHRUN_SCRIPT)
    run.wait_for("pid-0")

    os.kill(int(run.wait_for("pid-1")), signal.SIGKILL)

    assert run.exit_code() == 0, run.stderr
    assert said(run, "total-0") == said(run, "total-1") == 2
    assert "SIGKILL" in run.stderr


#: The job's entrypoint.
JOB_SCRIPT = """
import model

result = raylaunch.run(model.train, num_workers=2)
print("the ranks have returned", [rank for rank, _niceness in result])

# Ray's workers have a low priority by default, but ranks have the launcher's priority.
assert [niceness for _rank, niceness in result] == [os.nice(0)] * 2
script = [sys.executable, "-m", "raylaunch", "run", "--spares=0", "--no-python", "nice"]
assert int(subprocess.check_output(["nice", "-n", "3", *script])) == min(os.nice(0) + 3, 19)
"""

#: A module that the ranks can get only from the job's working directory.
JOB_MODULE = """
import os

def train():
    import torch.distributed as dist

    dist.barrier()
    return dist.get_rank(), os.nice(0)
"""


def test_a_run_is_submitted_with_ray_job_submit(tmp_path):
    cluster = JobCluster(token=False)  # This cluster has Ray's job server, and Ray's default settings.
    try:
        job = Job(cluster, tmp_path, JOB_SCRIPT, model=JOB_MODULE)

        submitted = job.submit_by_cli()

        assert submitted.returncode == 0, submitted
        assert job.info()["status"] == "SUCCEEDED"
        assert "the ranks have returned [0, 1]" in job.log()
        eventually(lambda: not job.leftovers(), "nothing of the job is left")
    finally:
        cluster.end()


@dataclass
class Metrics:
    """The program's own record of its training, which `State` restores in place."""

    batches: int = 0
    validation_losses: list[float] = field(default_factory=list)


def train_with_state(*, killed_in_step: int | None) -> dict:
    """Train a model with dropout for three epochs of eight steps, and evaluate it after each epoch."""
    import torch

    context = raylaunch.get_context()
    torch.manual_seed(0)
    training_data = torch.randn(64, 4)
    validation_data = torch.randn(16, 4)
    layers = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 1))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)
    metrics = Metrics()

    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "metrics": metrics}
    with raylaunch.State(entries, overhead="every_step") as state:
        first_step = state.step
        loader = state.loader(training_data, global_batch_size=8)
        for _epoch in state.epochs(3):
            model.train()
            for _index, batch in loader:
                if state.step == killed_in_step and context.rank == 1 and context.restart_count == 0:
                    os.kill(os.getpid(), signal.SIGKILL)
                model(batch).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                metrics.batches += 1
            scheduler.step()
            model.eval()
            with torch.no_grad():
                metrics.validation_losses.append(model(validation_data).square().mean().item())
    return {"first_step": first_step, "weights": layers[1].weight.tolist(), "metrics": metrics}


@pytest.mark.matrix
def test_state_resumes_after_a_kill_with_the_result_of_an_undisturbed_run(two_nodes, start):
    undisturbed = start(train_with_state, kwargs={"killed_in_step": None}, num_workers=2, isolation="process").result()

    killed = start(train_with_state, kwargs={"killed_in_step": 12}, num_workers=2).result()

    assert killed.restart_count == 1
    assert 8 < killed[0]["first_step"] <= 12, "training has resumed in the middle of the second epoch"
    assert killed[0]["weights"] == killed[1]["weights"] == undisturbed[0]["weights"]
    assert killed[0]["metrics"] == undisturbed[0]["metrics"]
    assert killed[0]["metrics"].batches == 24
    assert len(killed[0]["metrics"].validation_losses) == 3
