"""A run owns its minimum size, and borrows the rest. test_demand.py has the estimate on which these decisions rest."""

from __future__ import annotations

from typing import Any

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from tests.helpers.scenario import Scenario
from tests.unit.core.coordinator.test_replacements import notices, pending, reserved_nodes, restart, training

IN_MEMORY = e.StateReport(snapshot=5)


def elastic(nodes: str, *, asks: bool = True, saved: e.StateReport | None = None, **spec: Any) -> Scenario:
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
    scenario.send(e.StepReached, 6, 1, answers_notices=True, saved=e.StateReport(snapshot=6, checkpoint=checkpoint))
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
    scenario.send(e.StepReached, 5, 1, saved=e.StateReport(snapshot=5, checkpoint=checkpoint))
    scenario.send(e.NodeLost, "b")
    scenario.send(e.OthersWaiting, True, (e.WaitingRequest(name="run queued", needs_all=True),))
    scenario.wait(70)
    assert bool(reserved_nodes(scenario)) == remaining


def test_growth_avoids_only_the_nodes_for_which_others_wait():
    scenario = training((1, 2), "a")
    scenario.send(e.OthersWaiting, False, nodes=("b",))
    assert [request.avoid_nodes for request in scenario.new(c.RequestBundles)] == [("b",)]
