"""Starts that fail or hang after the first generation: the run waits, replaces them, and prefers other nodes."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch.errors import Ending, EndKind
from tests.helpers.scenario import KILLED, Story

FULL = Ending(EndKind.CANNOT_WORK, message="OSError: No space left on device", traceback="in register_process")
NO_MODULE = Ending(EndKind.CANNOT_WORK, error_type="ModuleNotFoundError", message="no module 'data'", fatal=True)


def fail_starts(story: Story, node: str, seconds: float, ending: Ending = FULL) -> None:
    """For some time, let every start on a node fail, and others succeed."""
    until = story.now + seconds
    while story.now < until and story.phase is not Phase.DONE:
        for worker in story.due():
            if story.where[story.starts[worker].group, story.starts[worker].bundle] == node:
                story.lose(worker, ending)
            else:
                story.start(worker)
        story.wait(0.2)


def test_only_a_slow_start_is_reported():
    story = Story(2, spares=0)
    story.place(1, "a", "b")
    story.wait(59)
    assert not story.all(c.Log)
    story.wait(12)
    (told,) = story.all(c.Log)
    assert told.text.startswith("waiting for workers: 0/2 ready on 2 nodes")


@pytest.mark.parametrize("ending", [FULL, NO_MODULE, KILLED])
def test_a_node_that_cannot_start_workers_gets_time(ending: Ending):
    story = Story(2, spares=0).run("a", "b")
    story.fail(0)
    fail_starts(story, "b", 120, ending)
    assert story.phase is Phase.RENDEZVOUS
    story.wait(60)
    story.start()
    assert story.phase is Phase.FORMING
    assert story.coordinator.run.restarts.total == 1


def test_a_spare_without_a_process_is_replaced_early_but_only_once():
    story = Story(1).run("a")
    story.wait_for_spares()
    (hung,) = story.due()
    story.fail(0)
    story.wait(31)
    (slow,) = story.due()
    assert slow != hung

    story.wait(200)
    story.start(slow)
    assert story.phase is Phase.FORMING
    assert story.coordinator.run.restarts.total == 1


def test_a_spare_with_a_process_has_the_whole_start_timeout():
    story = Story(1).run("a")
    story.wait_for_spares()
    (spare,) = story.due()
    story.start(get_ready=False)
    story.wait(story.spec.timeouts.start - 1)
    assert spare not in story.killed()
    story.wait(2)
    assert spare in story.killed()


def test_failed_starts_end_a_run_in_the_end():
    story = Story(2, spares=0, max_restarts=2).run("a", "b")
    story.fail(0)
    fail_starts(story, "b", 3 * story.spec.timeouts.start)
    assert (story.finish.outcome, story.finish.root_cause.ending) == (Outcome.FAILED, FULL)


def test_failed_starts_may_go_on_for_months():
    story = Story(1, spares=0, max_restarts=-1).run("a")
    story.fail(0)
    for _ in range(1100):
        story.lose(max(story.starts), KILLED)
        story.wait(60)
    assert story.phase is Phase.RENDEZVOUS


def test_another_node_replaces_one_that_starts_nothing():
    story = Story(2, spares=0).run("a", "b")
    story.fail(0)
    fail_starts(story, "b", 1.2)
    (replacement,) = story.new(c.RequestBundles)
    assert (replacement.bundles, replacement.avoid_nodes) == (1, ("b",))
    story.place(replacement.group, "c")
    story.start(max(story.starts))
    assert {node for node, *_ in story.ranks()} == {"a", "c"}


def test_a_new_node_that_starts_nothing_is_released():
    story = Story((2, 3)).run("a", "b").warm()
    (growth,) = [request.group for request in story.all(c.RequestBundles) if not request.minimum]
    story.place(growth, "z")
    fail_starts(story, "z", 60)
    assert c.ReleaseBundles(groups=(growth,)) in story.new(c.ReleaseBundles)
    assert story.new(c.RequestBundles)[-1].avoid_nodes == ("z",)
    story.wait(1800)
    assert story.new(c.RequestBundles)[-1].avoid_nodes == ()


def test_a_node_where_starts_hang_is_excluded():
    story = Story(2, spares=0, timeouts={"start": 20}).run("a", "b")
    story.fail(0)
    on_a, on_b = sorted(story.due())
    story.start(on_a)
    story.start(on_b, get_ready=False)
    story.wait(20.1)
    (replacement,) = story.new(c.RequestBundles)
    assert replacement.avoid_nodes == ("b",)
    story.place(replacement.group, "c")
    story.start(max(story.starts))
    story.wait(3)  # until the causes are settled
    assert {node for node, *_ in story.ranks()} == {"a", "c"}


def test_a_hanging_spare_is_replaced_in_time():
    story = Story(2)
    story.run("a", "b").wait_for_spares()
    hanging, other = story.due()
    story.start(hanging, get_ready=False)
    story.start(other)
    story.mark()
    story.wait(story.spec.timeouts.start + 1)
    assert story.killed() == {hanging}
    (start,) = story.new(c.StartWorker)
    assert start.bundle == story.starts[hanging].bundle
    assert story.coordinator.run.restarts.total == 0


def test_a_spare_in_a_lost_bundle_may_wait():
    """Ray starts it as soon as it has placed the bundle again."""
    story = Story((1, 2)).run("a")
    (growth,) = [request.group for request in story.all(c.RequestBundles) if not request.minimum]
    story.place(growth, "b")
    story.start()
    story.wait(20)
    story.start()
    story.join()
    story.warm()
    story.send(e.NodeLost, "a")
    story.answer(*story.all(c.PingWorkers)[-1].workers)
    story.join()
    story.warm()
    story.wait(2 * story.spec.timeouts.start)
    assert not story.new(c.StartWorker)


def test_a_node_whose_start_times_out_is_replaced_at_once():
    story = Story(2, spares=0)
    story.place(1, "a", "b")
    story.send(e.ClusterMeasured, nodes=3, enough=True, growth=e.Growth.BY_HAND)
    healthy, hanging = story.due()
    story.start(healthy)
    story.start(hanging, get_ready=False)
    story.wait(story.spec.timeouts.start + 1)
    (timeout,) = [decision for decision in story.decisions if "timeouts.start" in decision.reason]
    assert any(isinstance(command, c.RequestBundles) for command in timeout.commands)


def test_a_late_placement_on_a_dead_node_starts_no_worker():
    story = Story((1, 2))
    story.place(1, "a")
    story.send(e.NodeLost, "b")
    story.mark()
    story.place(2, "b")
    assert not story.new(c.StartWorker)


def test_resources_are_renewed_while_the_only_worker_is_being_replaced():
    story = Story(1)
    story.place(1, "a")
    story.lose(*story.due(), FULL)
    story.send(e.NodeDraining, "a", "spot", 600.0)
    assert story.all(c.ReleaseBundles)


def test_a_run_does_not_leave_a_suspect_node_in_order_to_grow():
    story = Story((2, 3)).run("a", "b").warm()
    story.lose(story.spare_of(1), Ending(EndKind.NODE_LOST))
    story.place(2, "c")
    story.start(story.due()[-1])
    story.wait(story.spec.timeouts.min_generation_age + 1)
    assert (story.phase, story.generation) == (Phase.RUNNING, 1)
