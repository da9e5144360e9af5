"""One test per failure. Each sends events by hand and checks the commands: no Ray, no clock."""

from __future__ import annotations

import re

import pytest

from raylaunch._internal.core.coordinator.decisions.scaling import GROWTH_BATCH_SECONDS
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.messages import message_pattern
from tests.helpers.scenario import (
    CLOSED,
    FATAL,
    KILLED,
    NODE_LOST,
    OUT_OF_MEMORY,
    RAISED,
    SIGABRT,
    SIGKILL,
    Scenario,
    in_phase,
)

# -- the usual course ------------------------------------------------------------------------------------------------


def test_a_fixed_run_goes_through_every_phase():
    scenario = Scenario(2)
    (request,) = scenario.all(c.RequestBundles)
    assert (request.bundles, request.minimum) == (2, True)
    scenario.place(1, "a", "b")
    assert len(scenario.all(c.StartWorker)) == 2
    scenario.start()
    assert scenario.phase is Phase.FORMING
    scenario.join()
    assert scenario.phase is Phase.RUNNING
    scenario.mark()
    scenario.send(e.WorkerReturned, scenario.rank(0), 1)
    assert scenario.new(c.CollectResult) == [c.CollectResult(worker=scenario.rank(0), generation=1)]
    assert not scenario.new(c.ReleaseBundles)
    finish = scenario.succeed()
    assert (finish.outcome, finish.world_size, finish.generation, finish.restart_count) == (Outcome.SUCCEEDED, 2, 1, 0)
    assert finish.workers == (1, 2)
    assert scenario.new(c.ReleaseBundles) == [c.ReleaseBundles(groups=(1,))]


def test_an_early_return_waits_until_all_have_joined():
    scenario = Scenario(2)
    scenario.place(1, "a", "b")
    scenario.start()
    scenario.send(e.WorkerJoined, scenario.rank(0), 1)
    scenario.mark()
    scenario.send(e.WorkerReturned, scenario.rank(0), 1)
    assert scenario.new(c.CollectResult) == []
    scenario.send(e.WorkerJoined, scenario.rank(1), 1)
    assert scenario.phase is Phase.RUNNING
    assert scenario.new(c.CollectResult) == [c.CollectResult(worker=scenario.rank(0), generation=1)]


def test_every_rank_gets_rank_0s_endpoint():
    scenario = Scenario(3).run("a", "b", "b")
    assert [command.workers for command in scenario.all(c.Promote)] == [(1,), (2, 3)]
    for rank in range(3):
        told = scenario.assignment(rank)
        assert (told.master_addr, told.master_port) == ("host-a", 20_000 + scenario.rank(0))
        assert (told.rank, told.world_size, told.restart_count, told.generation) == (rank, 3, 0, 1)


@pytest.mark.parametrize(
    ("second_host", "leads_to_own_host", "expected"),
    [
        ("10.0.0.2", (True, False), "name"),
        ("10.0.0.1", (True, True), "name"),  # Both nodes are on one host.
        ("10.0.0.2", (True, True), "10.0.0.1"),  # The name is a loopback address.
        ("10.0.0.2", (False, True), "10.0.0.1"),
        ("10.0.0.2", (False, False), "10.0.0.1"),
        ("10.0.0.2", (True, None), "10.0.0.1"),  # The second node can't resolve the name.
    ],
)
def test_the_users_master_addr_must_lead_all_nodes_to_rank_0(second_host, leads_to_own_host, expected):
    scenario = Scenario(2)
    scenario.place(1, "a", "b")
    for worker, node, host, is_own in zip((1, 2), "ab", ("10.0.0.1", second_host), leads_to_own_host, strict=True):
        resolution = {} if is_own is None else {"master_addr": "name", "has_master_addr": is_own}
        scenario.send(e.WorkerStarted, worker, node, host, 1000 + worker, 7, {}, **resolution)
    scenario.get_ready(1, 2)
    assert [scenario.assignment(rank).master_addr for rank in (0, 1)] == [expected, expected]


def test_ranks_are_contiguous_per_node():
    scenario = Scenario(5)
    scenario.place(1, "b", "a", "b", "a", "b")
    scenario.start()
    assert scenario.ranks() == [("b", 0, 3, 0), ("b", 1, 3, 0), ("b", 2, 3, 0), ("a", 0, 2, 1), ("a", 1, 2, 1)]


def test_local_ranks_follow_the_gpus_of_the_node():
    scenario = Scenario(3, use_gpu=True)
    scenario.devices = {(1, 0): ("3",), (1, 1): ("10",), (1, 2): ("2",)}
    scenario.place(1, "a", "a", "a")
    scenario.start()
    assert [scenario.rank(rank) for rank in range(3)] == [3, 1, 2]
    assert [scenario.assignment(rank).own_devices for rank in range(3)] == [(0,), (1,), (2,)]
    assert {scenario.assignment(rank).devices for rank in range(3)} == {("2", "3", "10")}


def test_workers_per_node_makes_bundles_of_several_slots():
    scenario = Scenario((2, 4), workers_per_node=2, use_gpu=True)
    scenario.devices = {(1, 0): ("0", "1")}
    scenario.place(1, "a")
    assert len(scenario.all(c.StartWorker)) == 2
    growth = [request for request in scenario.all(c.RequestBundles) if not request.minimum]
    assert [(request.bundles, request.avoid_nodes) for request in growth] == [(1, ("a",))]
    scenario.devices[2, 0] = ("0", "1")
    scenario.place(2, "b")
    scenario.start()
    assert scenario.ranks() == [("a", 0, 2, 0), ("a", 1, 2, 0), ("b", 0, 2, 1), ("b", 1, 2, 1)]


def test_last_call_waits_for_slots_above_the_minimum():
    scenario = Scenario((2, 4))
    scenario.place(1, "a", "b")
    scenario.start()
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(1.9)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(0.2)
    assert scenario.phase is Phase.FORMING
    assert scenario.coordinator.generation.world_size == 2


@pytest.mark.parametrize(("last_call", "delay", "world_size"), [(1, 9, 2), (1, 11, 1), (0, 0.1, 1)])
def test_a_launch_waits_for_a_node_whose_worker_starts_later(last_call: float, delay: float, world_size: int):
    """The first worker is ready at once, because its forkserver has started before the run."""
    scenario = Scenario((1, 2), timeouts={"last_call": last_call})
    scenario.place(1, "a")
    scenario.place(2, "b")
    fast_worker, slow_worker = scenario.due()
    scenario.start(fast_worker)
    scenario.wait(delay)
    scenario.start(slow_worker)
    assert (scenario.generation, scenario.coordinator.generation.world_size) == (1, world_size)


def test_a_launch_gives_no_extra_time_to_a_worker_that_it_could_not_use():
    scenario = Scenario((2, 4), world_sizes=(2, 4), timeouts={"last_call": 1})
    scenario.place(1, "a", "a")
    scenario.place(2, "b")
    for worker in scenario.due()[:2]:
        scenario.start(worker)
    scenario.wait(2)
    assert scenario.generation == 1


def test_all_slots_ready_needs_no_last_call():
    scenario = Scenario((2, 3))
    scenario.place(1, "a", "b")
    scenario.place(2, "c")
    scenario.start()
    assert scenario.phase is Phase.FORMING
    assert scenario.coordinator.generation.world_size == 3


def test_growth_is_requested_after_the_minimum():
    scenario = Scenario((2, 4))
    assert [request.minimum for request in scenario.all(c.RequestBundles)] == [True]
    scenario.place(1, "a", "b")
    assert [request.minimum for request in scenario.all(c.RequestBundles)] == [True, False, False]


# -- workers that die ------------------------------------------------------------------------------------------------


def test_a_killed_rank_is_replaced_by_a_spare():
    scenario = Scenario(2).run("a", "b").warm()
    spares = [scenario.spare_of(0), scenario.spare_of(1)]
    old = {scenario.rank(0), scenario.rank(1)}
    scenario.lose(scenario.rank(1))
    assert scenario.generation == 2
    assert scenario.phase is Phase.FORMING
    assert scenario.killed() == old
    assert [scenario.rank(0), scenario.rank(1)] == spares
    assert scenario.assignment(0).restart_count == 1
    scenario.join()
    assert "rank 1" in scenario.logged()
    assert "SIGKILL" in scenario.logged()
    finish = scenario.succeed()
    assert finish.restart_count == 1
    assert [(r.generation, r.world_size) for r in finish.recoveries] == [(2, 2)]


def test_without_spares_new_workers_fill_the_slots():
    scenario = Scenario(2, spares=0).run("a", "b")
    scenario.wait(5)
    assert not scenario.new(c.StartWorker)
    scenario.lose(scenario.rank(0))
    assert scenario.phase is Phase.RENDEZVOUS
    assert len(scenario.new(c.StartWorker)) == 2
    scenario.start()
    assert (scenario.phase, scenario.generation) == (Phase.FORMING, 2)


def test_a_death_while_forming_starts_another_generation():
    scenario = Scenario(2)
    scenario.place(1, "a", "b")
    scenario.start()
    scenario.send(e.WorkerJoined, scenario.rank(0), 1)
    scenario.lose(scenario.rank(1))
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.start()
    scenario.join()
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 2)
    assert scenario.assignment(0).restart_count == 1


def test_a_second_failure_is_handled_like_the_first():
    scenario = Scenario(2).run("a", "b").warm()
    scenario.lose(scenario.rank(0))
    scenario.join()
    scenario.lose(scenario.rank(0), after=0.1)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.start()
    scenario.wait(1.5)
    scenario.join()
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 3)
    finish = scenario.succeed()
    assert finish.restart_count == 2
    assert len(finish.recoveries) == 2


def test_one_failure_and_its_consequences_cost_one_restart():
    scenario = Scenario(3, max_restarts=1).run("a", "b", "c").warm()
    old = [scenario.rank(rank) for rank in range(3)]
    scenario.lose(old[1])
    for worker in (old[0], old[2]):
        scenario.send(e.WorkerFailed, worker, 1, CLOSED, after=0.02)
        scenario.lose(worker, KILLED, after=0.01)
    scenario.join()
    assert scenario.succeed().restart_count == 1


def test_the_same_exception_everywhere_costs_one_restart():
    scenario = Scenario(3, max_restarts=1).run("a", "b", "c").warm()
    old = [scenario.rank(rank) for rank in range(3)]
    for worker in old:
        scenario.send(e.WorkerFailed, worker, 1, RAISED, after=0.001)
    scenario.join()
    assert scenario.succeed().restart_count == 1


def test_a_dead_spare_is_replaced_while_running():
    scenario = Scenario(2).run("a", "b").warm()
    scenario.lose(scenario.spare_of(0))
    scenario.wait(1)
    (start,) = scenario.new(c.StartWorker)
    assert (start.group, start.bundle) == (1, 0)
    assert (scenario.phase, scenario.generation, scenario.coordinator.run.restarts.total) == (Phase.RUNNING, 1, 0)


def test_a_failed_start_is_repeated():
    scenario = Scenario(2)
    scenario.place(1, "a", "b")
    scenario.start(1)
    scenario.start(2, get_ready=False)
    scenario.lose(2)
    scenario.wait(0.5)
    scenario.start(3)
    assert scenario.phase is Phase.FORMING
    assert scenario.assignment(1).restart_count == 0


def test_workers_that_cannot_start_end_the_run():
    full = Ending(EndKind.CANNOT_WORK, message="OSError: No space left on device", traceback="in register_process")
    scenario = Scenario(2, max_restarts=-1)
    scenario.place(1, "a", "b")
    scenario.start(1)
    scenario.lose(2, full)
    scenario.wait(0.5)
    scenario.lose(3, SIGKILL)
    scenario.wait(1)
    assert scenario.phase is Phase.RENDEZVOUS  # a few starts may fail
    scenario.lose(4, full)
    scenario.wait(1)
    assert scenario.finish.outcome is Outcome.FAILED
    assert scenario.finish.root_cause.ending == full
    assert scenario.now < 5


def test_hanging_starts_are_replaced_and_charged():
    scenario = Scenario(2, timeouts={"start": 20}, max_restarts=1)
    scenario.place(1, "a", "b")
    scenario.start(1)
    scenario.start(2, get_ready=False)
    scenario.wait(19.5)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(1)
    assert scenario.phase is Phase.RENDEZVOUS
    assert scenario.coordinator.run.restarts.total == 1
    scenario.wait(25)
    assert scenario.finish.outcome is Outcome.FAILED
    assert "timeouts.start" in scenario.finish.reason
    assert "node b" in scenario.finish.reason
    assert scenario.finish.root_cause._phase == "starting"


def test_the_pause_before_renewal_is_not_counted():
    scenario = Scenario(2, spares=0, timeouts={"placement": 4}).run("a", "b")
    scenario.send(e.NodeLost, "b")
    scenario.start()
    while not scenario.new(c.RequestBundles):
        scenario.wait(0.1)
    assert scenario.new(c.ReleaseBundles)
    scenario.wait(1.8)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(0.4)
    assert scenario.finish.outcome is Outcome.NO_ROOM


def test_a_group_that_never_forms_is_given_up():
    scenario = Scenario(2, timeouts={"start": 15})
    scenario.place(1, "a", "b")
    scenario.start()
    scenario.send(e.WorkerJoined, scenario.rank(0), 1)
    scenario.wait(31)
    assert "rank 1" in scenario.logged()
    scenario.start()
    assert (scenario.phase, scenario.generation) == (Phase.FORMING, 2)


def test_a_living_predecessor_is_named_to_its_successor():
    scenario = Scenario(2, use_gpu=True)
    scenario.devices = {(1, 0): ("0",), (1, 1): ("0",)}
    scenario.run("a", "b").warm()
    lost = scenario.rank(1)
    scenario.send(e.WorkerLost, lost, KILLED, None, False)  # not certain: its process may still run
    assert scenario.phase is Phase.FORMING
    assert c.Process(1000 + lost, 7) in scenario.assignment(1).predecessors


@pytest.mark.parametrize("how", ["rank", "silence", "node"])
def test_a_finished_rank_is_not_needed(how: str):
    scenario = Scenario(3).run("a", "b", "b").warm()
    for rank in (1, 2):
        scenario.send(e.WorkerReturned, scenario.rank(rank), 1)
        scenario.send(e.ResultCollected, scenario.rank(rank), 1)
    if how == "rank":
        scenario.lose(scenario.rank(1))
    elif how == "silence":
        scenario.send(e.HeartbeatMissed, scenario.rank(1), 1000.0)
    else:
        scenario.send(e.NodeDraining, "b")
        scenario.wait(60)
        assert scenario.generation == 1
        scenario.send(e.NodeLost, "b")
    assert scenario.phase is Phase.RUNNING
    scenario.send(e.WorkerReturned, scenario.rank(0), 1, after=3600)
    scenario.send(e.ResultCollected, scenario.rank(0), 1)
    assert (scenario.finish.outcome, scenario.finish.restart_count) == (Outcome.SUCCEEDED, 0)


def test_a_lost_group_restarts_its_unfinished_ranks():
    scenario = Scenario(2).run("a", "b").warm()
    scenario.send(e.WorkerReturned, scenario.rank(0), 1)
    scenario.send(e.ResultCollected, scenario.rank(0), 1)
    scenario.send(e.BundlesLost, 1, "it was removed")
    assert scenario.phase is not Phase.RUNNING


# -- root causes -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "ending",
    [
        Ending(EndKind.SIGNALED, signal=11),
        SIGABRT,
        Ending(EndKind.EXITED, exit_code=7),
        Ending(EndKind.NODE_OUT_OF_MEMORY),
    ],
    ids=lambda ending: ending.describe(),
)
def test_the_true_cause_wins_over_an_earlier_consequence(ending: Ending):
    scenario = Scenario(2, max_restarts=0).run("a", "b")
    scenario.fail(0, CLOSED)
    scenario.lose(2, ending, after=0.002)  # under way when the kill was decided
    scenario.wait(5)
    finish = scenario.finish
    assert finish.outcome is Outcome.FAILED
    assert finish.root_cause is not None
    assert (finish.root_cause.rank, finish.root_cause.ending) == (1, ending)
    assert finish.culprit == 2
    assert len(finish.failures) == 2


def test_an_exhausted_budget_fails_the_run():
    scenario = Scenario(2, max_restarts=1).run("a", "b").warm()
    scenario.fail(0)
    scenario.join()
    scenario.mark()
    scenario.wait(1)
    scenario.fail(1)
    assert scenario.phase is Phase.SETTLING
    assert not scenario.new(c.ReleaseBundles)  # it would kill workers that may still report
    scenario.wait(5)
    assert scenario.new(c.ReleaseBundles)
    finish = scenario.finish
    assert (finish.outcome, finish.restart_count) == (Outcome.FAILED, 1)
    assert "rank 1" in finish.reason
    assert "ValueError: no such column" in finish.reason
    assert re.search("restart.*used up", finish.reason)


def test_a_fatal_exception_is_not_tried_again():
    scenario = Scenario(2, max_restarts=-1).run("a", "b").warm()
    scenario.fail(1, FATAL)
    scenario.wait(5)
    finish = scenario.finish
    assert (finish.outcome, finish.generation, finish.restart_count) == (Outcome.FAILED, 1, 0)
    assert finish.root_cause is not None
    assert finish.root_cause.ending.error_type == "KeyError"


def test_a_late_fatal_exception_still_ends_the_run():
    scenario = Scenario(2, max_restarts=-1).run("a", "b").warm()
    first, second = scenario.rank(0), scenario.rank(1)
    scenario.fail(0, CLOSED)
    scenario.send(e.WorkerFailed, second, 1, FATAL, after=0.05)
    scenario.wait(5)
    assert scenario.finish.outcome is Outcome.FAILED
    assert scenario.finish.culprit == second
    assert scenario.killed() >= {first, second}


@pytest.mark.parametrize("what", ["python", "torch", "ray", "raylaunch"])
def test_wrong_versions_end_the_run_and_name_both(what: str):
    scenario = Scenario(2, versions={what: "2.13.0"})
    scenario.place(1, "a", "b")
    scenario.send(e.WorkerStarted, 1, "a", "host-a", 71, 7, {what: "2.12.0"}, ())
    scenario.wait(5)
    finish = scenario.finish
    assert finish.outcome is Outcome.FAILED
    assert re.search(message_pattern(f"{what} 2.12.0 ... 2.13.0"), finish.reason)


def test_an_early_return_is_named_as_the_reason():
    scenario = Scenario(2, max_restarts=0).run("a", "b")
    scenario.send(e.WorkerReturned, scenario.rank(0), 1)
    scenario.fail(1, CLOSED, after=2)
    scenario.wait(5)
    assert scenario.finish.outcome is Outcome.FAILED
    assert "rank 0 had already returned" in scenario.finish.reason


def test_a_worker_may_be_explained_afterwards():
    scenario = Scenario(2, max_restarts=0).run("a", "b")
    scenario.lose(scenario.rank(1), KILLED)
    scenario.lose(scenario.rank(1), Ending(EndKind.NODE_OUT_OF_MEMORY), after=0.02)
    scenario.wait(5)
    assert "out of memory" in scenario.finish.reason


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
    scenario = Scenario(2, max_restarts=0).run("a", "b")
    peer = scenario.rank(0)
    scenario.fail(1, CLOSED)
    scenario.send(e.WorkerLost, peer, *lost, after=0.01)
    scenario.wait(5)
    assert re.search(message_pattern(cause), scenario.finish.reason)


@pytest.mark.parametrize(("first", "collect_errors"), [(CLOSED, True), (RAISED, False)])
def test_ranks_are_asked_only_without_a_known_cause(first: Ending, collect_errors: bool):
    scenario = Scenario(2).run("a", "b")
    scenario.fail(1, first)
    (kill,) = scenario.new(c.KillWorkers)
    assert kill.collect_errors is collect_errors
    assert kill.after_failure


@pytest.mark.parametrize("fatal", [True, False])
def test_a_ranks_own_explanation_is_the_cause(fatal: bool):
    scenario = Scenario(2, max_restarts=3).run("a", "b").warm()
    peer = scenario.rank(0)
    scenario.probes_at_once = False
    scenario.fail(1, CLOSED)
    scenario.lose(peer, FATAL if fatal else RAISED, after=0.02)
    if fatal:
        scenario.wait(5)
        assert scenario.finish.culprit == peer
    else:
        scenario.probe()
        scenario.join()
        (recovery,) = scenario.succeed().recoveries
        assert RAISED.message in recovery.cause


def test_a_sigterm_from_outside_is_a_cause():
    scenario = Scenario(2, max_restarts=0).run("a", "b")
    scenario.lose(scenario.rank(1), KILLED)
    scenario.send(e.WorkerLost, scenario.rank(1), Ending(EndKind.SIGNALED, signal=15), False, after=0.02)
    scenario.wait(5)
    assert "killed by SIGTERM" in scenario.finish.reason


@pytest.mark.parametrize("certain", [True, False])
def test_a_successor_waits_for_an_uncertain_death(certain: bool):
    scenario = Scenario(2).run("a", "b").warm()
    old = scenario.rank(1)
    scenario.send(e.WorkerLost, old, KILLED, None, certain)
    assert scenario.phase is Phase.FORMING
    assert (c.Process(1000 + old, 7) in scenario.assignment(1).predecessors) is not certain


# -- nodes -----------------------------------------------------------------------------------------------------------


def test_a_later_failure_explains_no_earlier_end():
    scenario = Scenario(2, spares=0).run("a", "b")
    scenario.fail(0, CLOSED)
    scenario.start()
    scenario.lose(scenario.rank(1), KILLED)
    scenario.lose(scenario.rank(1), SIGKILL)
    scenario.wait(4)
    assert "generation 1 ended because" not in scenario.logged()


def test_two_nodes_lost_at_once_are_one_recovery():
    scenario = Scenario((1, 3), grow=False)
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.place(3, "c")
    scenario.start()
    scenario.join()
    scenario.warm()
    scenario.refusing = {"b", "c"}
    lost = [scenario.rank(1), scenario.rank(2)]
    scenario.lose(lost[0], NODE_LOST)
    scenario.lose(lost[1], NODE_LOST, after=0.05)
    scenario.wait(0.5)
    scenario.send(e.NodeLost, "b")
    scenario.send(e.NodeLost, "c", after=0.01)
    assert scenario.generation == 2
    scenario.join()
    assert scenario.ranks() == [("a", 0, 1, 0)]
    assert scenario.succeed().restart_count == 1


def test_a_lost_node_shrinks_an_elastic_run():
    scenario = Scenario((2, 3))
    scenario.place(1, "a", "b")
    scenario.place(2, "c")
    scenario.start()
    scenario.join()
    scenario.warm()
    scenario.refusing = {"c"}
    scenario.fail(0, CLOSED, after=0.4)
    assert scenario.phase is Phase.FORMING
    assert scenario.coordinator.generation.world_size == 2
    scenario.join()
    scenario.lose(3, NODE_LOST, after=1.0)
    scenario.wait(5)
    assert "node c was lost" in scenario.logged()
    assert scenario.succeed().restart_count == 1


@pytest.mark.parametrize("first", [SIGABRT, KILLED], ids=["agent", "ray"])
def test_a_node_lost_under_nccl_costs_one_restart(first: Ending):
    """torch's watchdog ends the survivors before Ray misses the node."""
    scenario = Scenario((1, 2), grow=False)
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.join()
    scenario.warm()
    scenario.refusing = {"b"}
    scenario.lose(scenario.rank(0), first)
    scenario.lose(1, SIGABRT, after=0.01)
    scenario.wait(0.2)
    assert [node for node, *_ in scenario.ranks()] == ["a"]
    scenario.join()
    scenario.send(e.NodeLost, "b", after=1.5)
    scenario.wait(1)
    assert "node b was lost with rank 1" in scenario.logged()
    assert scenario.succeed().restart_count == 1


def test_rank_0_stays_on_its_node_until_that_is_replaced():
    scenario = Scenario((1, 3), spares=0, timeouts={"min_generation_age": 0})
    scenario.place(1, "b")
    scenario.start()
    scenario.wait(2.5)
    scenario.join()
    scenario.place(2, "a")
    scenario.start()
    scenario.start()
    scenario.wait(3)
    assert scenario.coordinator.generation.world_size == 2
    assert [node for node, *_ in scenario.ranks()] == ["b", "a"]
    scenario.join()
    scenario.lose(scenario.rank(1))
    scenario.start()
    assert [node for node, *_ in scenario.ranks()] == ["b", "a"]
    scenario.join()
    scenario.lose(scenario.rank(0), NODE_LOST)
    scenario.send(e.NodeLost, "b")
    scenario.move(1, 0, "c")
    scenario.wait(1)
    scenario.start()
    scenario.wait(3)
    assert [node for node, *_ in scenario.ranks()] == ["c", "a"]


def test_below_the_minimum_a_run_waits_for_room():
    scenario = Scenario(2, timeouts={"placement": 100}).run("a", "b").warm()
    scenario.lose(scenario.rank(1), NODE_LOST)
    scenario.send(e.NodeLost, "b", after=1)
    del scenario.where[1, 1]
    scenario.wait(20)
    assert scenario.phase is Phase.RENDEZVOUS
    assert "waiting for capacity" in scenario.logged()
    scenario.move(1, 1, "c")
    scenario.start()
    scenario.join()
    assert scenario.phase is Phase.RUNNING
    assert [node for node, *_ in scenario.ranks()] == ["a", "c"]
    assert scenario.succeed().restart_count == 1


def test_half_the_placement_timeout_renews_everything_once():
    scenario = Scenario(2, timeouts={"placement": 40}).run("a", "b").warm()
    scenario.lose(scenario.rank(1), NODE_LOST)
    scenario.send(e.NodeLost, "b", after=0.1)
    del scenario.where[1, 1]
    scenario.mark()
    scenario.wait(18)
    assert not scenario.new(c.ReleaseBundles)
    scenario.wait(5)
    assert scenario.new(c.ReleaseBundles) == [c.ReleaseBundles(groups=(1,))]
    assert [(r.bundles, r.minimum) for r in scenario.new(c.RequestBundles)] == [(2, True)]
    scenario.mark()
    scenario.wait(100)
    assert not scenario.new(c.RequestBundles)
    finish = scenario.finish
    assert finish.outcome is Outcome.NO_ROOM
    assert "timeouts.placement" in finish.reason
    assert "--rdzv-conf" not in finish.reason
    assert "node b was lost" in finish.reason
    assert finish.root_cause is not None


def test_a_rebooting_node_costs_no_other_node():
    """Ray would give released nodes to other jobs at once."""
    scenario = Scenario(2, timeouts={"placement": 600}).run("a", "b").warm()
    scenario.send(e.OthersWaiting, True, (e.WaitingRequest(name="queued"),))
    scenario.send(e.NodeLost, "b")
    scenario.start()
    del scenario.where[1, 1]
    scenario.wait(400)
    assert not scenario.new(c.ReleaseBundles)
    scenario.wait(180)  # two partly lost groups may block each other
    assert scenario.new(c.ReleaseBundles)


def test_bundles_that_stay_lost_are_requested_again():
    scenario = Scenario(2, timeouts={"placement": 20.0}).run("a", "a")
    scenario.send(e.NodeLost, "a")
    scenario.wait(14)
    (anew,) = scenario.new(c.RequestBundles)
    assert (anew.bundles, anew.minimum) == (2, True)


def test_two_short_shortages_are_not_one_long_one():
    scenario = Scenario(2, timeouts={"placement": 20.0})
    scenario.wait(15)
    scenario.place(1, "a", "a")
    scenario.wait(1)
    scenario.send(e.NodeLost, "a")
    scenario.wait(15)
    assert scenario.phase is Phase.RENDEZVOUS


def test_a_cluster_without_room_ends_the_run():
    scenario = Scenario(4, timeouts={"placement": 30})
    scenario.wait(29)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(10)
    assert scenario.finish.outcome is Outcome.NO_ROOM
    assert "4 workers" in scenario.finish.reason
    assert scenario.finish.root_cause is None


@pytest.mark.parametrize(
    ("growth", "timeouts", "longest"),
    [
        (e.Growth.NONE, {}, 5),
        (e.Growth.BY_HAND, {}, 60),
        (e.Growth.NONE, {"placement": 300.0}, 310),
    ],
)
def test_a_small_cluster_is_reported_at_once(growth, timeouts, longest):
    scenario = Scenario(4, timeouts=timeouts, exclude_nodes=["gpu-12"])
    scenario.send(e.ClusterMeasured, 2, False, growth, after=0.5)
    warnings = 0 if longest <= 5 else 1  # An error that follows within seconds needs no warning.
    assert scenario.logged().count("too small for 4 workers") == warnings
    scenario.wait(longest / 2)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(longest / 2)
    assert scenario.finish.outcome is Outcome.NO_ROOM
    assert "fewer workers" in scenario.finish.reason
    assert "exclude_nodes" in scenario.finish.reason, "the reason may be there"
    assert scenario.logged().count("fewer workers") == warnings, "the log doesn't repeat the error's advice"


@pytest.mark.parametrize("growth", e.Growth)
def test_a_run_without_a_timeout_for_resources_keeps_waiting_and_shows_no_countdown(growth):
    scenario = Scenario(2, timeouts={"placement": None})
    scenario.send(e.ClusterMeasured, 1, False, growth)
    scenario.wait(3600)
    assert scenario.phase is Phase.RENDEZVOUS
    assert any(log.shortage for log in scenario.all(c.Log))
    assert "timeout in" not in scenario.logged()


@pytest.mark.parametrize("growth", e.Growth)
def test_a_run_keeps_its_turn_in_a_busy_cluster(growth):
    scenario = Scenario(2)
    scenario.send(e.ClusterMeasured, 2, True, growth)
    scenario.send(e.OthersWaiting, True, (e.WaitingRequest(name="queued"),))
    scenario.mark()
    scenario.wait(5 * 3600)
    assert scenario.phase is Phase.RENDEZVOUS
    assert not scenario.new(c.ReleaseBundles)
    assert len([log for log in scenario.new(c.Log) if log.shortage]) > 5 * 4
    assert "timeout in" not in scenario.logged()
    scenario.place(1, "a", "b")
    scenario.start()
    scenario.join()
    assert scenario.phase is Phase.RUNNING


@pytest.mark.parametrize(("timeouts", "blocked"), [({"placement": 600}, False), ({}, True)])
def test_a_wait_in_a_busy_cluster_can_have_a_limit(timeouts, blocked):
    scenario = Scenario(2, timeouts=timeouts)
    scenario.send(e.ClusterMeasured, 2, True, e.Growth.BY_HAND, blocked)
    scenario.wait(610)
    assert scenario.finish.outcome is Outcome.NO_ROOM


@pytest.mark.parametrize("growth", [e.Growth.BY_HAND, e.Growth.MANAGED])
def test_the_timeout_starts_when_a_busy_cluster_becomes_too_small(growth):
    scenario = Scenario(2)
    scenario.send(e.ClusterMeasured, 2, True, growth)
    scenario.wait(3600)
    scenario.send(e.ClusterMeasured, 1, False, growth)
    scenario.wait(590)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.wait(20)
    assert scenario.finish.outcome is Outcome.NO_ROOM


def test_a_queued_run_releases_a_partial_reservation_once():
    scenario = Scenario(2).run("a", "b").warm()
    scenario.send(e.ClusterMeasured, 2, True, e.Growth.BY_HAND)
    scenario.send(e.NodeLost, "b")
    scenario.start()
    del scenario.where[1, 1]
    scenario.mark()
    scenario.wait(3600)
    assert scenario.phase is Phase.RENDEZVOUS
    assert len(scenario.new(c.ReleaseBundles)) == len(scenario.new(c.RequestBundles)) == 1


def test_nodes_that_join_in_turn_are_awaited():
    scenario = Scenario(3)
    for nodes in (1, 2):
        scenario.send(e.ClusterMeasured, nodes, False, e.Growth.BY_HAND)
        scenario.wait(30)
    scenario.send(e.ClusterMeasured, 3, True, e.Growth.BY_HAND)
    scenario.wait(100)  # other jobs may end
    scenario.place(1, "a", "b", "c")
    scenario.start()
    scenario.join()
    scenario.send(e.ClusterMeasured, 2, False, e.Growth.BY_HAND)
    scenario.send(e.NodeLost, "c")
    scenario.wait(100)  # it may come back
    assert scenario.phase is Phase.RENDEZVOUS


def test_a_removed_minimum_is_requested_again():
    scenario = Scenario(2).run("a", "b")
    scenario.send(e.BundlesLost, 1, "it was removed")
    scenario.wait(3)
    assert [(r.bundles, r.minimum) for r in scenario.new(c.RequestBundles)] == [(2, True)]
    scenario.place(2, "a", "b")
    scenario.start()
    scenario.join()
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 2)


def test_a_removed_minimum_is_replaced_within_the_maximum():
    scenario = Scenario((2, 4)).run("a", "b")
    growth = [request.group for request in scenario.all(c.RequestBundles) if not request.minimum]
    scenario.place(growth[0], "c")
    scenario.send(e.BundlesLost, 1, "it was removed")
    scenario.wait(3)  # the witness counts the requested bundles
    assert any(request.minimum for request in scenario.new(c.RequestBundles))


def test_a_lost_unit_of_growth_is_requested_again():
    scenario = Scenario((1, 2))
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.join()
    scenario.mark()
    scenario.lose(scenario.rank(1), NODE_LOST)
    scenario.send(e.NodeLost, "b", after=0.05)
    assert c.ReleaseBundles(groups=(2,)) in scenario.new(c.ReleaseBundles)
    scenario.start()
    scenario.wait(3)
    scenario.join()
    assert scenario.coordinator.generation.world_size == 1
    assert [r.minimum for r in scenario.new(c.RequestBundles)] == [False]


def test_a_worker_queued_on_a_lost_node_restarts():
    scenario = Scenario(2, spares=0).run("a", "b")
    scenario.lose(scenario.rank(1), NODE_LOST)
    doomed = max(scenario.starts)
    scenario.send(e.NodeLost, "b", after=2)
    scenario.lose(doomed, NODE_LOST, after=0.01)
    scenario.move(1, 1, "c")
    scenario.wait(2)
    scenario.start()
    assert (scenario.phase, scenario.generation) == (Phase.FORMING, 2)
    assert {node for node, *_ in scenario.ranks()} == {"a", "c"}


# -- growth and drains -----------------------------------------------------------------------------------------------


def grown(scenario: Scenario, node: str = "z") -> None:
    """Place a unit of growth, and make its workers ready."""
    growth = [r.group for r in scenario.all(c.RequestBundles) if not r.minimum and (r.group, 0) not in scenario.where]
    scenario.place(growth[0], node)
    scenario.start()


def test_a_new_node_is_taken_in_free():
    scenario = Scenario((2, 3)).run("a", "b").warm()
    scenario.wait(20)
    grown(scenario)
    scenario.wait(3)
    assert (scenario.generation, scenario.coordinator.generation.world_size) == (2, 3)
    scenario.join()
    finish = scenario.succeed()
    assert (finish.restart_count, finish.recoveries) == (0, ())


def test_growth_first_warms_every_slot():
    scenario = Scenario((2, 3)).run("a", "b")
    grown(scenario)
    scenario.wait(20)
    assert scenario.generation == 1
    scenario.start()
    scenario.wait(3)
    assert scenario.phase is Phase.FORMING
    assert scenario.coordinator.generation.world_size == 3


def test_a_hanging_spare_is_replaced_before_growth():
    scenario = Scenario((2, 3)).run("a", "b")
    grown(scenario)
    scenario.wait(scenario.spec.timeouts.min_generation_age)
    hanging, other = scenario.due()
    scenario.start(hanging, get_ready=False)
    scenario.start(other)
    scenario.wait(scenario.spec.timeouts.start + 1)
    assert (scenario.phase, scenario.generation, scenario.killed()) == (Phase.RUNNING, 1, {hanging})
    scenario.start()
    assert (scenario.phase, scenario.coordinator.generation.world_size) == (Phase.FORMING, 3)


def test_growth_without_spares_waits_for_emptied_slots():
    scenario = Scenario((2, 4), spares=0, timeouts={"last_call": 0, "min_generation_age": 0}).run("a", "b")
    growth = [r.group for r in scenario.all(c.RequestBundles) if not r.minimum]
    scenario.place(growth[0], "c")
    scenario.place(growth[1], "d")
    scenario.start()
    scenario.wait(1)
    scenario.start()
    scenario.wait(3)
    assert (scenario.generation, scenario.coordinator.generation.world_size) == (2, 4)


def two_units_placed(scenario: Scenario) -> tuple[int, int]:
    """Place two units of growth on new nodes; return the workers that start there."""
    first, second = [r.group for r in scenario.all(c.RequestBundles) if not r.minimum]
    scenario.wait(20)
    scenario.place(first, "y")
    scenario.place(second, "z")
    one, other = sorted(scenario.due())
    return one, other


def test_nodes_that_join_together_are_taken_in_together():
    scenario = Scenario((2, 4)).run("a", "b").warm()
    one, other = two_units_placed(scenario)
    scenario.start(one)
    scenario.wait(1.9)
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 1)
    scenario.start(other)
    assert (scenario.phase, scenario.generation, scenario.coordinator.generation.world_size) == (Phase.FORMING, 2, 4)


@pytest.mark.parametrize("last_call", [0.0, 1.0])
def test_a_slow_new_node_delays_little(last_call: float):
    scenario = Scenario((2, 4), timeouts={"last_call": last_call}).run("a", "b").warm()
    one, slow = two_units_placed(scenario)
    scenario.start(one)
    scenario.start(slow, get_ready=False)
    scenario.wait(GROWTH_BATCH_SECONDS - 0.01)
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 1)
    scenario.wait(0.02 + last_call)
    assert (scenario.phase, scenario.generation, scenario.coordinator.generation.world_size) == (Phase.FORMING, 2, 3)


def test_growth_waits_until_the_generation_is_old_enough():
    scenario = Scenario((2, 3), timeouts={"min_generation_age": 24}).run("a", "b")
    grown(scenario)
    scenario.warm()
    scenario.wait(7)
    assert scenario.generation == 1
    scenario.wait(5)
    assert scenario.generation == 2


def test_growth_waits_for_the_first_step():
    """Ranks that load a checkpoint see no notice, and would be killed."""
    scenario = Scenario((2, 3)).run("a", "b").warm()
    scenario.send(e.StepReached, 100, 1)
    scenario.fail(0)
    scenario.join()
    scenario.warm()
    grown(scenario)
    scenario.wait(1000)
    assert scenario.generation == 2
    scenario.send(e.StepReached, 90, 2)
    scenario.wait(1)
    assert scenario.coordinator.generation.world_size == 3


def test_growth_may_use_a_node_again():
    scenario = Scenario((2, 6), workers_per_node=2).run("a")
    first, second = [request for request in scenario.all(c.RequestBundles) if not request.minimum]
    scenario.place(first.group, "b")
    scenario.place(second.group, "b")
    assert scenario.new(c.RequestBundles)[-1].avoid_nodes == ("a", "b")
    scenario.send(e.BundlesLost, first.group, "it was removed")
    assert [request.avoid_nodes for request in scenario.new(c.RequestBundles)[-2:]] == [("a",), ("a",)]


def test_growth_is_withdrawn_while_others_wait():
    scenario = Scenario((2, 4)).run("a", "b")
    pending = {request.group for request in scenario.all(c.RequestBundles) if not request.minimum}
    scenario.send(e.OthersWaiting, True)
    assert {group for release in scenario.new(c.ReleaseBundles) for group in release.groups} == pending
    scenario.mark()
    scenario.wait(30)
    assert not scenario.new(c.RequestBundles)
    scenario.send(e.OthersWaiting, False)
    assert [request.minimum for request in scenario.new(c.RequestBundles)] == [False, False]


def test_without_growth_a_run_keeps_its_size():
    scenario = Scenario((2, 4), grow=False).run("a", "b")
    scenario.send(e.OthersWaiting, True)
    scenario.send(e.OthersWaiting, False)
    scenario.wait(60)
    assert (scenario.generation, scenario.coordinator.generation.world_size) == (1, 2)
    assert not scenario.new(c.RequestBundles)


def test_a_failed_unit_of_growth_disturbs_nothing():
    scenario = Scenario((2, 3)).run("a", "b")
    growth = [r.group for r in scenario.all(c.RequestBundles) if not r.minimum]
    scenario.place(growth[0], "z")
    worker = max(scenario.starts)
    scenario.start(worker, get_ready=False)
    scenario.lose(worker)
    scenario.wait(30)
    assert (scenario.phase, scenario.generation, scenario.coordinator.run.restarts.total) == (Phase.RUNNING, 1, 0)


def test_a_draining_node_is_left_early():
    scenario = Scenario((2, 3))
    scenario.place(1, "a", "b")
    scenario.place(2, "c")
    scenario.start()
    scenario.join()
    scenario.warm()
    scenario.send(e.NodeDraining, "c", "spot instance reclaimed")
    scenario.wait(3 + scenario.spec.timeouts.shutdown)
    assert [node for node, *_ in scenario.ranks()] == ["a", "b"]
    scenario.join()
    assert 2 in [group for release in scenario.all(c.ReleaseBundles) for group in release.groups]  # so the node can end
    assert "spot instance reclaimed" in scenario.logged()
    assert scenario.succeed().restart_count == 0


def test_spares_on_a_draining_node_are_not_awaited():
    """Ray doesn't start the spare there, which was requested just before the drain."""
    scenario = Scenario((1, 2), grow=False)
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.join()
    scenario.wait(1)
    scenario.send(e.NodeDraining, "b")
    (staying,) = [worker for worker in scenario.due() if scenario.starts[worker].node == "a"]
    scenario.start(staying)
    scenario.wait(3 + scenario.spec.timeouts.shutdown)
    assert scenario.generation == 2
    assert [node for node, *_ in scenario.ranks()] == ["a"]


def test_the_end_of_a_drained_node_is_free():
    scenario = Scenario(2, max_restarts=0).run("a", "b").warm()
    scenario.send(e.NodeDraining, "b")
    scenario.send(e.NodeLost, "b", after=20)  # before the ends of its ranks are known
    assert scenario.phase is Phase.RENDEZVOUS


def test_a_needed_draining_node_stays_in_use():
    scenario = Scenario(2, max_restarts=0).run("a", "b").warm()
    scenario.send(e.NodeDraining, "b")
    scenario.wait(20)
    assert scenario.generation == 1
    scenario.probes_at_once = False
    scenario.lose(scenario.rank(1), NODE_LOST)
    scenario.send(e.NodeLost, "b", after=0.02)
    scenario.probe()
    scenario.move(1, 1, "c")
    scenario.wait(2)
    scenario.start()
    scenario.join()
    finish = scenario.succeed()
    assert (finish.outcome, finish.restart_count) == (Outcome.SUCCEEDED, 0)


@pytest.mark.parametrize("ending", [NODE_LOST, SIGKILL])
def test_a_lost_bundle_of_the_minimum_is_not_awaited(ending):
    scenario = Scenario((1, 2), spares=0, timeouts={"last_call": 60})
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.join()
    scenario.lose(scenario.rank(0), ending)
    scenario.send(e.NodeLost, "a", after=0.02)
    scenario.wait(2)
    scenario.start(*[worker for worker in scenario.due() if scenario.starts[worker].group == 2])
    assert scenario.generation == 2
    assert [node for node, *_ in scenario.ranks()] == ["b"]


# -- silence ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_planned", [False, True])
def test_a_run_grows_onto_a_node_only_while_it_is_reachable(is_planned):
    scenario = Scenario((1, 2), workers_per_node=1, timeouts={"unreachable": 60, "min_generation_age": 10}).run("a")
    (growth,) = scenario.all(c.RequestBundles)[1:]
    scenario.place(growth.group, "b")
    scenario.start()
    if is_planned:
        scenario.wait(11)  # The change now waits for the spare on node a.
    for seconds in range(20):
        scenario.send(e.NodeUnreachable, "b", float(seconds))
        scenario.start()
        scenario.wait(1)
    assert (scenario.generation, scenario.phase) == (1, Phase.RUNNING)
    assert not scenario.all(c.Notify)

    scenario.wait(5)
    scenario.start()
    scenario.join()
    assert [place[0] for place in scenario.ranks()] == ["a", "b"]
    assert scenario.succeed().restart_count == 0


def test_an_unreachable_node_is_given_up():
    """Only raylaunch notices a cut cable. The node's bundle stays, and is used again when the node is back."""
    scenario = Scenario((1, 2), workers_per_node=1, timeouts={"unreachable": 9, "min_generation_age": 0})
    scenario.run("a")
    (growth,) = scenario.all(c.RequestBundles)[1:]
    scenario.place(growth.group, "b")
    scenario.start()
    scenario.wait(3)
    scenario.start()
    scenario.join()
    scenario.warm()
    spare = scenario.spare_of(1)
    old = scenario.rank(1)
    scenario.send(e.NodeUnreachable, "b", 8.0, after=8)
    assert scenario.phase is Phase.RUNNING
    scenario.send(e.NodeUnreachable, "b", 10.0, after=2)
    assert scenario.killed() >= {old, spare}
    scenario.join()
    assert [place[0] for place in scenario.ranks()] == ["a"]
    generation = scenario.generation
    assert not scenario.send(e.WorkerReturned, old, generation - 1).commands  # the cable is whole again
    scenario.wait(1.5)
    scenario.start()
    scenario.wait(3)
    scenario.start()
    scenario.join()
    assert sorted(place[0] for place in scenario.ranks()) == ["a", "b"]
    (recovery,) = scenario.succeed().recoveries
    assert "node b was lost with rank 1" in recovery.cause


@pytest.mark.parametrize(("seconds", "refused"), [(0.5, True), (1.5, False)])
def test_a_dead_node_is_the_cause_early(seconds: float, refused: bool):
    scenario = Scenario(3, spares=0, max_restarts=0, timeouts={"unreachable": 9}).run("a", "b", "c")
    scenario.fail(0, CLOSED)
    scenario.fail(1, CLOSED)
    scenario.send(e.NodeUnreachable, "c", seconds, refused, after=seconds)
    scenario.wait(1)
    assert scenario.finish.root_cause is not None
    assert (scenario.finish.root_cause.node_id, scenario.finish.root_cause.rank) == ("c", 2)
    assert "node c was lost with rank 2" in scenario.finish.reason


def test_the_loss_of_an_idle_node_explains_nothing():
    scenario = Scenario((2, 3), max_restarts=0).run("a", "b")
    scenario.place(2, "c")
    scenario.fail(0, CLOSED)
    scenario.send(e.NodeLost, "c", after=0.1)
    scenario.wait(1)
    scenario.send(e.NodeUnreachable, "b", 1.0, True)
    scenario.wait(1)
    assert scenario.finish.root_cause is not None
    assert scenario.finish.root_cause.node_id == "b"


def test_a_moment_without_connection_explains_no_error():
    scenario = Scenario(3, max_restarts=0).run("a", "b", "c")
    scenario.fail(0, RAISED)
    scenario.send(e.NodeUnreachable, "c", 1.5)
    scenario.wait(1)
    assert scenario.finish.root_cause is not None
    assert scenario.finish.root_cause.rank == 0


def test_missed_heartbeats_are_fatal_only_after_the_timeout():
    scenario = Scenario(2, timeouts={"unresponsive": 60}).run("a", "b").warm()
    scenario.send(e.HeartbeatMissed, scenario.rank(1), 10.0)
    assert scenario.phase is Phase.RUNNING
    assert "rank 1" in scenario.logged()
    scenario.send(e.HeartbeatMissed, scenario.rank(1), 61.0, after=50)
    assert "unresponsive" in scenario.logged()
    assert scenario.generation == 2


def test_restarts_count_since_the_highest_step():
    scenario = Scenario(1, spares=0, max_restarts=1).run("a")
    scenario.send(e.ClusterMeasured, 1, True, e.Growth.NONE)  # no other node could take its place
    for step in (10, 20, 30):
        scenario.send(e.StepReached, step, scenario.generation)
        scenario.fail(0, RAISED)
        scenario.wait(0.2)
        scenario.start()
        scenario.join()
    scenario.send(e.StepReached, 25, scenario.generation)
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 4)
    scenario.fail(0, RAISED)
    scenario.wait(4)
    assert scenario.finish.outcome is c.Outcome.FAILED


def test_a_frozen_rank_0_is_replaced():
    scenario = Scenario(2, spares=0, timeouts={"unresponsive": 60}).run("a", "b")
    frozen = scenario.rank(0)
    scenario.send(e.HeartbeatMissed, frozen, 61.0)
    scenario.wait(0.2)
    scenario.start()
    scenario.join()
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 2)
    assert frozen not in scenario.witness.members.values()
    decisions = [
        scenario.send(e.WorkerReturned, frozen, 1),
        scenario.send(e.ResultCollected, frozen, 1),
        scenario.send(e.WorkerFailed, frozen, 1, CLOSED),
        scenario.send(e.WorkerJoined, frozen, 1),
    ]
    assert not any(decision.commands for decision in decisions)
    assert not scenario.coordinator.is_current(1)
    assert scenario.coordinator.is_current(2)
    assert scenario.succeed().restart_count == 1


@pytest.mark.parametrize("ending", [CLOSED, RAISED, FATAL])
def test_messages_of_an_old_generation_are_ignored(ending: Ending):
    scenario = Scenario(2).run("a", "b").warm()
    old = scenario.rank(0)
    scenario.fail(1)
    scenario.join()
    scenario.wait(10)
    decision = scenario.send(e.WorkerFailed, old, 1, ending)
    assert not decision.commands
    assert scenario.phase is Phase.RUNNING


def test_a_lost_nodes_worker_is_fenced():
    scenario = Scenario((1, 2))
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.join()
    scenario.warm()
    kept_spare = scenario.spare_of(0)
    scenario.refusing = {"b"}
    scenario.lose(scenario.rank(1), NODE_LOST)
    assert not scenario.coordinator.is_current(1)
    scenario.wait(0.2)
    assert [scenario.rank(rank) for rank in range(scenario.coordinator.generation.world_size)] == [kept_spare]


def test_a_return_may_overtake_its_joining():
    scenario = Scenario(2)
    scenario.place(1, "a", "b")
    scenario.start()
    scenario.send(e.WorkerJoined, scenario.rank(0), 1)
    scenario.send(e.WorkerReturned, scenario.rank(1), 1)
    scenario.send(e.WorkerJoined, scenario.rank(1), 1)
    scenario.send(e.ResultCollected, scenario.rank(1), 1)
    scenario.send(e.WorkerReturned, scenario.rank(0), 1)
    scenario.send(e.ResultCollected, scenario.rank(0), 1)
    assert scenario.finish.outcome is Outcome.SUCCEEDED


def test_readiness_may_overtake_the_start():
    scenario = Scenario(1)
    scenario.place(1, "a")
    scenario.send(e.WorkerReady, 1, 20_001)
    scenario.send(e.WorkerStarted, 1, "a", "host-a", 71, 7, {}, ())
    assert scenario.phase is Phase.FORMING


def test_spares_that_die_while_pinged_are_not_awaited():
    scenario = Scenario(2).run("a", "b").warm()
    spare = scenario.spare_of(1)
    scenario.send(e.NodeLost, "b")
    scenario.lose(spare, NODE_LOST, after=0.01)
    scenario.wait(1)
    assert scenario.phase is Phase.RENDEZVOUS


def test_a_returning_bundle_replaces_growth_on_its_node():
    scenario = Scenario((1, 2), workers_per_node=1, timeouts={"min_generation_age": 0})
    scenario.run("a")
    (growth,) = scenario.all(c.RequestBundles)[1:]
    scenario.place(growth.group, "b")
    scenario.start()
    scenario.wait(3)
    scenario.start()
    scenario.join()
    assert scenario.coordinator.generation.world_size == 2
    scenario.send(e.NodeLost, "a")  # Node b has no spare yet, so the bundle returns before the next generation forms.
    scenario.move(1, 0, "b")  # Ray 2.60 doesn't know that the two groups must not share a node
    scenario.mark()
    scenario.wait(1)
    scenario.start(scenario.due()[-1])
    scenario.join()
    assert scenario.coordinator.generation.world_size == 1
    assert [release.groups for release in scenario.new(c.ReleaseBundles)] == [(growth.group,)]
    (again,) = scenario.new(c.RequestBundles)
    assert again.avoid_nodes == ("b",)
    scenario.place(again.group, "c")
    scenario.start()
    scenario.wait(3)
    scenario.start()
    scenario.join()
    assert sorted(place[0] for place in scenario.ranks()) == ["b", "c"]


# -- stopping --------------------------------------------------------------------------------------------------------


LIVE = [p for p in Phase if p not in (Phase.NEW, Phase.DONE)]


@pytest.mark.parametrize("phase", LIVE)
def test_a_stop_ends_the_run_in_every_phase(phase: Phase):
    scenario = in_phase(phase)
    scenario.send(e.StopRequested, "Ctrl-C")
    scenario.wait(scenario.spec.timeouts.shutdown + 1)
    expected = Outcome.FAILED if phase is Phase.SETTLING else Outcome.STOPPED
    assert scenario.finish.outcome is expected
    assert not scenario.send(e.StopRequested, "again").commands


def test_a_stop_gives_the_ranks_time():
    scenario = Scenario(2, timeouts={"shutdown": 10}).run("a", "b").warm()
    spares = {scenario.spare_of(0), scenario.spare_of(1)}
    scenario.send(e.StopRequested, "ray.cancel")
    assert scenario.phase is Phase.STOPPING
    assert scenario.new(c.StopWorkers) == [c.StopWorkers(workers=(scenario.rank(0), scenario.rank(1)), seconds=10)]
    assert scenario.killed() == spares
    scenario.send(e.WorkerReturned, scenario.rank(0), 1, after=1)
    assert scenario.phase is Phase.STOPPING
    scenario.fail(1, Ending(EndKind.SIGNALED, signal=15), after=1)
    assert scenario.finish.outcome is Outcome.STOPPED
    assert "ray.cancel" in scenario.finish.reason


def test_a_rank_that_ignores_the_stop_is_killed():
    scenario = Scenario(2, timeouts={"shutdown": 10}).run("a", "b")
    scenario.send(e.StopRequested, "enough")
    scenario.wait(9)
    assert not scenario.killed()
    scenario.wait(2)
    assert scenario.killed() == {scenario.rank(0), scenario.rank(1)}
    assert scenario.finish.outcome is Outcome.STOPPED


@pytest.mark.parametrize("has_ranks", [False, True])
def test_the_user_is_told_once_that_the_run_stops(has_ranks):
    scenario = Scenario(2).run("a", "b") if has_ranks else Scenario(2)
    scenario.send(e.StopRequested, "Ctrl-C")
    if has_ranks:
        scenario.send(e.WorkerReturned, scenario.rank(0), 1)
        scenario.send(e.WorkerReturned, scenario.rank(1), 1)
    assert scenario.finish.outcome is Outcome.STOPPED
    assert sum("Ctrl-C" in log.text for log in scenario.all(c.Log) if log.level is not c.Level.DEBUG) == 1


def test_a_second_stop_does_not_wait():
    scenario = Scenario(2).run("a", "b")
    scenario.send(e.StopRequested, "enough")
    scenario.send(e.StopRequested, "now!")
    assert scenario.finish.outcome is Outcome.STOPPED


def test_failures_while_stopping_restart_nothing():
    scenario = Scenario(3).run("a", "b", "c")
    scenario.send(e.StopRequested, "enough")
    scenario.lose(scenario.rank(0))
    scenario.send(e.NodeLost, "b", after=0.1)
    assert scenario.phase is Phase.STOPPING
    assert not scenario.new(c.StartWorker)
    assert not scenario.new(c.Promote)
    scenario.wait(20)
    assert (scenario.finish.outcome, scenario.finish.restart_count) == (Outcome.STOPPED, 0)


def test_a_stop_ends_as_soon_as_all_ranks_are_dead():
    scenario = Scenario(2).run("a", "b")
    scenario.send(e.StopRequested, "enough")
    scenario.lose(scenario.rank(0))
    scenario.lose(scenario.rank(1))
    assert scenario.finish.outcome is Outcome.STOPPED


def test_events_after_the_end_change_nothing():
    scenario = Scenario(2).run("a", "b").warm()
    spare = scenario.spare_of(0)
    scenario.succeed()
    for late in (
        scenario.lose(1, KILLED),
        scenario.lose(spare, KILLED),
        scenario.send(e.WorkerReturned, 2, 1),
        scenario.send(e.NodeLost, "a"),
        scenario.send(e.BundlesPlaced, 1, ("a", "b")),
        scenario.send(e.Tick),
    ):
        assert not late.commands
        assert late.after is Phase.DONE


def test_ranks_that_join_during_a_stop_can_save():
    """Ctrl-C may overtake the news that the ranks have joined. They must be able to save."""
    scenario = Scenario(2)
    scenario.asks = True
    scenario.place(1, "a", "b")
    scenario.start()
    scenario.send(e.StopRequested, "Ctrl-C")
    scenario.mark()
    for rank in range(2):
        scenario.send(e.WorkerJoined, scenario.rank(rank), 1)
    assert [command.workers for command in scenario.new(c.Notify)] == [
        (scenario.rank(0),),
        (scenario.rank(0), scenario.rank(1)),
    ]
    assert all(command.stops_run for command in scenario.all(c.Notify))
    assert not scenario.new(c.StopWorkers)


def test_a_rank_that_joins_during_a_stop_stops():
    scenario = Scenario(2)
    scenario.place(1, "a", "b")
    scenario.start()
    scenario.send(e.WorkerJoined, scenario.rank(0), 1)
    scenario.send(e.StopRequested, "Ctrl-C")
    late = scenario.rank(1)
    scenario.mark()
    scenario.send(e.WorkerJoined, late, 1, after=2)
    assert scenario.new(c.StopWorkers) == [c.StopWorkers(workers=(late,), seconds=scenario.spec.timeouts.shutdown - 2)]


def test_a_spare_that_keeps_dying_is_replaced_slowly():
    scenario = Scenario(1, spares=1).run("a")
    for _ in range(50):
        scenario.wait(6)
        scenario.start()
        spares = [w for w in scenario.ready if w != scenario.rank(0) and not scenario._ended(w)]
        for spare in spares:
            scenario.lose(spare)
    assert len(scenario.all(c.StartWorker)) < 15
    assert scenario.coordinator.run.restarts.total == 0


def test_ranks_that_share_gpus_are_spread():
    scenario = Scenario(
        4, workers_per_node=4, use_gpu=True, backend="gloo", resources_per_worker={"GPU": 0.5}, spares=0
    )
    scenario.devices[1, 0] = ("0", "1")
    scenario.place(1, "a")
    scenario.start()
    assert [scenario.assignment(rank).own_devices for rank in range(4)] == [(0,), (0,), (1,), (1,)]
