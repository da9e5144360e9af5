"""When a generation that hangs is reported or ended, and which rank is the cause."""

from __future__ import annotations

from typing import Any

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.plugins.hangs.commands import KeepStacks
from raylaunch._internal.plugins.hangs.events import Collective, RankAbsent, RankActive, RankIdle
from raylaunch._internal.plugins.status.coordinator import status_of
from tests.helpers.scenario import CLOSED, SIGKILL, Scenario

LOAD = "load (data.py:12)"
ASKED = {"hang": 60}
TIMED_OUT = Ending(
    EndKind.RAISED, message="Timed out waiting 5000ms for recv operation to complete", _cause=Cause.LOST_PEER
)


def idle(scenario: Scenario, rank: int, seconds: float = 60.0, place: str = LOAD, **fields: Any) -> None:
    scenario.send(RankIdle, scenario.rank(rank), scenario.generation, seconds, place, **{"timeout": 1800.0, **fields})


def waits(
    scenario: Scenario,
    rank: int,
    seconds: float = 60.0,
    operation: str = "all_reduce",
    at: Any = ("0", 7),
    **fields: Any,
) -> None:
    idle(scenario, rank, seconds, f"{operation} (train.py:40)", collectives=(Collective(*at, operation),), **fields)


def recover(scenario: Scenario) -> None:
    scenario.wait(5)
    scenario.start()
    scenario.join()
    scenario.warm()


def reported(scenario: Scenario) -> str:
    return status_of(scenario.coordinator, 0.0).hang


def blamed(scenario: Scenario) -> list[str]:
    scenario.wait(5)
    return list(scenario.coordinator.run.blame)


def test_a_hang_is_reported_first_and_ended_after_the_groups_timeout():
    scenario = Scenario(3).run("a", "b", "c").warm()
    for seconds in (60.0, 120.0, 1799.0):
        waits(scenario, 0, seconds)
        idle(scenario, 1, seconds)
        waits(scenario, 2, seconds)
        assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 1)
    assert scenario.logged().count(f"rank 1 in {LOAD}; ranks 0, 2 waiting in all_reduce") == 1
    assert LOAD in reported(scenario)
    assert [kept.generation for kept in scenario.all(KeepStacks)] == [1]
    waits(scenario, 0, 1800.0)
    idle(scenario, 1, 1800.0)
    waits(scenario, 2, 1800.0)
    assert (scenario.generation, reported(scenario), blamed(scenario)) == (2, "", ["b"])
    assert "Timeouts(collective=" in scenario.logged()


def test_ranks_may_wait_for_an_active_one():
    scenario = Scenario(2, timeouts=ASKED).run("a", "b").warm()
    idle(scenario, 1)
    scenario.send(RankActive, scenario.rank(1), 1)
    waits(scenario, 0, 1e6)
    assert (scenario.generation, reported(scenario)) == (1, "")


def test_a_report_ends_when_a_rank_is_active_again():
    scenario = Scenario(1).run("a").warm()
    idle(scenario, 0)
    assert reported(scenario)
    scenario.send(RankActive, scenario.rank(0), 1)
    assert not reported(scenario)


@pytest.mark.parametrize(("timeout", "seconds"), [(7200.0, 7000.0), (None, 1e6)], ids=["the longest", "unknown"])
def test_no_generation_is_ended_before_all_its_timeouts(timeout, seconds):
    scenario = Scenario(2).run("a", "b").warm()
    idle(scenario, 0, seconds, timeout=timeout)
    idle(scenario, 1, seconds, timeout=timeout and 600.0)
    assert scenario.generation == 1
    assert reported(scenario)


def test_a_stopped_rank_is_proof():
    scenario = Scenario(2).run("a", "b").warm()
    idle(scenario, 0)
    idle(scenario, 1, stopped=True, trains=False, timeout=None)
    assert (scenario.generation, blamed(scenario)) == (2, ["b"])


@pytest.mark.parametrize(
    ("at", "proof"),
    [(("0", 7), True), (("0", 8), False), (("1", 7), False), (("0", None), False)],
    ids=["the same number", "a later number", "another group", "recv"],
)
def test_different_operations_are_proof_only_at_one_number_of_one_group(at, proof):
    scenario = Scenario(3).run("a", "b", "c").warm()
    for rank in (0, 1):
        waits(scenario, rank, at=("0", at[1] and 7))
    waits(scenario, 2, operation="broadcast", at=at)
    assert (scenario.generation, blamed(scenario)) == ((2, ["c"]) if proof else (1, []))


@pytest.mark.parametrize("max_restarts", [0, 1])
def test_without_a_restart_left_a_hang_is_only_reported(max_restarts):
    scenario = Scenario(1, max_restarts=max_restarts).run("a").warm()
    scenario.send(e.StepReached, 5, 1)
    if max_restarts:
        scenario.send(e.WorkerLost, scenario.rank(0), SIGKILL)
        recover(scenario)
    idle(scenario, 0, 1e6, stopped=True)
    assert scenario.phase is Phase.RUNNING
    assert reported(scenario)


def test_without_proof_no_two_generations_are_ended_at_one_step():
    scenario = Scenario(1, max_restarts=-1).run("a").warm()
    for step, stopped, ends in ((7, False, True), (7, False, False), (7, True, True), (8, False, True)):
        before = scenario.generation
        idle(scenario, 0, 1800.0, step=step, stopped=stopped)
        if ends:
            recover(scenario)
        assert scenario.generation == before + ends


def test_a_hang_after_progress_is_a_new_one():
    scenario = Scenario(1, max_restarts=-1).run("a").warm()
    for generation in (1, 2):
        idle(scenario, 0, 1800.0)
        recover(scenario)
        assert scenario.generation == generation + 1
        scenario.send(e.StepReached, 100 * generation, scenario.generation)


def test_a_timeout_in_seconds_ends_every_hang():
    scenario = Scenario(1, max_restarts=1, timeouts=ASKED).run("a").warm()
    idle(scenario, 0, trains=False, timeout=None)
    recover(scenario)
    idle(scenario, 0)
    scenario.wait(5)
    assert (scenario.finish.generation, scenario.finish.root_cause.ending.kind) == (2, EndKind.HUNG)


def test_idle_servers_do_not_hang():
    scenario = Scenario(2).run("a", "b").warm()
    for rank in range(2):
        idle(scenario, rank, 1e6, trains=False)
    assert (scenario.generation, reported(scenario)) == (1, "")


def test_without_reported_steps_the_same_line_is_the_same_step():
    """The optimizer's steps are counted from where the program has resumed."""
    scenario = Scenario(1).run("a").warm()
    idle(scenario, 0, 1800.0, since=1050)
    recover(scenario)
    idle(scenario, 0, 1800.0, since=50)
    assert (scenario.generation, scenario.phase) == (2, Phase.RUNNING)


@pytest.mark.parametrize("collectives", [(), (Collective("0", 7, "all_reduce"),)], ids=["for files", "for peers"])
def test_no_node_is_blamed_if_all_wait(collectives):
    scenario = Scenario(3, timeouts=ASKED).run("a", "b", "c").warm()
    for rank in range(3):
        idle(scenario, rank, place=LOAD if rank else "save (train.py:9)", collectives=collectives)
    assert (scenario.generation, blamed(scenario)) == (2, [])


def test_ranks_hang_that_wait_for_a_returned_one():
    scenario = Scenario(2, timeouts=ASKED).run("a", "b").warm()
    waits(scenario, 0)
    scenario.send(e.WorkerReturned, scenario.rank(1), 1)
    assert scenario.phase is Phase.RUNNING, "until then rank 0 may have waited for rank 1"
    waits(scenario, 0)
    assert scenario.generation == 2


@pytest.mark.parametrize(
    ("later", "absent", "cause", "nodes"),
    [(TIMED_OUT, [2], 2, ["c"]), (TIMED_OUT, [3, 2], 2, []), (CLOSED, [2], 0, []), (SIGKILL, [2], 1, ["b"])],
    ids=["a timeout", "absent on two nodes", "no timeout", "a death"],
)
def test_after_torchs_timeout_the_cause_is_the_absent_rank(later, absent, cause, nodes):
    scenario = Scenario(4).run("a", "b", "c", "d").warm()
    workers = [scenario.rank(rank) for rank in range(4)]
    scenario.send(e.WorkerFailed, workers[0], 1, CLOSED)
    for rank in absent:
        scenario.send(RankAbsent, workers[rank], 1, LOAD)
    scenario.send(e.WorkerFailed, workers[1], 1, later)
    assert blamed(scenario) == nodes
    assert status_of(scenario.coordinator, 0.0).failed.rank == cause


def test_a_rank_that_has_timed_out_is_not_absent():
    """It reports its error while its agent inspects it, and is in no collective afterwards."""
    scenario = Scenario(3).run("a", "b", "c").warm()
    workers = [scenario.rank(rank) for rank in range(3)]
    for rank in (1, 0):
        scenario.send(e.WorkerFailed, workers[rank], 1, TIMED_OUT)
    for rank in (0, 2):
        scenario.send(RankAbsent, workers[rank], 1, LOAD)
    assert blamed(scenario) == ["c"]


def test_mismatched_collectives_end_a_generation_in_its_first_steps():
    scenario = Scenario(2).run("a", "b").warm()
    waits(scenario, 0, operation="barrier", hang_timeout=600.0)
    waits(scenario, 1, hang_timeout=600.0)
    assert scenario.generation == 2
    assert [kept.nodes for kept in scenario.all(KeepStacks)] == [("a", "b")]


@pytest.mark.parametrize("fields", [{"timeout": 30.0}, {"stopped": True}], ids=["a short timeout", "a stopped rank"])
def test_other_early_reports_cause_one_warning_and_no_restart(fields):
    scenario = Scenario(1).run("a").warm()
    for _ in range(3):
        idle(scenario, 0, hang_timeout=600.0, **fields)
        scenario.send(RankActive, scenario.rank(0), 1)
    assert (scenario.generation, scenario.logged().count(LOAD)) == (1, 1)
    idle(scenario, 0, 600.0, hang_timeout=600.0, **fields)
    assert scenario.generation == 2
