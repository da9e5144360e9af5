"""A run waits for nodes, and shares them with other jobs. test_specification.py shows how a run shrinks and grows."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
import ray
from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group

import raylaunch
from raylaunch import Timeouts
from tests.helpers.harness import actor_pids, eventually, journal_lines, light_forks, nodes_of
from tests.integration.programs.steps import step_and_save_until, steps_made, wait_for_file, wait_for_steps

#: One worker fills a node.
WHOLE_NODE = {"CPU": 2}
#: One or two ranks. The run starts with the nodes that are free, and grows without delay.
ELASTIC = {"num_workers": (1, 2), "resources_per_worker": WHOLE_NODE, "timeouts": Timeouts(min_generation_age=0)}


@pytest.fixture
def occupy():
    """Return a function that fills a node with the placement group of another job."""
    groups = []

    def occupy(node):
        group = placement_group([WHOLE_NODE], bundle_label_selector=[{"ray.io/node-id": node.node_id}])
        groups.append(group)
        ray.get(group.ready())
        return group

    yield occupy
    for group in groups:
        remove_placement_group(group)


@pytest.mark.nightly
def test_a_run_returns_from_a_size_that_its_program_does_not_support(two_nodes, occupy, start, tmp_path, caplog):
    """The state exists only in the memory of the first node."""

    def train(stepped: Path) -> tuple[int, int]:
        import torch

        context = raylaunch.get_context()
        total = torch.zeros(1)
        with raylaunch.State({"total": total}) as state:
            for step in state.steps(10**6):
                if context.world_size == 2:
                    raise RuntimeError("the mesh doesn't fit")
                if context.generation > 1:
                    return step, int(total)
                total += 1
                stepped.write_text(str(int(total)))
                time.sleep(0.05)
        raise AssertionError("the loop has ended")

    stepped = tmp_path / "stepped"
    other_job = occupy(two_nodes.nodes[1])
    run = start(
        train,
        args=(stepped,),
        num_workers=(1, 2),
        resources_per_worker=WHOLE_NODE,
        max_restarts=0,
        timeouts=Timeouts(last_call=0, min_generation_age=0),
    )
    run.wait_until(stepped.exists, "a step")
    remove_placement_group(other_job)
    result = run.result()
    steps = int(stepped.read_text())
    assert list(result) == [(steps, steps)], "no step is lost"
    assert result.restart_count == 0
    assert "world_sizes" in caplog.text
    assert caplog.text.count(" instead of ") == 1, "the returning rank loads its own snapshot, which needs no resizing"


@pytest.mark.nightly
def test_a_fixed_run_waits_for_a_node(two_nodes, start, gate):
    run = start(wait_for_file, args=(gate("enough"),), num_workers=2, workers_per_node=1, **light_forks())
    staying, lost = two_nodes.nodes
    assert nodes_of(run.running()) == {staying.node_id, lost.node_id}

    two_nodes.kill_node(lost)
    run.wait_for_event("NodeLost")
    added = two_nodes.add_node()

    assert nodes_of(run.running(generation=2)) == {staying.node_id, added.node_id}
    gate("enough").touch()
    (recovery,) = run.result().recoveries
    assert lost.node_id[:8] in recovery.cause


def test_a_run_that_has_lost_its_first_node_leaves_a_cpu_for_tasks(two_nodes, occupy, start, gate):
    """Ray places the lost minimum group again, on the node on which the run has already continued."""
    staying, lost = two_nodes.nodes
    other_job = occupy(staying)
    options = {"workers_per_node": 1, "timeouts": Timeouts(last_call=60, min_generation_age=600), **light_forks()}
    run = start(wait_for_file, args=(gate("enough"),), num_workers=(1, 2), **options)
    run.wait_for_event("BundlesPlaced")
    remove_placement_group(other_job)
    run.wait_for_spares(2)

    two_nodes.kill_node(lost)

    def requests_another_node() -> bool:
        groups = placement_group_table().values()
        return any(group["state"] == "PENDING" and run.id in group["name"] for group in groups)

    run.running(generation=2)
    run.wait_until(requests_another_node, "the run requests another node")
    assert ray.get(ray.remote(num_cpus=1)(lambda: "done").remote(), timeout=60) == "done"
    assert run.running().generation == 2
    gate("enough").touch()
    run.result()
    two_nodes.add_node()


def test_a_run_fails_when_no_node_replaces_a_lost_one_and_the_next_run_works(two_nodes, start, gate):
    options = {"resources_per_worker": WHOLE_NODE, "timeouts": Timeouts(placement=6)}
    run = start(wait_for_file, args=(gate("never"),), num_workers=2, **options)
    staying, lost = two_nodes.nodes
    run.running()

    two_nodes.kill_node(lost)

    error = run.error()
    two_nodes.add_node()
    assert isinstance(error, raylaunch.PlacementTimeoutError)
    for fact in ("timeouts.placement", "2 x {CPU: 2}", staying.node_id[:8], lost.node_id[:8]):
        assert fact in str(error)

    # Storing 200 MB of arguments takes longer than the check of the nodes, which finds the lost node.
    next_run = start(len, args=(bytes(200_000_000),), num_workers=1)
    assert list(next_run.result()) == [200_000_000]
    events = [line["event"] for line in journal_lines(next_run.journal) if "event" in line]
    assert events[0] == "RunRequested"
    assert "NodeLost" in events
    assert "InternalError" not in next_run.journal.read_text()


def pending_groups() -> set[str]:
    return {group["name"] for group in placement_group_table().values() if group["state"] == "PENDING"}


@pytest.mark.nightly
def test_growth_yields_to_other_jobs_and_an_agent_stays_only_while_it_is_useful(
    changing_nodes, occupy, start, tmp_path
):
    """An early agent saves time, and an agent on a drained node would keep an autoscaler from removing the node."""
    node = changing_nodes.nodes[1]
    enough = tmp_path / "enough"

    def agent_pids() -> list[int]:
        return actor_pids(node, "NodeAgent")

    other_job = occupy(node)
    eventually(lambda: not agent_pids(), "the agents of earlier runs have ended")
    run = start(step_and_save_until, args=(enough,), spares="auto", **light_forks(), **ELASTIC)
    wait_for_steps(run, tmp_path, ranks=1)
    eventually(pending_groups, "the run requests the second node")
    eventually(agent_pids, "an agent starts while the other job has the node")

    queued_job = placement_group([WHOLE_NODE], name="queued-job")
    try:
        eventually(lambda: pending_groups() == {"queued-job"}, "the run withdraws its request")
        eventually(lambda: not agent_pids(), "the agent ends while a third job waits")
    finally:
        remove_placement_group(queued_job)
    early_pids = eventually(agent_pids, "another agent starts")

    remove_placement_group(other_job)
    wait_for_steps(run, tmp_path, ranks=2)
    (agent_pid,) = agent_pids()
    assert agent_pid in early_pids

    changing_nodes.drain_node(node, deadline_seconds=600)
    eventually(lambda: not agent_pids(), "the agent leaves the drained node")
    enough.touch()
    result = run.result()
    assert result.restart_count == 0
    assert steps_made(tmp_path) == list(range(1, result[0] + 1))
