"""Nodes leave and join: the run shrinks at once, grows when there is room, and waits below the minimum."""

from __future__ import annotations

import time

import pytest
from harness import actor_pids, eventually, journal_lines
from steps import step_until

import raylaunch
from raylaunch import Timeouts

#: One worker fills a node.
WHOLE_NODE = {"CPU": 2}


def node_ids(status) -> list[str]:
    return [status.members[rank].node for rank in sorted(status.members)]


def other_node(cluster):
    """Return a node that is not the driver's."""
    return cluster.nodes[-1]


@pytest.mark.slow
@pytest.mark.matrix
def test_a_run_shrinks_and_grows_with_its_nodes(two_nodes, start, gate):
    run = start(
        step_until,
        args=(gate("enough"),),
        num_workers=(1, 2),
        resources_per_worker=WHOLE_NODE,
        spares="auto",
        timeouts=Timeouts(min_generation_age=0, last_call=30),  # on a busy machine, one node may start much later
    )
    full = run.running(spares=2)
    assert len(set(node_ids(full))) == 2
    two_nodes.kill_node(other_node(two_nodes))
    shrunk = run.running(generation=2)
    assert len(shrunk.members) == 1
    assert set(node_ids(shrunk)) == {two_nodes.nodes[0].node_id}
    two_nodes.add_node()
    grown = run.running(generation=3)
    assert len(grown.members) == 2
    assert len(set(node_ids(grown))) == 2
    gate("enough").touch()
    result = run.result()
    assert [rank for rank, _, _ in result] == [0, 1]
    (recovery,) = result.recoveries
    assert recovery.world_size == 1
    assert "node" in recovery.cause
    assert "lost with rank" in recovery.cause
    assert result.restarts == 1  # the lost node is one failure; growth is free


@pytest.mark.slow
def test_two_nodes_are_taken_in_at_once(two_nodes, start, gate, tmp_path, record_property):
    """Record the seconds from Ray's report of room to the first step of all four ranks."""
    import ray
    from ray.util.placement_group import placement_group, remove_placement_group

    added = [two_nodes.add_node(resources={"new": 1}), two_nodes.add_node(resources={"new": 1})]
    other_job = placement_group([{"new": 1, **WHOLE_NODE}] * 2, strategy="STRICT_SPREAD")
    ray.get(other_job.ready())
    (tmp_path / "steps").mkdir()
    run = start(
        step_until,
        args=(gate("enough"), tmp_path / "steps"),
        num_workers=(1, 4),
        resources_per_worker=WHOLE_NODE,
        spares="auto",
        timeouts=Timeouts(min_generation_age=0, last_call=10),
    )
    assert len(run.running(spares=2).members) == 2
    remove_placement_group(other_job)  # both are free in the same moment
    grown = run.running(generation=2)
    assert sorted(node_ids(grown)) == sorted(node.node_id for node in two_nodes.nodes)
    steps = [tmp_path / "steps" / f"2-{rank}" for rank in range(4)]
    run.wait_until(lambda: all(step.exists() and "\n" in step.read_text() for step in steps), "a step of all four")
    gate("enough").touch()
    result = run.result()
    assert (len(result), result.restarts, result.recoveries) == (4, 0, ())
    free = run.events("BundlesPlaced")[-1]["at"]
    first_steps = [float(step.read_text().split()[3]) for step in steps]
    record_property("seconds", round(max(first_steps) - free, 2))
    two_nodes.kill_nodes(added)


@pytest.mark.slow
def test_an_awaited_node_gets_its_agent_early(two_nodes, start, gate):
    """But not while another job waits too."""
    import ray
    from ray.util.placement_group import placement_group, remove_placement_group

    busy = other_node(two_nodes)
    blocker = placement_group([WHOLE_NODE], bundle_label_selector=[{"ray.io/node-id": busy.node_id}])
    ray.get(blocker.ready())
    options = {"resources_per_worker": WHOLE_NODE, "spares": "auto", "timeouts": Timeouts(min_generation_age=0)}
    run = start(step_until, args=(gate("enough"),), num_workers=(1, 2), **options)
    assert len(run.running().members) == 1
    eventually(lambda: actor_pids(busy, "NodeAgent"), "an early agent")
    queued = placement_group([WHOLE_NODE])
    eventually(lambda: not actor_pids(busy, "NodeAgent"), "its end")
    remove_placement_group(queued)
    eventually(lambda: actor_pids(busy, "NodeAgent"), "another early agent")
    agent = min(actor_pids(busy, "NodeAgent"))
    remove_placement_group(blocker)
    assert len(run.running(generation=2).members) == 2
    assert actor_pids(busy, "NodeAgent") == [agent]
    gate("enough").touch()
    assert run.result().restarts == 0


def length_of(data: bytes) -> int:
    return len(data)


@pytest.mark.slow
def test_events_before_the_request_come_after_it(two_nodes, start):
    """Storing 200 MB of arguments takes longer than the check of the nodes, whose event precedes the request."""
    import ray

    lost = two_nodes.add_node()
    two_nodes.kill_node(lost)
    eventually(
        lambda: any(node["NodeID"] == lost.node_id and not node["Alive"] for node in ray.nodes()), "Ray knows that"
    )
    run = start(length_of, args=(bytes(200_000_000),), num_workers=2)
    assert list(run.result()) == [200_000_000] * 2
    events = [line["event"] for line in journal_lines(run.journal) if "event" in line]
    assert events[0] == "RunRequested"
    assert "NodeLost" in events
    assert "InternalError" not in run.journal.read_text()


@pytest.mark.slow
def test_without_spares_a_lost_node_shrinks_the_run(two_nodes, start, gate):
    options = {"resources_per_worker": WHOLE_NODE, "grow": False, "timeouts": Timeouts(last_call=30)}
    run = start(step_until, args=(gate("enough"),), num_workers=(1, 2), **options)
    run.running()
    two_nodes.kill_node(other_node(two_nodes))
    shrunk = run.running(generation=2)
    assert len(shrunk.members) == 1
    two_nodes.add_node()
    gate("enough").touch()
    assert len(run.result()) == 1


@pytest.mark.slow
def test_a_fixed_run_waits_for_a_node(two_nodes, start, gate):
    run = start(step_until, args=(gate("enough"),), num_workers=2, resources_per_worker=WHOLE_NODE)
    run.running()
    two_nodes.kill_node(other_node(two_nodes))
    run.wait_for_event("NodeLost")
    two_nodes.add_node()
    again = run.running(generation=2)
    assert len(again.members) == 2
    gate("enough").touch()
    result = run.result()
    assert "lost with rank" in result.recoveries[0].cause


@pytest.mark.slow
def test_a_run_fails_when_no_room_comes(two_nodes, start, gate):
    run = start(
        step_until,
        args=(gate("enough"),),
        num_workers=2,
        resources_per_worker=WHOLE_NODE,
        timeouts=Timeouts(placement=6),
    )
    run.running()
    two_nodes.kill_node(other_node(two_nodes))
    error = run.error()
    two_nodes.add_node()
    assert isinstance(error, raylaunch.PlacementTimeout)
    text = str(error)
    assert "timeouts.placement" in text
    assert "wanted: 2 x {CPU: 2}" in text
    assert two_nodes.nodes[0].node_id[:8] in text
    assert "lost with rank" in text


@pytest.mark.slow
def test_growth_waits_while_another_jobs_group_waits(two_nodes, start, gate):
    import ray
    from ray.util.placement_group import placement_group, remove_placement_group

    blocker = placement_group([{"CPU": 1}], strategy="PACK", name="another-job")
    ray.get(blocker.ready())
    gang = None
    try:
        run = start(
            step_until, args=(gate("enough"),), num_workers=(2, 4), timeouts=Timeouts(min_generation_age=0, last_call=0)
        )
        assert len(run.running().members) == 3
        gang = placement_group([{"CPU": 1}] * 2, name="another-jobs-pair")  # needs more than the one that gets free
        run.wait_for_event("OthersWaiting")
        remove_placement_group(blocker)
        with pytest.raises(ray.exceptions.GetTimeoutError):
            ray.get(gang.ready(), timeout=2)
        assert len(run.running().members) == 3  # the freed CPU was left alone
    finally:
        if gang is not None:
            remove_placement_group(gang)
    assert len(run.running(generation=2).members) == 4
    gate("enough").touch()
    assert run.result().restarts == 0


@pytest.mark.slow
def test_a_drained_node_is_left_without_a_charge(two_nodes, start, gate):
    run = start(
        step_until,
        args=(gate("enough"),),
        num_workers=(1, 2),
        resources_per_worker=WHOLE_NODE,
        spares="auto",
        grow=False,
        timeouts=Timeouts(last_call=30),
    )
    run.running()
    drained = other_node(two_nodes)
    two_nodes.drain_node(drained, seconds=60)
    moved = run.running(generation=2)
    assert drained.node_id not in node_ids(moved)
    gate("enough").touch()
    result = run.result()
    assert result.restarts == 0
    assert not result.recoveries
    two_nodes.kill_node(drained)
    two_nodes.add_node()


@pytest.mark.slow
def test_workers_per_node_uses_different_nodes(two_nodes, start, gate):
    run = start(step_until, args=(gate("enough"),), num_workers=2, workers_per_node=1)
    assert len(set(node_ids(run.running()))) == 2
    gate("enough").touch()
    assert len(run.result()) == 2


@pytest.mark.slow
def test_a_young_generation_does_not_grow(two_nodes, start, gate):
    import ray
    from ray.util.placement_group import placement_group, remove_placement_group

    blocker = placement_group([WHOLE_NODE], name="another-job")
    ray.get(blocker.ready())
    age = 6.0
    run = start(
        step_until,
        args=(gate("enough"),),
        num_workers=(1, 2),
        resources_per_worker=WHOLE_NODE,
        timeouts=Timeouts(min_generation_age=age, last_call=0),
    )
    run.running()
    formed = time.monotonic()
    remove_placement_group(blocker)
    run.running(generation=2)
    assert time.monotonic() - formed > age - 1.0
    gate("enough").touch()
    assert len(run.result()) == 2
