"""One test per failure. Each sends events by hand and checks the commands: no Ray, no clock."""

from __future__ import annotations

import re

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch.errors import Ending, EndKind
from tests.helpers.messages import facts
from tests.helpers.scenario import (
    CLOSED,
    FATAL,
    KILLED,
    NODE_LOST,
    OUT_OF_MEMORY,
    RAISED,
    SIGABRT,
    SIGKILL,
    Story,
    in_phase,
)

# -- the usual course ------------------------------------------------------------------------------------------------


def test_a_fixed_run_goes_through_every_phase():
    story = Story(2)
    (request,) = story.all(c.RequestBundles)
    assert (request.bundles, request.minimum) == (2, True)
    story.place(1, "a", "b")
    assert len(story.all(c.StartWorker)) == 2
    story.start()
    assert story.phase is Phase.FORMING
    story.join()
    assert story.phase is Phase.RUNNING
    story.mark()
    story.send(e.WorkerReturned, story.rank(0), 1)
    assert story.new(c.CollectResult) == [c.CollectResult(worker=story.rank(0), generation=1)]
    assert not story.new(c.ReleaseBundles)
    finish = story.succeed()
    assert (finish.outcome, finish.world_size, finish.generation, finish.restarts) == (Outcome.SUCCEEDED, 2, 1, 0)
    assert finish.workers == (1, 2)
    assert story.new(c.ReleaseBundles) == [c.ReleaseBundles(groups=(1,))]


def test_an_early_return_waits_until_all_have_joined():
    story = Story(2)
    story.place(1, "a", "b")
    story.start()
    story.send(e.WorkerJoined, story.rank(0), 1)
    story.mark()
    story.send(e.WorkerReturned, story.rank(0), 1)
    assert story.new(c.CollectResult) == []
    story.send(e.WorkerJoined, story.rank(1), 1)
    assert story.phase is Phase.RUNNING
    assert story.new(c.CollectResult) == [c.CollectResult(worker=story.rank(0), generation=1)]


def test_every_rank_gets_rank_0s_endpoint():
    story = Story(3).run("a", "b", "b")
    assert [command.workers for command in story.all(c.Promote)] == [(1,), (2, 3)]
    for rank in range(3):
        told = story.assignment(rank)
        assert (told.master_addr, told.master_port) == ("host-a", 20_000 + story.rank(0))
        assert (told.rank, told.world_size, told.restart_count, told.generation) == (rank, 3, 0, 1)


def test_ranks_are_contiguous_per_node():
    story = Story(5)
    story.place(1, "b", "a", "b", "a", "b")
    story.start()
    assert story.ranks() == [("b", 0, 3, 0), ("b", 1, 3, 0), ("b", 2, 3, 0), ("a", 0, 2, 1), ("a", 1, 2, 1)]


def test_local_ranks_follow_the_gpus_of_the_node():
    story = Story(3, use_gpu=True)
    story.devices = {(1, 0): ("3",), (1, 1): ("10",), (1, 2): ("2",)}
    story.place(1, "a", "a", "a")
    story.start()
    assert [story.rank(rank) for rank in range(3)] == [3, 1, 2]
    assert [story.assignment(rank).own_devices for rank in range(3)] == [(0,), (1,), (2,)]
    assert {story.assignment(rank).devices for rank in range(3)} == {("2", "3", "10")}


def test_workers_per_node_makes_bundles_of_several_slots():
    story = Story((2, 4), workers_per_node=2, use_gpu=True)
    story.devices = {(1, 0): ("0", "1")}
    story.place(1, "a")
    assert len(story.all(c.StartWorker)) == 2
    growth = [request for request in story.all(c.RequestBundles) if not request.minimum]
    assert [(request.bundles, request.avoid_nodes) for request in growth] == [(1, ("a",))]
    story.devices[2, 0] = ("0", "1")
    story.place(2, "b")
    story.start()
    assert story.ranks() == [("a", 0, 2, 0), ("a", 1, 2, 0), ("b", 0, 2, 1), ("b", 1, 2, 1)]


def test_last_call_waits_for_slots_above_the_minimum():
    story = Story((2, 4))
    story.place(1, "a", "b")
    story.start()
    assert story.phase is Phase.RENDEZVOUS
    story.wait(1.9)
    assert story.phase is Phase.RENDEZVOUS
    story.wait(0.2)
    assert story.phase is Phase.FORMING
    assert story.coordinator.generation.world_size == 2


def test_all_slots_ready_needs_no_last_call():
    story = Story((2, 3))
    story.place(1, "a", "b")
    story.place(2, "c")
    story.start()
    assert story.phase is Phase.FORMING
    assert story.coordinator.generation.world_size == 3


def test_growth_is_requested_after_the_minimum():
    story = Story((2, 4))
    assert [request.minimum for request in story.all(c.RequestBundles)] == [True]
    story.place(1, "a", "b")
    assert [request.minimum for request in story.all(c.RequestBundles)] == [True, False, False]


# -- workers that die ------------------------------------------------------------------------------------------------


def test_a_killed_rank_is_replaced_by_a_spare():
    story = Story(2).run("a", "b").warm()
    spares = [story.spare_of(0), story.spare_of(1)]
    old = {story.rank(0), story.rank(1)}
    story.lose(story.rank(1))
    assert story.generation == 2
    assert story.phase is Phase.FORMING
    assert story.killed() == old
    assert [story.rank(0), story.rank(1)] == spares
    assert story.assignment(0).restart_count == 1
    story.join()
    assert "rank 1" in story.logged()
    assert "SIGKILL" in story.logged()
    finish = story.succeed()
    assert finish.restarts == 1
    assert [(r.generation, r.world_size) for r in finish.recoveries] == [(2, 2)]


def test_without_spares_new_workers_fill_the_slots():
    story = Story(2, spares=0).run("a", "b")
    story.wait(5)
    assert not story.new(c.StartWorker)
    story.lose(story.rank(0))
    assert story.phase is Phase.RENDEZVOUS
    assert len(story.new(c.StartWorker)) == 2
    story.start()
    assert (story.phase, story.generation) == (Phase.FORMING, 2)


def test_a_death_while_forming_starts_another_generation():
    story = Story(2)
    story.place(1, "a", "b")
    story.start()
    story.send(e.WorkerJoined, story.rank(0), 1)
    story.lose(story.rank(1))
    assert story.phase is Phase.RENDEZVOUS
    story.start()
    story.join()
    assert (story.phase, story.generation) == (Phase.RUNNING, 2)
    assert story.assignment(0).restart_count == 1


def test_a_second_failure_is_handled_like_the_first():
    story = Story(2).run("a", "b").warm()
    story.lose(story.rank(0))
    story.join()
    story.lose(story.rank(0), after=0.1)
    assert story.phase is Phase.RENDEZVOUS
    story.start()
    story.wait(1.5)
    story.join()
    assert (story.phase, story.generation) == (Phase.RUNNING, 3)
    finish = story.succeed()
    assert finish.restarts == 2
    assert len(finish.recoveries) == 2


def test_one_failure_and_its_consequences_cost_one_restart():
    story = Story(3, max_restarts=1).run("a", "b", "c").warm()
    old = [story.rank(rank) for rank in range(3)]
    story.lose(old[1])
    for worker in (old[0], old[2]):
        story.send(e.WorkerFailed, worker, 1, CLOSED, after=0.02)
        story.lose(worker, KILLED, after=0.01)
    story.join()
    assert story.succeed().restarts == 1


def test_the_same_exception_everywhere_costs_one_restart():
    story = Story(3, max_restarts=1).run("a", "b", "c").warm()
    old = [story.rank(rank) for rank in range(3)]
    for worker in old:
        story.send(e.WorkerFailed, worker, 1, RAISED, after=0.001)
    story.join()
    assert story.succeed().restarts == 1


def test_a_dead_spare_is_replaced_while_running():
    story = Story(2).run("a", "b").warm()
    story.lose(story.spare_of(0))
    story.wait(1)
    (start,) = story.new(c.StartWorker)
    assert (start.group, start.bundle) == (1, 0)
    assert (story.phase, story.generation, story.coordinator.run.restarts.total) == (Phase.RUNNING, 1, 0)


def test_a_failed_start_is_repeated():
    story = Story(2)
    story.place(1, "a", "b")
    story.start(1)
    story.start(2, get_ready=False)
    story.lose(2)
    story.wait(0.5)
    story.start(3)
    assert story.phase is Phase.FORMING
    assert story.assignment(1).restart_count == 0


def test_workers_that_cannot_start_end_the_run():
    full = Ending(EndKind.CANNOT_WORK, message="OSError: No space left on device", traceback="in register_process")
    story = Story(2, max_restarts=-1)
    story.place(1, "a", "b")
    story.start(1)
    story.lose(2, full)
    story.wait(0.5)
    story.lose(3, SIGKILL)
    story.wait(1)
    assert story.phase is Phase.RENDEZVOUS  # a few starts may fail
    story.lose(4, full)
    story.wait(1)
    assert story.finish.outcome is Outcome.FAILED
    assert story.finish.root_cause.ending == full
    assert story.now < 5


def test_hanging_starts_are_replaced_and_charged():
    story = Story(2, timeouts={"start": 20}, max_restarts=1)
    story.place(1, "a", "b")
    story.start(1)
    story.start(2, get_ready=False)
    story.wait(19.5)
    assert story.phase is Phase.RENDEZVOUS
    story.wait(1)
    assert story.phase is Phase.RENDEZVOUS
    assert story.coordinator.run.restarts.total == 1
    story.wait(25)
    assert story.finish.outcome is Outcome.FAILED
    assert "timeouts.start" in story.finish.reason
    assert "node b" in story.finish.reason
    assert story.finish.root_cause.phase == "starting"


def test_the_pause_before_renewal_is_not_counted():
    story = Story(2, spares=0, timeouts={"placement": 4}).run("a", "b")
    story.send(e.NodeLost, "b")
    story.start()
    while not story.new(c.RequestBundles):
        story.wait(0.1)
    assert story.new(c.ReleaseBundles)
    story.wait(1.8)
    assert story.phase is Phase.RENDEZVOUS
    story.wait(0.4)
    assert story.finish.outcome is Outcome.NO_ROOM


def test_a_group_that_never_forms_is_given_up():
    story = Story(2, timeouts={"start": 10, "process_group": 20})
    story.place(1, "a", "b")
    story.start()
    story.send(e.WorkerJoined, story.rank(0), 1)
    story.wait(31)
    assert "rank 1" in story.logged()
    story.start()
    assert (story.phase, story.generation) == (Phase.FORMING, 2)


def test_a_living_predecessor_is_named_to_its_successor():
    story = Story(2, use_gpu=True)
    story.devices = {(1, 0): ("0",), (1, 1): ("0",)}
    story.run("a", "b").warm()
    lost = story.rank(1)
    story.send(e.WorkerLost, lost, KILLED, None, False)  # not certain: its process may still run
    story.answer(story.spare_of(0), story.spare_of(1))
    assert story.phase is Phase.FORMING
    assert c.Process(1000 + lost, 7) in story.assignment(1).predecessors


@pytest.mark.parametrize("how", ["rank", "silence", "node"])
def test_a_finished_rank_is_not_needed(how: str):
    story = Story(3).run("a", "b", "b").warm()
    for rank in (1, 2):
        story.send(e.WorkerReturned, story.rank(rank), 1)
        story.send(e.ResultCollected, story.rank(rank), 1)
    if how == "rank":
        story.lose(story.rank(1))
    elif how == "silence":
        story.send(e.HeartbeatMissed, story.rank(1), 1000.0)
    else:
        story.send(e.NodeDraining, "b")
        story.wait(60)
        assert story.generation == 1
        story.send(e.NodeLost, "b")
    assert story.phase is Phase.RUNNING
    story.send(e.WorkerReturned, story.rank(0), 1, after=3600)
    story.send(e.ResultCollected, story.rank(0), 1)
    assert (story.finish.outcome, story.finish.restarts) == (Outcome.SUCCEEDED, 0)


def test_a_lost_group_restarts_its_unfinished_ranks():
    story = Story(2).run("a", "b").warm()
    story.send(e.WorkerReturned, story.rank(0), 1)
    story.send(e.ResultCollected, story.rank(0), 1)
    story.send(e.BundlesLost, 1, "it was removed")
    assert story.phase is not Phase.RUNNING


# -- root causes -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "ending",
    [Ending(EndKind.SIGNALED, signal=11), SIGABRT, Ending(EndKind.EXITED, exit_code=7), Ending(EndKind.OUT_OF_MEMORY)],
    ids=lambda ending: ending.describe(),
)
def test_the_true_cause_wins_over_an_earlier_consequence(ending: Ending):
    story = Story(2, max_restarts=0).run("a", "b")
    story.fail(0, CLOSED)
    story.lose(2, ending, after=0.002)  # under way when the kill was decided
    story.wait(5)
    finish = story.finish
    assert finish.outcome is Outcome.FAILED
    assert finish.root_cause is not None
    assert (finish.root_cause.rank, finish.root_cause.ending) == (1, ending)
    assert finish.culprit == 2
    assert len(finish.failures) == 2


def test_an_exhausted_budget_fails_the_run():
    story = Story(2, max_restarts=1).run("a", "b").warm()
    story.fail(0)
    story.join()
    story.mark()
    story.wait(1)
    story.fail(1)
    assert story.phase is Phase.SETTLING
    assert not story.new(c.ReleaseBundles)  # it would kill workers that may still report
    story.wait(5)
    assert story.new(c.ReleaseBundles)
    finish = story.finish
    assert (finish.outcome, finish.restarts) == (Outcome.FAILED, 1)
    assert "rank 1" in finish.reason
    assert "ValueError: no such column" in finish.reason
    assert re.search("restart.*used up", finish.reason)


def test_a_fatal_exception_is_not_tried_again():
    story = Story(2, max_restarts=-1).run("a", "b").warm()
    story.fail(1, FATAL)
    story.wait(5)
    finish = story.finish
    assert (finish.outcome, finish.generation, finish.restarts) == (Outcome.FAILED, 1, 0)
    assert finish.root_cause is not None
    assert finish.root_cause.ending.error_type == "KeyError"


def test_a_late_fatal_exception_still_ends_the_run():
    story = Story(2, max_restarts=-1).run("a", "b").warm()
    first, second = story.rank(0), story.rank(1)
    story.fail(0, CLOSED)
    story.send(e.WorkerFailed, second, 1, FATAL, after=0.05)
    story.wait(5)
    assert story.finish.outcome is Outcome.FAILED
    assert story.finish.culprit == second
    assert story.killed() >= {first, second}


@pytest.mark.parametrize("what", ["python", "torch", "ray", "raylaunch"])
def test_wrong_versions_end_the_run_and_name_both(what: str):
    story = Story(2, versions={what: "2.13.0"})
    story.place(1, "a", "b")
    story.send(e.WorkerStarted, 1, "a", "host-a", 71, 7, {what: "2.12.0"}, ())
    story.wait(5)
    finish = story.finish
    assert finish.outcome is Outcome.FAILED
    assert re.search(facts(f"{what} 2.12.0 ... 2.13.0"), finish.reason)


def test_an_early_return_is_named_as_the_reason():
    story = Story(2, max_restarts=0).run("a", "b")
    story.send(e.WorkerReturned, story.rank(0), 1)
    story.fail(1, CLOSED, after=2)
    story.wait(5)
    assert story.finish.outcome is Outcome.FAILED
    assert "rank 0 had already returned" in story.finish.reason


def test_a_worker_may_be_explained_afterwards():
    story = Story(2, max_restarts=0).run("a", "b")
    story.lose(story.rank(1), KILLED)
    story.lose(story.rank(1), Ending(EndKind.OUT_OF_MEMORY), after=0.02)
    story.wait(5)
    assert "out of memory" in story.finish.reason


@pytest.mark.parametrize(
    ("lost", "cause"),
    [
        ((SIGKILL, False), "rank 0 (node a, pid 1001) killed by SIGKILL"),  # the agent found it dying
        ((KILLED, False), "rank 0 (node a, pid 1001) died"),  # ... on a kernel that can't say how
        ((OUT_OF_MEMORY, None), "rank 0 (node a, pid 1001) killed ... out of memory"),  # only Ray knows that
        ((SIGKILL, True), "rank 1"),  # the agent found it alive
        ((KILLED, None), "rank 1"),  # the agent is lost
        ((Ending(EndKind.SIGNALED, signal=15), False), "rank 1"),  # SIGTERM ends it
    ],
)
def test_our_own_kill_is_no_cause(lost: tuple[Ending, bool | None], cause: str):
    story = Story(2, max_restarts=0).run("a", "b")
    peer = story.rank(0)
    story.fail(1, CLOSED)
    story.send(e.WorkerLost, peer, *lost, after=0.01)
    story.wait(5)
    assert re.search(facts(cause), story.finish.reason)


@pytest.mark.parametrize(("first", "collect_errors"), [(CLOSED, True), (RAISED, False)])
def test_ranks_are_asked_only_without_a_known_cause(first: Ending, collect_errors: bool):
    story = Story(2).run("a", "b")
    story.fail(1, first)
    (kill,) = story.new(c.KillWorkers)
    assert kill.collect_errors is collect_errors
    assert kill.after_failure


@pytest.mark.parametrize("fatal", [True, False])
def test_a_ranks_own_explanation_is_the_cause(fatal: bool):
    story = Story(2, max_restarts=3).run("a", "b").warm()
    peer = story.rank(0)
    spares = (story.spare_of(0), story.spare_of(1))
    story.fail(1, CLOSED)
    story.lose(peer, FATAL if fatal else RAISED, after=0.02)
    if fatal:
        story.wait(5)
        assert story.finish.culprit == peer
    else:
        story.answer(*spares)
        story.join()
        (recovery,) = story.succeed().recoveries
        assert RAISED.message in recovery.cause


def test_a_sigterm_from_outside_is_a_cause():
    story = Story(2, max_restarts=0).run("a", "b")
    story.lose(story.rank(1), KILLED)
    story.send(e.WorkerLost, story.rank(1), Ending(EndKind.SIGNALED, signal=15), False, after=0.02)
    story.wait(5)
    assert "killed by SIGTERM" in story.finish.reason


@pytest.mark.parametrize("certain", [True, False])
def test_a_successor_waits_for_an_uncertain_death(certain: bool):
    story = Story(2).run("a", "b").warm()
    old = story.rank(1)
    spares = (story.spare_of(0), story.spare_of(1))
    story.send(e.WorkerLost, old, KILLED, None, certain)
    story.answer(*spares)
    assert story.phase is Phase.FORMING
    assert (c.Process(1000 + old, 7) in story.assignment(1).predecessors) is not certain


# -- nodes -----------------------------------------------------------------------------------------------------------


def test_a_later_failure_explains_no_earlier_end():
    story = Story(2, spares=0).run("a", "b")
    story.fail(0, CLOSED)
    story.start()
    story.lose(story.rank(1), KILLED)
    story.lose(story.rank(1), SIGKILL)
    story.wait(4)
    assert "generation 1 ended because" not in story.logged()


def test_two_nodes_lost_at_once_are_one_recovery():
    story = Story((1, 3), grow=False)
    story.place(1, "a")
    story.place(2, "b")
    story.place(3, "c")
    story.start()
    story.join()
    story.warm()
    keeper = story.spare_of(0)
    lost = [story.rank(1), story.rank(2)]
    story.lose(lost[0], NODE_LOST)
    story.lose(lost[1], NODE_LOST, after=0.05)
    story.answer(keeper)
    story.wait(0.5)
    story.send(e.NodeLost, "b")
    story.send(e.NodeLost, "c", after=0.01)
    assert story.generation == 2
    story.join()
    assert story.ranks() == [("a", 0, 1, 0)]
    assert story.succeed().restarts == 1


def test_a_lost_node_shrinks_an_elastic_run():
    story = Story((2, 3))
    story.place(1, "a", "b")
    story.place(2, "c")
    story.start()
    story.join()
    story.warm()
    survivors = [story.spare_of(0), story.spare_of(1)]
    before = story.now
    story.fail(0, CLOSED, after=0.4)
    assert story.phase is Phase.PINGING
    story.answer(*survivors)
    story.wait(0.2)
    assert story.phase is Phase.FORMING
    assert story.now - before < 0.7
    assert story.coordinator.generation.world_size == 2
    story.join()
    story.lose(3, NODE_LOST, after=1.0)
    story.wait(5)
    assert "node c was lost" in story.logged()
    assert story.succeed().restarts == 1


@pytest.mark.parametrize("first", [SIGABRT, KILLED], ids=["agent", "ray"])
def test_a_node_lost_under_nccl_costs_one_restart(first: Ending):
    """torch's watchdog ends the survivors before Ray misses the node."""
    story = Story((1, 2), grow=False)
    story.place(1, "a")
    story.place(2, "b")
    story.start()
    story.join()
    story.warm()
    story.lose(story.rank(0), first)
    story.lose(1, SIGABRT, after=0.01)
    story.answer(story.spare_of(0))
    story.wait(0.2)
    assert [node for node, *_ in story.ranks()] == ["a"]
    story.join()
    story.send(e.NodeLost, "b", after=1.5)
    story.wait(1)
    assert "node b was lost with rank 1" in story.logged()
    assert story.succeed().restarts == 1


def test_the_ping_leaves_silent_spares_out():
    story = Story((2, 3))
    story.place(1, "a", "b")
    story.place(2, "c")
    story.start()
    story.join()
    story.warm()
    story.fail(0, CLOSED)
    (call,) = story.new(c.PingWorkers)
    assert len(call.workers) == 3
    story.answer(story.spare_of(0), story.spare_of(2))
    story.wait(0.2)
    assert [node for node, *_ in story.ranks()] == ["a", "c"]


def test_a_spare_that_answers_late_joins_by_growth():
    story = Story((2, 3))
    story.place(1, "a", "b")
    story.place(2, "c")
    story.start()
    story.join()
    story.warm()
    late = story.spare_of(2)
    story.fail(0, CLOSED)
    story.answer(story.spare_of(0), story.spare_of(1))
    story.wait(0.2)
    assert story.coordinator.generation.world_size == 2
    story.join()
    story.answer(late)
    for _ in range(4):
        story.wait(5)
        story.start()
    assert story.coordinator.generation.world_size == 3
    assert story.generation == 3
    assert "grow from 2 to 3 ranks" in story.logged()


def test_rank_0_stays_on_its_node_until_that_is_replaced():
    story = Story((1, 3), spares=0, timeouts={"min_generation_age": 0})
    story.place(1, "b")
    story.start()
    story.wait(2.5)
    story.join()
    story.place(2, "a")
    story.start()
    story.start()
    story.wait(3)
    assert story.coordinator.generation.world_size == 2
    assert [node for node, *_ in story.ranks()] == ["b", "a"]
    story.join()
    story.lose(story.rank(1))
    story.start()
    assert [node for node, *_ in story.ranks()] == ["b", "a"]
    story.join()
    story.lose(story.rank(0), NODE_LOST)
    story.send(e.NodeLost, "b")
    story.move(1, 0, "c")
    story.wait(1)
    story.start()
    story.wait(3)
    assert [node for node, *_ in story.ranks()] == ["c", "a"]


def test_below_the_minimum_a_run_waits_for_room():
    story = Story(2, timeouts={"placement": 100}).run("a", "b").warm()
    story.lose(story.rank(1), NODE_LOST)
    story.answer(story.spare_of(0))
    story.send(e.NodeLost, "b", after=1)
    del story.where[1, 1]
    story.wait(20)
    assert story.phase is Phase.RENDEZVOUS
    assert "waiting for capacity" in story.logged()
    story.move(1, 1, "c")
    story.start()
    story.join()
    assert story.phase is Phase.RUNNING
    assert [node for node, *_ in story.ranks()] == ["a", "c"]
    assert story.succeed().restarts == 1


def test_half_the_placement_timeout_renews_everything_once():
    story = Story(2, timeouts={"placement": 40}).run("a", "b").warm()
    story.lose(story.rank(1), NODE_LOST)
    story.answer(story.spare_of(0))
    story.send(e.NodeLost, "b", after=0.1)
    del story.where[1, 1]
    story.mark()
    story.wait(18)
    assert not story.new(c.ReleaseBundles)
    story.wait(5)
    assert story.new(c.ReleaseBundles) == [c.ReleaseBundles(groups=(1,))]
    assert [(r.bundles, r.minimum) for r in story.new(c.RequestBundles)] == [(2, True)]
    story.mark()
    story.wait(100)
    assert not story.new(c.RequestBundles)
    finish = story.finish
    assert finish.outcome is Outcome.NO_ROOM
    assert "timeouts.placement" in finish.reason
    assert "node b was lost" in finish.reason
    assert finish.root_cause is not None


def test_a_rebooting_node_costs_no_other_node():
    """Ray would give released nodes to other jobs at once."""
    story = Story(2, timeouts={"placement": 600}).run("a", "b").warm()
    story.send(e.OthersWaiting, True, ("queued",))
    story.send(e.NodeLost, "b")
    story.start()
    del story.where[1, 1]
    story.wait(400)
    assert not story.new(c.ReleaseBundles)
    story.wait(180)  # two partly lost groups may block each other
    assert story.new(c.ReleaseBundles)


def test_bundles_that_stay_lost_are_requested_again():
    story = Story(2, timeouts={"placement": 20.0}).run("a", "a")
    story.send(e.NodeLost, "a")
    story.wait(14)
    (anew,) = story.new(c.RequestBundles)
    assert (anew.bundles, anew.minimum) == (2, True)


def test_two_short_shortages_are_not_one_long_one():
    story = Story(2, timeouts={"placement": 20.0})
    story.wait(15)
    story.place(1, "a", "a")
    story.wait(1)
    story.send(e.NodeLost, "a")
    story.wait(15)
    assert story.phase is Phase.RENDEZVOUS


def test_a_cluster_without_room_ends_the_run():
    story = Story(4, timeouts={"placement": 30})
    story.wait(29)
    assert story.phase is Phase.RENDEZVOUS
    story.wait(10)
    assert story.finish.outcome is Outcome.NO_ROOM
    assert "4 workers" in story.finish.reason
    assert story.finish.root_cause is None


@pytest.mark.parametrize(
    ("growth", "timeouts", "longest"),
    [
        (e.Growth.NONE, {}, 5),
        (e.Growth.BY_HAND, {}, 60),
        (e.Growth.MANAGED, {}, 610),
        (e.Growth.NONE, {"placement": 300.0}, 310),
    ],
)
def test_a_small_cluster_is_reported_at_once(growth, timeouts, longest):
    story = Story(4, timeouts=timeouts, exclude_nodes=["gpu-12"])
    story.send(e.ClusterMeasured, 2, False, growth, after=0.5)
    assert "too small for 4 workers" in story.logged()
    assert "exclude_nodes" in story.logged(), "the reason may be there"
    story.wait(longest / 2)
    assert story.phase is Phase.RENDEZVOUS
    story.wait(longest / 2)
    assert story.finish.outcome is Outcome.NO_ROOM
    assert "fewer workers" in story.finish.reason


@pytest.mark.parametrize("growth", e.Growth)
def test_a_run_keeps_its_turn_in_a_busy_cluster(growth):
    story = Story(2)
    story.send(e.ClusterMeasured, 2, True, growth)
    story.send(e.OthersWaiting, True, ("queued",))
    story.mark()
    story.wait(5 * 3600)
    assert story.phase is Phase.RENDEZVOUS
    assert not story.new(c.ReleaseBundles)
    assert len([log for log in story.new(c.Log) if log.shortage]) > 5 * 4
    assert "timeout in" not in story.logged()
    story.place(1, "a", "b")
    story.start()
    story.join()
    assert story.phase is Phase.RUNNING


@pytest.mark.parametrize(("timeouts", "blocked"), [({"placement": 600}, False), ({}, True)])
def test_a_wait_in_a_busy_cluster_can_have_a_limit(timeouts, blocked):
    story = Story(2, timeouts=timeouts)
    story.send(e.ClusterMeasured, 2, True, e.Growth.BY_HAND, blocked)
    story.wait(610)
    assert story.finish.outcome is Outcome.NO_ROOM


@pytest.mark.parametrize("growth", [e.Growth.BY_HAND, e.Growth.MANAGED])
def test_the_timeout_starts_when_a_busy_cluster_becomes_too_small(growth):
    story = Story(2)
    story.send(e.ClusterMeasured, 2, True, growth)
    story.wait(3600)
    story.send(e.ClusterMeasured, 1, False, growth)
    story.wait(590)
    assert story.phase is Phase.RENDEZVOUS
    story.wait(20)
    assert story.finish.outcome is Outcome.NO_ROOM


def test_a_queued_run_releases_a_partial_reservation_once():
    story = Story(2).run("a", "b").warm()
    story.send(e.ClusterMeasured, 2, True, e.Growth.BY_HAND)
    story.send(e.NodeLost, "b")
    story.start()
    del story.where[1, 1]
    story.mark()
    story.wait(3600)
    assert story.phase is Phase.RENDEZVOUS
    assert len(story.new(c.ReleaseBundles)) == len(story.new(c.RequestBundles)) == 1


def test_nodes_that_join_in_turn_are_awaited():
    story = Story(3)
    for nodes in (1, 2):
        story.send(e.ClusterMeasured, nodes, False, e.Growth.BY_HAND)
        story.wait(30)
    story.send(e.ClusterMeasured, 3, True, e.Growth.BY_HAND)
    story.wait(100)  # other jobs may end
    story.place(1, "a", "b", "c")
    story.start()
    story.join()
    story.send(e.ClusterMeasured, 2, False, e.Growth.BY_HAND)
    story.send(e.NodeLost, "c")
    story.wait(100)  # it may come back
    assert story.phase is Phase.RENDEZVOUS


def test_a_removed_minimum_is_requested_again():
    story = Story(2).run("a", "b")
    story.send(e.BundlesLost, 1, "it was removed")
    story.wait(3)
    assert [(r.bundles, r.minimum) for r in story.new(c.RequestBundles)] == [(2, True)]
    story.place(2, "a", "b")
    story.start()
    story.join()
    assert (story.phase, story.generation) == (Phase.RUNNING, 2)


def test_a_removed_minimum_is_replaced_within_the_maximum():
    story = Story((2, 4)).run("a", "b")
    growth = [request.group for request in story.all(c.RequestBundles) if not request.minimum]
    story.place(growth[0], "c")
    story.send(e.BundlesLost, 1, "it was removed")
    story.wait(3)  # the witness counts the requested bundles
    assert any(request.minimum for request in story.new(c.RequestBundles))


def test_a_lost_unit_of_growth_is_requested_again():
    story = Story((1, 2))
    story.place(1, "a")
    story.place(2, "b")
    story.start()
    story.join()
    story.mark()
    story.lose(story.rank(1), NODE_LOST)
    story.send(e.NodeLost, "b", after=0.05)
    assert c.ReleaseBundles(groups=(2,)) in story.new(c.ReleaseBundles)
    story.start()
    story.wait(3)
    story.join()
    assert story.coordinator.generation.world_size == 1
    assert [r.minimum for r in story.new(c.RequestBundles)] == [False]


def test_a_worker_queued_on_a_lost_node_restarts():
    story = Story(2, spares=0).run("a", "b")
    story.lose(story.rank(1), NODE_LOST)
    doomed = max(story.starts)
    story.send(e.NodeLost, "b", after=2)
    story.lose(doomed, NODE_LOST, after=0.01)
    story.move(1, 1, "c")
    story.wait(2)
    story.start()
    assert (story.phase, story.generation) == (Phase.FORMING, 2)
    assert {node for node, *_ in story.ranks()} == {"a", "c"}


# -- growth and drains -----------------------------------------------------------------------------------------------


def grown(story: Story, node: str = "z") -> None:
    """Place a unit of growth, and make its workers ready."""
    growth = [r.group for r in story.all(c.RequestBundles) if not r.minimum and (r.group, 0) not in story.where]
    story.place(growth[0], node)
    story.start()


def test_a_new_node_is_taken_in_free():
    story = Story((2, 3)).run("a", "b").warm()
    story.wait(20)
    grown(story)
    story.wait(3)
    assert (story.generation, story.coordinator.generation.world_size) == (2, 3)
    story.join()
    finish = story.succeed()
    assert (finish.restarts, finish.recoveries) == (0, ())


def test_growth_first_warms_every_slot():
    story = Story((2, 3)).run("a", "b")
    grown(story)
    story.wait(20)
    assert story.generation == 1
    story.start()
    story.wait(3)
    assert story.phase is Phase.FORMING
    assert story.coordinator.generation.world_size == 3


def test_a_hanging_spare_is_replaced_before_growth():
    story = Story((2, 3)).run("a", "b")
    grown(story)
    story.wait(story.spec.timeouts.min_generation_age)
    hanging, other = story.due()
    story.start(hanging, get_ready=False)
    story.start(other)
    story.wait(story.spec.timeouts.start + 1)
    assert (story.phase, story.generation, story.killed()) == (Phase.RUNNING, 1, {hanging})
    story.start()
    assert (story.phase, story.coordinator.generation.world_size) == (Phase.FORMING, 3)


def test_growth_without_spares_waits_for_emptied_slots():
    story = Story((2, 4), spares=0, timeouts={"last_call": 0, "min_generation_age": 0}).run("a", "b")
    growth = [r.group for r in story.all(c.RequestBundles) if not r.minimum]
    story.place(growth[0], "c")
    story.place(growth[1], "d")
    story.start()
    story.wait(1)
    story.start()
    story.wait(3)
    assert (story.generation, story.coordinator.generation.world_size) == (2, 4)


def two_units_placed(story: Story) -> tuple[int, int]:
    """Place two units of growth on new nodes; return the workers that start there."""
    first, second = [r.group for r in story.all(c.RequestBundles) if not r.minimum]
    story.wait(20)
    story.place(first, "y")
    story.place(second, "z")
    one, other = sorted(story.due())
    return one, other


def test_nodes_that_join_together_are_taken_in_together():
    story = Story((2, 4)).run("a", "b").warm()
    one, other = two_units_placed(story)
    story.start(one)
    story.wait(1.9)
    assert (story.phase, story.generation) == (Phase.RUNNING, 1)
    story.start(other)
    assert (story.phase, story.generation, story.coordinator.generation.world_size) == (Phase.FORMING, 2, 4)


@pytest.mark.parametrize("last_call", [0.0, 1.0])
def test_a_slow_new_node_delays_little(last_call: float):
    story = Story((2, 4), timeouts={"last_call": last_call}).run("a", "b").warm()
    one, slow = two_units_placed(story)
    story.start(one)
    story.start(slow, get_ready=False)
    story.wait(1.99)
    assert (story.phase, story.generation) == (Phase.RUNNING, 1)
    story.wait(0.02 + last_call)
    assert (story.phase, story.generation, story.coordinator.generation.world_size) == (Phase.FORMING, 2, 3)


def test_growth_waits_until_the_generation_is_old_enough():
    story = Story((2, 3), timeouts={"min_generation_age": 24}).run("a", "b")
    grown(story)
    story.warm()
    story.wait(7)
    assert story.generation == 1
    story.wait(5)
    assert story.generation == 2


def test_growth_waits_for_the_first_step():
    """Ranks that load a checkpoint see no notice, and would be killed."""
    story = Story((2, 3)).run("a", "b").warm()
    story.send(e.StepReached, 100, 1)
    story.fail(0)
    story.join()
    story.warm()
    grown(story)
    story.wait(1000)
    assert story.generation == 2
    story.send(e.StepReached, 90, 2)
    story.wait(1)
    assert story.coordinator.generation.world_size == 3


def test_growth_may_use_a_node_again():
    story = Story((2, 6), workers_per_node=2).run("a")
    (first,) = [request for request in story.all(c.RequestBundles) if not request.minimum]
    story.place(first.group, "b")
    assert story.new(c.RequestBundles)[-1].avoid_nodes == ("a", "b")
    story.send(e.BundlesLost, first.group, "it was removed")
    assert story.new(c.RequestBundles)[-1].avoid_nodes == ("a",)


def test_growth_is_withdrawn_while_others_wait():
    story = Story((2, 4)).run("a", "b")
    pending = {request.group for request in story.all(c.RequestBundles) if not request.minimum}
    story.send(e.OthersWaiting, True)
    assert {group for release in story.new(c.ReleaseBundles) for group in release.groups} == pending
    story.mark()
    story.wait(30)
    assert not story.new(c.RequestBundles)
    story.send(e.OthersWaiting, False)
    assert [request.minimum for request in story.new(c.RequestBundles)] == [False, False]


def test_without_growth_a_run_keeps_its_size():
    story = Story((2, 4), grow=False).run("a", "b")
    story.send(e.OthersWaiting, True)
    story.send(e.OthersWaiting, False)
    story.wait(60)
    assert (story.generation, story.coordinator.generation.world_size) == (1, 2)
    assert not story.new(c.RequestBundles)


def test_a_failed_unit_of_growth_disturbs_nothing():
    story = Story((2, 3)).run("a", "b")
    growth = [r.group for r in story.all(c.RequestBundles) if not r.minimum]
    story.place(growth[0], "z")
    worker = max(story.starts)
    story.start(worker, get_ready=False)
    story.lose(worker)
    story.wait(30)
    assert (story.phase, story.generation, story.coordinator.run.restarts.total) == (Phase.RUNNING, 1, 0)


def test_a_draining_node_is_left_early():
    story = Story((2, 3))
    story.place(1, "a", "b")
    story.place(2, "c")
    story.start()
    story.join()
    story.warm()
    story.send(e.NodeDraining, "c", "spot instance reclaimed")
    story.wait(3 + story.spec.timeouts.stop)
    assert [node for node, *_ in story.ranks()] == ["a", "b"]
    story.join()
    assert 2 in [group for release in story.all(c.ReleaseBundles) for group in release.groups]  # so the node can end
    assert "spot instance reclaimed" in story.logged()
    assert story.succeed().restarts == 0


def test_spares_on_a_draining_node_are_not_awaited():
    """Ray doesn't start the spare there, which was requested just before the drain."""
    story = Story((1, 2), grow=False)
    story.place(1, "a")
    story.place(2, "b")
    story.start()
    story.join()
    story.wait(1)
    story.send(e.NodeDraining, "b")
    (staying,) = [worker for worker in story.due() if story.starts[worker].node == "a"]
    story.start(staying)
    story.wait(3 + story.spec.timeouts.stop)
    assert story.generation == 2
    assert [node for node, *_ in story.ranks()] == ["a"]


def test_the_end_of_a_drained_node_is_free():
    story = Story(2, max_restarts=0).run("a", "b").warm()
    story.send(e.NodeDraining, "b")
    story.send(e.NodeLost, "b", after=20)  # before the ends of its ranks are known
    assert story.phase is Phase.PINGING


def test_a_needed_draining_node_stays_in_use():
    story = Story(2, max_restarts=0).run("a", "b").warm()
    story.send(e.NodeDraining, "b")
    story.wait(20)
    assert story.generation == 1
    story.lose(story.rank(1), NODE_LOST)
    story.send(e.NodeLost, "b", after=0.02)
    story.answer(story.spare_of(0))
    story.move(1, 1, "c")
    story.wait(2)
    story.start()
    story.join()
    finish = story.succeed()
    assert (finish.outcome, finish.restarts) == (Outcome.SUCCEEDED, 0)


@pytest.mark.parametrize("ending", [NODE_LOST, SIGKILL])
def test_a_lost_bundle_of_the_minimum_is_not_awaited(ending):
    story = Story((1, 2), spares=0, timeouts={"last_call": 60})
    story.place(1, "a")
    story.place(2, "b")
    story.start()
    story.join()
    story.lose(story.rank(0), ending)
    story.send(e.NodeLost, "a", after=0.02)
    story.wait(2)
    story.start(*[worker for worker in story.due() if story.starts[worker].group == 2])
    assert story.generation == 2
    assert [node for node, *_ in story.ranks()] == ["b"]


# -- silence ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_planned", [False, True])
def test_a_run_grows_onto_a_node_only_while_it_is_reachable(is_planned):
    story = Story((1, 2), workers_per_node=1, timeouts={"unreachable": 60, "min_generation_age": 10}).run("a")
    (growth,) = story.all(c.RequestBundles)[1:]
    story.place(growth.group, "b")
    story.start()
    if is_planned:
        story.wait(11)  # The change now waits for the spare on node a.
    for seconds in range(20):
        story.send(e.NodeUnreachable, "b", float(seconds))
        story.start()
        story.wait(1)
    assert (story.generation, story.phase) == (1, Phase.RUNNING)
    assert not story.all(c.Notify)

    story.wait(5)
    story.start()
    story.join()
    assert [place[0] for place in story.ranks()] == ["a", "b"]
    assert story.succeed().restarts == 0


def test_an_unreachable_node_is_given_up():
    """Only raylaunch notices a cut cable. The node's bundle stays, and is used again when the node is back."""
    story = Story((1, 2), workers_per_node=1, timeouts={"unreachable": 9, "min_generation_age": 0})
    story.run("a")
    (growth,) = story.all(c.RequestBundles)[1:]
    story.place(growth.group, "b")
    story.start()
    story.wait(3)
    story.start()
    story.join()
    story.warm()
    spares = story.spare_of(0), story.spare_of(1)
    old = story.rank(1)
    story.send(e.NodeUnreachable, "b", 8.0, after=8)
    assert story.phase is Phase.RUNNING
    story.send(e.NodeUnreachable, "b", 10.0, after=2)
    assert not story.coordinator.generation.members
    assert story.killed() >= {old, spares[1]}
    story.answer(spares[0])
    story.join()
    assert [place[0] for place in story.ranks()] == ["a"]
    generation = story.generation
    assert not story.send(e.WorkerReturned, old, generation - 1).commands  # the cable is whole again
    story.wait(1.5)
    story.start()
    story.wait(3)
    story.start()
    story.join()
    assert sorted(place[0] for place in story.ranks()) == ["a", "b"]
    (recovery,) = story.succeed().recoveries
    assert "node b was lost with rank 1" in recovery.cause


@pytest.mark.parametrize(("seconds", "refused"), [(0.5, True), (1.5, False)])
def test_a_dead_node_is_the_cause_early(seconds: float, refused: bool):
    story = Story(3, spares=0, max_restarts=0, timeouts={"unreachable": 9}).run("a", "b", "c")
    story.fail(0, CLOSED)
    story.fail(1, CLOSED)
    story.send(e.NodeUnreachable, "c", seconds, refused, after=seconds)
    story.wait(1)
    assert story.finish.root_cause is not None
    assert (story.finish.root_cause.node, story.finish.root_cause.rank) == ("c", 2)
    assert "node c was lost with rank 2" in story.finish.reason


def test_the_loss_of_an_idle_node_explains_nothing():
    story = Story((2, 3), max_restarts=0).run("a", "b")
    story.place(2, "c")
    story.fail(0, CLOSED)
    story.send(e.NodeLost, "c", after=0.1)
    story.wait(1)
    story.send(e.NodeUnreachable, "b", 1.0, True)
    story.wait(1)
    assert story.finish.root_cause is not None
    assert story.finish.root_cause.node == "b"


def test_a_moment_without_connection_explains_no_error():
    story = Story(3, max_restarts=0).run("a", "b", "c")
    story.fail(0, RAISED)
    story.send(e.NodeUnreachable, "c", 1.5)
    story.wait(1)
    assert story.finish.root_cause is not None
    assert story.finish.root_cause.rank == 0


def test_missed_heartbeats_are_fatal_only_after_the_timeout():
    story = Story(2, timeouts={"unresponsive": 60}).run("a", "b").warm()
    story.send(e.HeartbeatMissed, story.rank(1), 10.0)
    assert story.phase is Phase.RUNNING
    assert "rank 1" in story.logged()
    spares = story.spare_of(0), story.spare_of(1)
    story.send(e.HeartbeatMissed, story.rank(1), 61.0, after=50)
    assert story.phase is Phase.PINGING
    story.answer(*spares)
    assert "unresponsive" in story.logged()
    assert story.generation == 2


def test_restarts_count_since_the_highest_step():
    story = Story(1, spares=0, max_restarts=1).run("a")
    story.send(e.ClusterMeasured, 1, True, e.Growth.NONE)  # no other node could take its place
    for step in (10, 20, 30):
        story.send(e.StepReached, step, story.generation)
        story.fail(0, RAISED)
        story.wait(0.2)
        story.start()
        story.join()
    story.send(e.StepReached, 25, story.generation)
    assert (story.phase, story.generation) == (Phase.RUNNING, 4)
    story.fail(0, RAISED)
    story.wait(4)
    assert story.finish.outcome is c.Outcome.FAILED


def test_a_frozen_rank_0_is_replaced():
    story = Story(2, spares=0, timeouts={"unresponsive": 60}).run("a", "b")
    frozen = story.rank(0)
    story.send(e.HeartbeatMissed, frozen, 61.0)
    story.wait(0.2)
    story.start()
    story.join()
    assert (story.phase, story.generation) == (Phase.RUNNING, 2)
    assert frozen not in story.witness.members.values()
    decisions = [
        story.send(e.WorkerReturned, frozen, 1),
        story.send(e.ResultCollected, frozen, 1),
        story.send(e.WorkerFailed, frozen, 1, CLOSED),
        story.send(e.WorkerJoined, frozen, 1),
    ]
    assert not any(decision.commands for decision in decisions)
    assert not story.coordinator.is_current(1)
    assert story.coordinator.is_current(2)
    assert story.succeed().restarts == 1


@pytest.mark.parametrize("ending", [CLOSED, RAISED, FATAL])
def test_messages_of_an_old_generation_are_ignored(ending: Ending):
    story = Story(2).run("a", "b").warm()
    old = story.rank(0)
    story.fail(1)
    story.join()
    story.wait(10)
    decision = story.send(e.WorkerFailed, old, 1, ending)
    assert not decision.commands
    assert story.phase is Phase.RUNNING


def test_a_lost_nodes_worker_is_fenced():
    story = Story((1, 2))
    story.place(1, "a")
    story.place(2, "b")
    story.start()
    story.join()
    story.warm()
    keeper = story.spare_of(0)
    story.lose(story.rank(1), NODE_LOST)
    assert story.phase is Phase.PINGING
    assert not story.coordinator.generation.members
    story.answer(keeper)
    story.wait(0.2)
    assert [story.rank(rank) for rank in range(story.coordinator.generation.world_size)] == [keeper]


def test_a_return_may_overtake_its_joining():
    story = Story(2)
    story.place(1, "a", "b")
    story.start()
    story.send(e.WorkerJoined, story.rank(0), 1)
    story.send(e.WorkerReturned, story.rank(1), 1)
    story.send(e.WorkerJoined, story.rank(1), 1)
    story.send(e.ResultCollected, story.rank(1), 1)
    story.send(e.WorkerReturned, story.rank(0), 1)
    story.send(e.ResultCollected, story.rank(0), 1)
    assert story.finish.outcome is Outcome.SUCCEEDED


def test_readiness_may_overtake_the_start():
    story = Story(1)
    story.place(1, "a")
    story.send(e.WorkerReady, 1, 20_001)
    story.send(e.WorkerStarted, 1, "a", "host-a", 71, 7, {}, ())
    assert story.phase is Phase.FORMING


def test_spares_that_die_while_pinged_are_not_awaited():
    story = Story(2).run("a", "b").warm()
    spare = story.spare_of(1)
    story.send(e.NodeLost, "b")
    story.lose(spare, NODE_LOST, after=0.01)
    story.wait(1)
    assert story.phase is Phase.RENDEZVOUS


def test_a_returning_bundle_replaces_growth_on_its_node():
    story = Story((1, 2), workers_per_node=1, timeouts={"min_generation_age": 0})
    story.run("a")
    (growth,) = story.all(c.RequestBundles)[1:]
    story.place(growth.group, "b")
    story.start()
    story.wait(3)
    story.start()
    story.join()
    assert story.coordinator.generation.world_size == 2
    story.warm()
    spare = story.spare_of(1)
    story.send(e.NodeLost, "a")
    story.answer(spare)
    story.join()
    assert [place[0] for place in story.ranks()] == ["b"]
    story.move(1, 0, "b")  # Ray 2.60 doesn't know that the two groups must not share a node
    story.mark()
    story.wait(1)
    story.start()
    story.wait(3)
    story.start()
    story.join()
    assert story.coordinator.generation.world_size == 1
    assert [release.groups for release in story.new(c.ReleaseBundles)] == [(growth.group,)]
    (again,) = story.new(c.RequestBundles)
    assert again.avoid_nodes == ("b",)
    story.place(again.group, "c")
    story.start()
    story.wait(3)
    story.start()
    story.join()
    assert sorted(place[0] for place in story.ranks()) == ["b", "c"]


# -- stopping --------------------------------------------------------------------------------------------------------


LIVE = [p for p in Phase if p not in (Phase.NEW, Phase.DONE)]


@pytest.mark.parametrize("phase", LIVE)
def test_a_stop_ends_the_run_in_every_phase(phase: Phase):
    story = in_phase(phase)
    story.send(e.StopRequested, "Ctrl-C")
    story.wait(story.spec.timeouts.stop + 1)
    expected = Outcome.FAILED if phase is Phase.SETTLING else Outcome.STOPPED
    assert story.finish.outcome is expected
    assert not story.send(e.StopRequested, "again").commands


def test_a_stop_gives_the_ranks_time():
    story = Story(2, timeouts={"stop": 10}).run("a", "b").warm()
    spares = {story.spare_of(0), story.spare_of(1)}
    story.send(e.StopRequested, "ray.cancel")
    assert story.phase is Phase.STOPPING
    assert story.new(c.StopWorkers) == [c.StopWorkers(workers=(story.rank(0), story.rank(1)), seconds=10)]
    assert story.killed() == spares
    story.send(e.WorkerReturned, story.rank(0), 1, after=1)
    assert story.phase is Phase.STOPPING
    story.fail(1, Ending(EndKind.SIGNALED, signal=15), after=1)
    assert story.finish.outcome is Outcome.STOPPED
    assert "ray.cancel" in story.finish.reason


def test_a_rank_that_ignores_the_stop_is_killed():
    story = Story(2, timeouts={"stop": 10}).run("a", "b")
    story.send(e.StopRequested, "enough")
    story.wait(9)
    assert not story.killed()
    story.wait(2)
    assert story.killed() == {story.rank(0), story.rank(1)}
    assert story.finish.outcome is Outcome.STOPPED


@pytest.mark.parametrize("has_ranks", [False, True])
def test_the_user_is_told_once_that_the_run_stops(has_ranks):
    story = Story(2).run("a", "b") if has_ranks else Story(2)
    story.send(e.StopRequested, "Ctrl-C")
    if has_ranks:
        story.send(e.WorkerReturned, story.rank(0), 1)
        story.send(e.WorkerReturned, story.rank(1), 1)
    assert story.finish.outcome is Outcome.STOPPED
    assert sum("Ctrl-C" in log.text for log in story.all(c.Log) if log.level is not c.Level.DEBUG) == 1


def test_a_second_stop_does_not_wait():
    story = Story(2).run("a", "b")
    story.send(e.StopRequested, "enough")
    story.send(e.StopRequested, "now!")
    assert story.finish.outcome is Outcome.STOPPED


def test_failures_while_stopping_restart_nothing():
    story = Story(3).run("a", "b", "c")
    story.send(e.StopRequested, "enough")
    story.lose(story.rank(0))
    story.send(e.NodeLost, "b", after=0.1)
    assert story.phase is Phase.STOPPING
    assert not story.new(c.StartWorker)
    assert not story.new(c.Promote)
    story.wait(20)
    assert (story.finish.outcome, story.finish.restarts) == (Outcome.STOPPED, 0)


def test_a_stop_ends_as_soon_as_all_ranks_are_dead():
    story = Story(2).run("a", "b")
    story.send(e.StopRequested, "enough")
    story.lose(story.rank(0))
    story.lose(story.rank(1))
    assert story.finish.outcome is Outcome.STOPPED


def test_events_after_the_end_change_nothing():
    story = Story(2).run("a", "b").warm()
    spare = story.spare_of(0)
    story.succeed()
    for late in (
        story.lose(1, KILLED),
        story.lose(spare, KILLED),
        story.send(e.WorkerReturned, 2, 1),
        story.send(e.NodeLost, "a"),
        story.send(e.BundlesPlaced, 1, ("a", "b")),
        story.send(e.Tick),
    ):
        assert not late.commands
        assert late.after is Phase.DONE


def test_ranks_that_join_during_a_stop_can_save():
    """Ctrl-C may overtake the news that the ranks have joined. They must be able to save."""
    story = Story(2)
    story.asks = True
    story.place(1, "a", "b")
    story.start()
    story.send(e.StopRequested, "Ctrl-C")
    story.mark()
    for rank in range(2):
        story.send(e.WorkerJoined, story.rank(rank), 1)
    assert [command.workers for command in story.new(c.Notify)] == [(story.rank(0),), (story.rank(0), story.rank(1))]
    assert all(command.stops_run for command in story.all(c.Notify))
    assert not story.new(c.StopWorkers)


def test_a_rank_that_joins_during_a_stop_stops():
    story = Story(2)
    story.place(1, "a", "b")
    story.start()
    story.send(e.WorkerJoined, story.rank(0), 1)
    story.send(e.StopRequested, "Ctrl-C")
    late = story.rank(1)
    story.mark()
    story.send(e.WorkerJoined, late, 1, after=2)
    assert story.new(c.StopWorkers) == [c.StopWorkers(workers=(late,), seconds=story.spec.timeouts.stop - 2)]


def test_a_spare_that_keeps_dying_is_replaced_slowly():
    story = Story(1, spares=1).run("a")
    for _ in range(50):
        story.wait(6)
        story.start()
        spares = [w for w in story.ready if w != story.rank(0) and not story._ended(w)]
        for spare in spares:
            story.lose(spare)
    assert len(story.all(c.StartWorker)) < 15
    assert story.coordinator.run.restarts.total == 0


def test_ranks_that_share_gpus_are_spread():
    story = Story(4, workers_per_node=4, use_gpu=True, backend="gloo", resources_per_worker={"GPU": 0.5}, spares=0)
    story.devices[1, 0] = ("0", "1")
    story.place(1, "a")
    story.start()
    assert [story.assignment(rank).own_devices for rank in range(4)] == [(0,), (0,), (1,), (1,)]
