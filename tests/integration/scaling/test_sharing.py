"""Runs beside other jobs. tests/unit/core/coordinator/test_sharing.py has the decisions."""

from __future__ import annotations

import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import ray
import torch
import torch.distributed as dist
from ray.util.placement_group import placement_group, remove_placement_group

import raylaunch
from raylaunch._internal.core.driver import placement
from tests.helpers.harness import LONGEST, eventually, light_forks
from tests.helpers.specs import make_spec
from tests.integration.programs.steps import any_rank, record_step, step_until, steps_made, wait_for_steps

WHOLE_NODE = {"CPU": 2}


def gradient(weights: torch.Tensor, step: int, *, rank: int = 0, world_size: int = 1) -> torch.Tensor:
    """Return one rank's share of the gradient of a linear regression on the step's batch."""
    batch = torch.randn(8, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(step))[rank::world_size]
    return batch.T @ (batch @ weights - batch.sum(dim=1))


def train_until(enough: Path) -> torch.Tensor:
    weights = torch.zeros(4, dtype=torch.float64)
    with raylaunch.State({"weights": weights}) as state:
        for step in state.steps(10**6):
            if any_rank(enough.exists()):
                break
            update = gradient(weights, step, rank=dist.get_rank(), world_size=dist.get_world_size())
            dist.all_reduce(update)
            weights -= 1e-4 * update
            record_step(enough.parent, step)
            time.sleep(0.1)
    return weights


@ray.remote(num_cpus=2)
class Server:
    def ping(self) -> None:
        pass


@pytest.mark.parametrize("other_job", ["their-job", "actor"])
@pytest.mark.nightly
def test_a_run_gives_a_node_back_and_grows_again(two_nodes, start, tmp_path, caplog, other_job):
    enough = tmp_path / "enough"
    run = start(train_until, args=(enough,), num_workers=(1, 2), resources_per_worker=WHOLE_NODE)
    wait_for_steps(run, tmp_path, ranks=2)
    waiting_run = make_spec(num_workers=1)
    assert run.id in placement.describe_shortage(waiting_run, [], describe_caller=lambda *_: None)

    if other_job == "actor":
        server = Server.remote()
        ray.get(server.ping.remote(), timeout=60 + LONGEST)
        wait_for_steps(run, tmp_path, ranks=1)
        ray.kill(server)
    else:
        group = placement_group([WHOLE_NODE], name=other_job)
        ray.get(group.ready(), timeout=60 + LONGEST)
        wait_for_steps(run, tmp_path, ranks=1)
        remove_placement_group(group)
    wait_for_steps(run, tmp_path, ranks=2)
    enough.touch()

    result = run.result()
    assert result.restart_count == 0
    assert any("shrink" in message and other_job in message for message in caplog.messages)
    undisturbed = torch.zeros(4, dtype=torch.float64)
    for step in range(len(steps_made(tmp_path))):
        undisturbed -= 1e-4 * gradient(undisturbed, step)
    torch.testing.assert_close(result[0], undisturbed)


@pytest.mark.nightly
def test_a_run_does_not_grow_in_the_pause_between_two_jobs(two_nodes, start, tmp_path):
    server = Server.remote()
    ray.get(server.ping.remote())
    enough = tmp_path / "enough"
    run = start(train_until, args=(enough,), num_workers=(1, 2), resources_per_worker=WHOLE_NODE)
    wait_for_steps(run, tmp_path, ranks=1)

    ray.kill(server)
    eventually(lambda: len(placement.nodes_of_run(run.id)) == 2, "the run has taken the free node")
    ray.get(ray.remote(num_cpus=2)(lambda: None).remote(), timeout=30)
    enough.touch()
    assert run.result().world_size == 1


OTHER_JOB = """
import sys, ray
ray.init(address=sys.argv[1])
actor = ray.remote(num_cpus=1.25)(type("Theirs", (), {})).remote()
sys.stdin.read()
"""


@pytest.mark.nightly
@pytest.mark.matrix
def test_a_runs_own_pipeline_is_not_another_job(two_nodes, start, tmp_path):
    """Each request is recognized by its number of CPUs."""

    def train():
        pool = Server.options(num_cpus=1.75, scheduling_strategy="DEFAULT").remote()
        train_until(tmp_path / "enough")
        ray.kill(pool)

    options = {"num_workers": (1, 2), "resources_per_worker": WHOLE_NODE}
    run = start(train, **options)
    wait_for_steps(run, tmp_path, ranks=2)
    spec = make_spec(run_id=run.id, **options)

    def counted_cpus(*, has_datasets: bool) -> set[str]:
        requests = placement.survey(replace(spec, has_datasets=has_datasets)).others.requests
        return {cpus for cpus in ("0.5", "1.25", "1.5", "1.75") for request in requests if cpus in request.name}

    group = placement_group([{"CPU": 0.5}])
    task = ray.remote(num_cpus=1.5)(lambda: None).remote()
    with subprocess.Popen([sys.executable, "-c", OTHER_JOB, two_nodes.address], stdin=subprocess.PIPE):
        eventually(lambda: len(placement.starved_requests(spec)) == 4, "three actors and a task wait")
        assert counted_cpus(has_datasets=False) == {"0.5", "1.25", "1.5"}
        assert counted_cpus(has_datasets=True) == {"0.5", "1.25"}
    remove_placement_group(group)
    ray.cancel(task)
    (tmp_path / "enough").touch()
    run.result()


@pytest.mark.matrix
def test_the_labels_of_a_waiting_request_count(two_nodes):
    busy, idle = [{"ray.io/node-id": node.node_id} for node in two_nodes.nodes]
    groups = [placement_group([WHOLE_NODE], bundle_label_selector=[busy]) for _ in range(2)]
    ray.wait([group.ready() for group in groups])
    server = Server.options(label_selector={"ray.io/node-id": f"!{two_nodes.nodes[1].node_id}"}).remote()
    try:
        assert placement.survey(make_spec(label_selector=busy)).others.waiting
        assert not placement.survey(make_spec(label_selector=idle)).others.requests
        eventually(lambda: placement.starved_requests(make_spec()), "the actor can't use the idle node")
    finally:
        ray.kill(server)
        for group in groups:
            remove_placement_group(group)


@pytest.mark.nightly
def test_two_runs_that_have_lost_a_node_train_one_after_the_other(changing_nodes, start, tmp_path):
    options = {"num_workers": 2, "placement_strategy": "SPREAD", **light_forks()}
    runs = {}
    for name in ("older", "younger"):
        runs[name] = start(step_until, args=(tmp_path / name,), **options)
        runs[name].running()

    changing_nodes.kill_node(changing_nodes.nodes[1])
    for name, run in runs.items():
        run.running(generation=2)
        (tmp_path / name).touch()
        assert run.result().world_size == 2


@pytest.mark.parametrize(("num_workers", "essential_count"), [(2, 2), ((1, 2), 0)])
def test_the_survey_finds_the_nodes_that_a_run_needs(two_nodes, num_workers, essential_count):
    spec = make_spec(num_workers=num_workers, resources_per_worker=WHOLE_NODE)
    assert len(placement.survey(spec).essential_nodes) == essential_count
