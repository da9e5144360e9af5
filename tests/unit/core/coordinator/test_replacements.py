"""A draining node is replaced during its warning, and the run otherwise shrinks or stays."""

from __future__ import annotations

from typing import Any

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from tests.helpers.scenario import CLOSED, NODE_LOST, Story

FIXED_AND_ELASTIC = pytest.mark.parametrize("num_workers", [2, (1, 2)])


def training(num_workers: int | tuple[int, int], nodes: str, *, asks: bool = True, **spec: Any) -> Story:
    """Return a run with one rank and one ready spare on each node. Each letter is a node."""
    story = Story(num_workers, max_restarts=0, **spec)
    story.asks = asks
    minimum = story.spec.bounds.min_units
    story.place(1, *nodes[:minimum])
    for node in nodes[minimum:]:
        offer(story, node)
    story.start()
    story.wait(3)
    story.join()
    return story.warm()


def pending(story: Story) -> list[int]:
    """Return the placement groups that the run has requested, and that aren't placed."""
    return [group for group in story.witness.groups if (group, 0) not in story.where]


def offer(story: Story, node: str) -> None:
    """Place the run's oldest request on a node."""
    story.place(pending(story)[0], node)


def reserved_nodes(story: Story) -> str:
    return "".join(sorted(node for (group, _), node in story.where.items() if group in story.witness.groups))


def notices(story: Story) -> list[str]:
    return ["exit" if notice.leaves else "save" for notice in story.new(c.Notify)]


def restart(story: Story) -> str:
    """Let the ranks exit as they were asked to, and return the nodes of the next generation."""
    assert notices(story)[-1] == "exit"
    generation = story.generation
    for worker in list(story.witness.members.values()):
        story.send(e.WorkerReturned, worker, generation, True)
    if story.phase is Phase.RENDEZVOUS:
        story.start()
        story.wait(3)
    story.join()
    assert story.generation == generation + 1
    story.mark()
    return "".join(node for node, *_ in story.ranks())


def replace(story: Story, old: str, new: str) -> str:
    """Drain some nodes while other nodes are idle, and return the nodes of the next generation."""
    for node in old:
        story.send(e.NodeDraining, node, "spot", 30.0)
    for node in new:
        offer(story, node)
    story.wait(8)
    assert "exit" not in notices(story)
    story.start()
    story.start()  # A fixed run starts its missing spares when the replacement is ready.
    return restart(story)


@FIXED_AND_ELASTIC
@pytest.mark.parametrize("seconds", [30.0, None])
@pytest.mark.parametrize("grow", [True, False])
def test_the_ranks_save_at_the_notice_and_move_in_one_change(num_workers, seconds, grow):
    story = training(num_workers, "ab", grow=grow)
    story.send(e.NodeDraining, "a", "spot", seconds)
    assert notices(story) == ["save"]
    assert [request.avoid_nodes for request in story.new(c.RequestBundles)] == [("a",)]
    offer(story, "c")
    story.wait(10)
    assert notices(story) == ["save"]
    story.start()
    assert restart(story) == "cb"
    assert not pending(story)
    assert story.succeed().restarts == 0


@FIXED_AND_ELASTIC
def test_a_program_that_ignores_notices_gets_sigterm_when_the_replacement_is_ready(num_workers):
    story = training(num_workers, "ab", asks=False)
    story.send(e.NodeDraining, "b", "spot", 30.0)
    offer(story, "c")
    story.wait(10)
    assert not story.new(c.StopWorkers)
    story.start()
    assert story.new(c.StopWorkers)
    assert restart(story) == "ac"


@FIXED_AND_ELASTIC
def test_all_nodes_are_replaced_and_released(num_workers):
    story = training(num_workers, "ab")
    story.send(e.FirstStep, 1)
    story.get_ready(story.spare_of(0), story.spare_of(1))
    assert replace(story, "ab", "cd") == "cd"
    assert "a" in reserved_nodes(story)
    story.send(e.FirstStep, 2)
    assert reserved_nodes(story) == "cd"
    assert not pending(story)


@FIXED_AND_ELASTIC
def test_nodes_are_replaced_one_after_another(num_workers):
    story = training(num_workers, "ab")
    assert replace(story, "a", "c") == "cb"
    assert replace(story, "c", "d") == "db"
    assert replace(story, "b", "e") == "de"
    assert reserved_nodes(story) == "de"


def test_the_run_waits_for_new_workers_in_the_slots_of_ranks_that_have_exited():
    story = training((1, 2), "ab", asks=False, spares=0)
    story.send(e.NodeDraining, "b", "spot", 30.0)
    offer(story, "c")
    story.start()
    story.fail(0, CLOSED)  # After SIGTERM, a rank may fail instead of returning.
    story.lose(story.rank(1))
    story.wait(story.spec.timeouts.last_call + 5)
    story.start()
    assert [node for node, *_ in story.ranks()] == ["a", "c"]
    assert "shrink" not in story.logged()


def test_a_replacement_keeps_a_listed_world_size():
    story = training((2, 4), "abcd", world_sizes=(2, 4))
    assert replace(story, "d", "e") == "abce"


def test_a_replacement_that_reaches_no_listed_size_is_not_awaited():
    story = training((2, 4), "abcd", world_sizes=(2, 4))
    story.send(e.NodeDraining, "c", "spot", 30.0)
    story.send(e.NodeDraining, "d", "spot", 30.0)
    offer(story, "e")
    story.wait(3)
    assert notices(story)[-1] == "exit"


@pytest.mark.parametrize(
    ("growth", "seconds", "waits_for"),
    [
        (e.Growth.BY_HAND, 30.0, 2),
        (e.Growth.BY_HAND, 120.0, 2),
        (e.Growth.BY_HAND, 3.0, 1.5),
        (e.Growth.MANAGED, 30.0, 2),
        (e.Growth.MANAGED, None, 2),
        (e.Growth.MANAGED, 120.0, 60),
    ],
)
def test_without_an_idle_node_only_an_autoscaler_with_enough_time_is_awaited(growth, seconds, waits_for):
    story = training((1, 2), "ab")
    story.send(e.ClusterMeasured, nodes=2, enough=True, growth=growth)
    story.send(e.NodeDraining, "a", "spot", seconds)
    story.wait(waits_for - 0.1)
    assert notices(story) == ["save"]
    story.wait(0.2)
    assert restart(story) == "b"
    assert reserved_nodes(story) == "b"
    assert len(pending(story)) == 1


def test_a_run_that_gives_way_to_other_jobs_shrinks_immediately():
    story = training((1, 2), "ab")
    story.send(e.OthersWaiting, True)
    story.send(e.NodeDraining, "b", "spot", 30.0)
    assert notices(story) == ["exit"]


def test_slow_replacements_get_half_of_the_first_warning():
    story = training((1, 3), "abc")
    story.send(e.NodeDraining, "c", "spot", 30.0)
    offer(story, "d")
    story.send(e.NodeDraining, "b", "spot", 30.0, after=10)
    offer(story, "e")
    story.wait(4.9)
    assert "exit" not in notices(story)
    story.wait(0.2)
    assert notices(story)[-1] == "exit"


def test_a_fixed_run_accepts_a_late_replacement():
    story = training(2, "ab")
    story.send(e.NodeDraining, "b", "spot", 30.0)
    story.wait(25)
    assert notices(story) == ["save", "save"]
    offer(story, "c")
    story.start()
    assert restart(story) == "ac"


def test_a_partly_replaced_run_needs_only_the_remaining_node():
    """Ray would wait for two nodes, because it places the lost bundles of a placement group together."""
    story = training(3, "abc")
    story.send(e.NodeDraining, "b", "spot", 30.0)
    story.send(e.NodeDraining, "c", "spot", 30.0)
    offer(story, "d")
    story.start()
    assert "exit" not in notices(story)
    story.send(e.NodeLost, "b", after=30)
    story.send(e.NodeLost, "c")
    story.wait(1)
    offer(story, "e")
    story.start(*[worker for worker in story.due() if story.starts[worker].node == "e"])
    story.answer(story.spare_of(0), *story.all(c.PingWorkers)[-1].workers)
    assert (story.phase, story.generation) == (Phase.FORMING, 2)


def test_a_run_without_its_minimum_group_does_not_give_way_below_its_minimum():
    story = training(1, "a")
    assert replace(story, "a", "b") == "b"
    story.send(e.OthersWaiting, True)
    story.send(e.NodeDraining, "b")
    story.lose(story.rank(0), NODE_LOST)
    story.send(e.NodeLost, "b")
    story.wait(5)
    assert pending(story)


def test_a_run_that_is_pinned_to_nodes_requests_no_replacement():
    story = training(2, "ab", label_selector={"ray.io/node-id": "in(a,b)"})
    story.send(e.NodeDraining, "b", "spot", 30.0)
    assert not pending(story)


def test_a_drain_during_formation():
    story = Story((1, 2))
    story.asks = True
    story.place(1, "a")
    story.place(2, "b")
    story.start()
    story.send(e.NodeDraining, "b", "spot", 30.0)
    story.wait(3)
    story.join()
    assert replace(story, "", "c") == "ac"


def with_a_returned_bundle(saved: e.StateReport | None = None, **spec: Any) -> Story:
    """Return a run that has moved from node b to node c, after which Ray has placed b's bundle on node d."""
    story = training(2, "ab", **spec)
    replace(story, "b", "c")
    story.warm()
    story.send(e.StepReached, 50, story.generation, loaded=40, saved=saved)
    story.send(e.NodeLost, "b")
    story.move(1, 1, "d")
    story.wait(1)
    story.start()
    story.wait(story.spec.timeouts.min_generation_age)
    return story


@pytest.mark.parametrize("spares", [0, "auto"])
@pytest.mark.parametrize("saved", [None, e.StateReport(snapshot=50, checkpoint=40)])
def test_the_run_keeps_no_idle_node_when_a_replaced_bundle_returns(saved, spares):
    story = with_a_returned_bundle(saved, spares=spares)
    assert restart(story) == "ad"
    assert reserved_nodes(story) == "ad"
    assert not pending(story)


def test_a_state_that_is_only_in_memory_stays_on_its_nodes():
    story = with_a_returned_bundle(e.StateReport(snapshot=50, checkpoint=-1))
    assert not notices(story)
    story.send(e.NodeDraining, "a", "spot", 30.0)
    assert restart(story) == "dc"


def test_a_program_that_ignores_notices_is_not_restarted_for_a_returned_bundle():
    story = training(2, "ab", asks=False)
    story.send(e.NodeDraining, "b", "spot", 30.0)
    offer(story, "c")
    story.start()
    story.wait(31)
    story.join()
    story.send(e.NodeLost, "b")
    story.move(1, 1, "d")
    story.warm().warm().wait(60)
    assert (story.generation, reserved_nodes(story), notices(story)) == (2, "acd", [])


@pytest.mark.parametrize("num_workers", [3, (1, 3)])
@pytest.mark.parametrize("stop_position", [0, 1, 2])
def test_a_stop_at_the_same_moment_as_the_drains_saves(num_workers, stop_position):
    """When Slurm cancels a job, the driver is stopped and all other nodes are drained, in any order."""
    story = training(num_workers, "abc")
    events: list[tuple[Any, ...]] = [(e.NodeDraining, node, "SIGTERM", 30.0) for node in "bc"]
    events.insert(stop_position, (e.StopRequested, "SIGTERM"))
    for event in events:
        story.send(*event, after=0.1)
    story.wait(5)
    assert notices(story)[-1] == "exit"
    assert story.killed().isdisjoint(story.witness.members.values())
    for worker in list(story.witness.members.values()):
        story.send(e.WorkerReturned, worker, 1, True)
    assert story.finish.outcome is Outcome.STOPPED
