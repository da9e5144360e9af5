"""A run owns its minimum size, and borrows the rest. test_demand.py has the estimate on which these decisions rest."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from tests.helpers.scenario import Scenario
from tests.unit.core.coordinator.replacements import notices, offer, pending, reserved_nodes, restart, training

IN_MEMORY = e.SaveProgress(snapshot=5)


def elastic(nodes: str, *, asks: bool = True, saved: e.SaveProgress | None = None, **spec: Any) -> Scenario:
    """Return a run with a minimum of one rank, which has grown to one rank on each node."""
    scenario = training((1, len(nodes)), nodes, asks=asks, **spec)
    scenario.send(e.FirstStep, 1)
    scenario.send(e.StepReached, 5, 1, answers_notices=asks, saved=saved)
    scenario.wait_for_spares()
    scenario.get_ready(*[command.worker for command in scenario.all(c.ImportEarly)])
    return scenario


def request(scenario: Scenario, nodes: str) -> None:
    """Let another job wait for the run's bundles on these nodes."""
    groups = tuple(group for (group, _), node in scenario.where.items() if node in nodes)
    scenario.send(e.OthersWaiting, True, (e.WaitingRequest(name="their-job", needed_groups=groups),))


def test_a_run_gives_back_after_a_minute_and_grows_again():
    scenario = elastic("abc")
    request(scenario, "c")
    scenario.wait(59)
    assert not notices(scenario)
    scenario.wait(2)
    assert reserved_nodes(scenario) == "abc", "the ranks haven't saved yet"
    assert restart(scenario) == reserved_nodes(scenario) == "ab"
    assert "their-job" in scenario.logged()

    scenario.send(e.OthersWaiting, False)
    assert not pending(scenario), "the other job gets the resources first"
    scenario.wait(11)
    assert pending(scenario)


@pytest.mark.parametrize("max_restarts", [0, 2])
def test_an_error_that_returns_during_each_planned_change_uses_up_the_restarts(max_restarts):
    scenario = training((1, 2), "ab", asks=True, max_restarts=max_restarts)
    request(scenario, "b")
    for _ in range(max_restarts + 2):
        scenario.send(e.FirstStep, scenario.generation)
        scenario.send(e.StepReached, 5, scenario.generation, answers_notices=True)
        while scenario.coordinator.generation.plan is None:
            assert scenario.phase is Phase.RUNNING
            scenario.wait(1)
        scenario.fail(0)
        scenario.fail(1)
        while scenario.phase in (Phase.RENDEZVOUS, Phase.SETTLING):
            if scenario.due():
                scenario.start()
            scenario.wait(1)
        if scenario.phase is Phase.FORMING:
            scenario.join()
    assert scenario.finish.outcome is c.Outcome.FAILED


@pytest.mark.parametrize("options", [{"asks": False}, {"grow": False}, {"timeouts": {"min_generation_age": 3600}}])
def test_runs_that_keep_their_size(options):
    scenario = elastic("ab", **options)
    request(scenario, "b")
    scenario.wait(1800)
    assert not notices(scenario)
    assert reserved_nodes(scenario) == "ab"


@pytest.mark.parametrize(("pause", "expected"), [(3, ["exit"]), (30, [])])
def test_a_request_that_is_renewed_at_once_continues_its_wait(pause, expected):
    scenario = elastic("ab")
    request(scenario, "b")
    scenario.wait(58)
    scenario.send(e.OthersWaiting, False)
    scenario.wait(pause)
    assert not notices(scenario)
    request(scenario, "b")
    assert notices(scenario) == expected


def test_a_run_keeps_its_bundles_if_the_request_is_placed_while_the_ranks_save():
    scenario = elastic("ab")
    request(scenario, "b")
    scenario.wait(61)
    scenario.send(e.OthersWaiting, False)
    scenario.wait(20)
    assert restart(scenario) == "ab"


def test_a_run_shrinks_to_a_listed_size():
    scenario = elastic("abcd", world_sizes=(1, 2, 4))
    request(scenario, "d")
    scenario.wait(61)
    assert len(restart(scenario)) == 2


def test_a_run_shrinks_further_from_a_size_that_its_program_does_not_support():
    scenario = elastic("abcd")
    request(scenario, "d")
    scenario.wait(61)
    assert restart(scenario) == "abc"
    scenario.fail(0)
    scenario.start()
    scenario.wait(10)
    scenario.join()
    assert (scenario.phase, len(scenario.ranks())) == (Phase.RUNNING, 2)


@pytest.mark.parametrize(("path", "checkpoint", "remaining"), [("", -1, "abd"), ("/a", 6, "ab"), ("/a", 2, "abd")])
def test_a_snapshot_keeps_its_mirrors_unless_a_checkpoint_has_the_last_step(path, checkpoint, remaining):
    scenario = elastic("abcd", saved=IN_MEMORY)
    scenario.send(e.StateUsed, 1, e.StateAction.BEGAN, path)
    request(scenario, "cd")
    scenario.wait(61)
    scenario.send(e.StepReached, 6, 1, answers_notices=True, saved=e.SaveProgress(snapshot=6, checkpoint=checkpoint))
    assert restart(scenario) == remaining


def test_a_run_stays_if_its_next_size_cannot_hold_the_snapshot():
    scenario = elastic("abcd", saved=IN_MEMORY, world_sizes=(1, 4))
    request(scenario, "d")
    scenario.wait(600)
    assert not notices(scenario)
    assert "path" in scenario.logged()


@pytest.mark.parametrize(("checkpoint", "remaining"), [(-1, True), (5, False)])
def test_a_waiting_run_does_not_risk_its_only_copy_for_a_queued_run(checkpoint, remaining):
    scenario = Scenario(2).run("a", "b")
    scenario.send(e.StepReached, 5, 1, saved=e.SaveProgress(snapshot=5, checkpoint=checkpoint))
    scenario.send(e.NodeLost, "b")
    scenario.send(e.OthersWaiting, True, (e.WaitingRequest(name="run queued", needs_all=True),))
    scenario.wait(70)
    assert bool(reserved_nodes(scenario)) == remaining


NEWCOMER = e.WaitingRequest(name="run new", needs_all=True, is_younger=True)


def damaged(*requests: e.WaitingRequest, fits: bool = True, growth=e.Growth.BY_HAND, stalls=False, **spec) -> Scenario:
    """Return a run that has lost the node b, and that holds the node a while the requests wait."""
    scenario = Scenario(2, **spec).run("a", "b")
    scenario.send(e.NodeLost, "b")
    scenario.send(e.ClusterMeasured, 2, fits, growth)
    scenario.send(e.OthersWaiting, True, requests, fits_later=fits, stalls_others=stalls)
    return scenario


@pytest.mark.parametrize("placement", ["auto", None])
def test_an_older_run_keeps_its_workers_for_as_long_as_its_neighbor_trains(placement):
    scenario = damaged(NEWCOMER, timeouts={"placement": placement})
    scenario.wait(3600)
    assert "a" in reserved_nodes(scenario)


@pytest.mark.parametrize(
    ("requests", "facts", "seconds"),
    [
        pytest.param([NEWCOMER], {"fits": False}, 60, id="the cluster is too small"),
        pytest.param([NEWCOMER], {"fits": False, "growth": e.Growth.MANAGED}, 540, id="the autoscaler adds nothing"),
        pytest.param([replace(NEWCOMER, is_younger=False)], {}, 60, id="the other run is older"),
        pytest.param([NEWCOMER, replace(NEWCOMER, name="run 2", holds_workers=True)], {}, 5, id="a damaged run"),
        pytest.param([NEWCOMER], {"stalls": True}, 540, id="only Ray's queue is in the way"),
        pytest.param([NEWCOMER, e.WaitingRequest(name="their-job")], {}, 540, id="a job that is no run"),
    ],
)
def test_when_a_damaged_run_releases_its_workers(requests, facts, seconds):
    scenario = damaged(*requests, **facts)
    scenario.wait(seconds - 1)
    assert "a" in reserved_nodes(scenario)
    scenario.wait(4)
    assert not reserved_nodes(scenario)


@pytest.mark.parametrize(("asks", "is_ready"), [(False, False), (True, False), (True, True)])
def test_a_bundle_that_no_rank_uses_goes_back_at_once(asks, is_ready):
    scenario = training((1, 2), "a", asks=asks)
    scenario.wait(60)
    offer(scenario, "b")
    if is_ready:
        scenario.start()
    request(scenario, "b")
    assert reserved_nodes(scenario) == "a"
    assert bool(notices(scenario)) == is_ready


def test_a_starting_run_gives_back_at_once():
    scenario = Scenario((1, 2))
    scenario.place(1, "a")
    offer(scenario, "b")
    request(scenario, "b")
    assert reserved_nodes(scenario) == "a"


def test_a_failure_does_not_make_a_bundle_unused():
    scenario = Scenario((1, 2))
    scenario.place(1, "a")
    offer(scenario, "b")
    scenario.start()
    scenario.join()
    request(scenario, "b")
    scenario.fail(0)
    assert reserved_nodes(scenario) == "ab"


def seconds_until_restart(scenario: Scenario, node: str) -> int:
    """Place the run's next request on a free node, and return the time until the ranks are asked to exit."""
    for seconds in range(1000):
        if pending(scenario) and node not in reserved_nodes(scenario):
            offer(scenario, node)
        scenario.start()
        if "exit" in notices(scenario):
            return seconds
        scenario.wait(1)
    raise AssertionError("the run doesn't use the node")


@pytest.mark.parametrize(("is_new", "expected"), [(True, 0), (False, 10)])
def test_a_run_hesitates_only_if_another_job_has_freed_the_resources(is_new, expected):
    scenario = training((1, 2), "a")
    scenario.send(e.ClusterMeasured, 2, True, e.Growth.BY_HAND)
    scenario.wait(60)
    if is_new:
        scenario.send(e.ClusterMeasured, 3, True, e.Growth.BY_HAND)
    assert seconds_until_restart(scenario, "b") == pytest.approx(expected, abs=1)


def after_giving_back(times: int, **spec: Any) -> Scenario:
    """Return a run on the nodes a and b, which has taken node c in several pauses of another job."""
    scenario = training((1, 3), "ab", **spec)
    for _ in range(times):
        scenario.wait(100)
        offer(scenario, "c")
        request(scenario, "c")
        scenario.send(e.OthersWaiting, False)
    return scenario


def test_the_wait_before_growth_doubles_up_to_a_limit():
    waits = [seconds_until_restart(after_giving_back(times), "c") for times in (1, 2, 3, 4, 20)]
    assert waits == pytest.approx([30, 60, 120, 240, 240], abs=2)


@pytest.mark.parametrize(("trial_seconds", "expected"), [(1800, 160), (3700, 0)])
def test_the_wait_outlasts_a_long_trial_but_is_forgotten(trial_seconds, expected):
    scenario = after_giving_back(4)
    scenario.wait(trial_seconds)
    assert seconds_until_restart(scenario, "c") == pytest.approx(expected, abs=1)


def test_the_wait_does_not_delay_the_replacement_of_a_draining_node():
    scenario = after_giving_back(4)
    scenario.wait(11)
    scenario.send(e.NodeDraining, "b", 120.0)
    offer(scenario, "d")
    request(scenario, "d")
    scenario.start()
    assert restart(scenario) == "ad"


def test_the_wait_does_not_delay_the_replacement_of_a_lost_node():
    scenario = after_giving_back(4, max_restarts=1)
    scenario.send(e.NodeLost, "b")
    scenario.wait(5)
    scenario.start()
    scenario.join()
    scenario.wait(11)
    assert seconds_until_restart(scenario, "d") <= 1


def test_growth_avoids_only_the_nodes_for_which_others_wait():
    scenario = training((1, 2), "a")
    scenario.send(e.OthersWaiting, False, nodes=("b",))
    assert [request.avoid_nodes for request in scenario.new(c.RequestBundles)] == [("b",)]
