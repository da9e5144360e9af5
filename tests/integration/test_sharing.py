"""Runs beside other jobs. tests/unit/core/coordinator/test_sharing.py has the decisions."""

from __future__ import annotations

import time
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


@pytest.mark.parametrize("other_job", ["their-job", pytest.param("actor", marks=pytest.mark.nightly)])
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
    assert result.restarts == 0
    assert any("shrink" in message and other_job in message for message in caplog.messages)
    undisturbed = torch.zeros(4, dtype=torch.float64)
    for step in range(len(steps_made(tmp_path))):
        undisturbed -= 1e-4 * gradient(undisturbed, step)
    torch.testing.assert_close(result[0], undisturbed)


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
