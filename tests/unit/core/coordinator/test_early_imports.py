"""When spares import the program's libraries, and which of them can be promoted afterwards."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.scenario import SIGKILL, Scenario


def training(*nodes: str, **spec) -> Scenario:
    """Return a run with ready spares, before its first step."""
    scenario = Scenario(len(nodes), **spec)
    scenario.place(1, *nodes)
    scenario.start()
    scenario.join()
    scenario.wait_for_spares()
    scenario.start()
    return scenario


def imported(scenario: Scenario, *pinned: str) -> list[int]:
    """Make the first step, and let the spares import."""
    scenario.mark()
    scenario.send(e.FirstStep, scenario.generation)
    scenario.wait_for_spares()
    spares = [command.worker for command in scenario.new(c.ImportEarly)]
    for spare in spares:
        scenario.send(e.WorkerReady, spare, 20_000 + spare, pinned)
    return spares


def promoted(scenario: Scenario) -> list[int]:
    return [scenario.rank(rank) for rank in range(scenario.coordinator.generation.world_size)]


def test_spares_import_once_after_the_first_step():
    scenario = training("a", "a")
    assert not scenario.all(c.ImportEarly)
    spares = imported(scenario, "rank")
    assert [command.rank for command in scenario.all(c.ImportEarly)] == [0, 1]
    scenario.send(e.WorkerLost, scenario.rank(1), SIGKILL)
    assert promoted(scenario) == spares


def test_a_recovery_waits_for_spares_that_are_importing():
    scenario = training("a", "a")
    scenario.send(e.FirstStep, 1)
    scenario.wait_for_spares()
    scenario.send(e.WorkerLost, scenario.rank(1), SIGKILL)
    assert scenario.coordinator.phase is Phase.RENDEZVOUS
    for command in scenario.all(c.ImportEarly):
        scenario.send(e.WorkerReady, command.worker, 20_000)
    assert scenario.coordinator.phase is Phase.FORMING


@pytest.mark.parametrize(("pinned", "kept"), [("local_rank", True), ("rank", False)])
def test_a_spare_whose_rank_changes_is_replaced(pinned, kept):
    scenario = Scenario((1, 2))
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.join()
    scenario.wait_for_spares()
    scenario.start()
    _, spare = imported(scenario, pinned)
    scenario.send(e.NodeLost, "a")
    scenario.wait(0.5)
    scenario.start()
    assert scenario.generation == 2
    assert (promoted(scenario) == [spare]) == kept


def test_a_failed_import_is_reported_once_and_the_next_spare_imports_again():
    scenario = training("a")
    scenario.send(e.FirstStep, 1)
    scenario.wait_for_spares()
    for _ in range(2):
        spare = scenario.all(c.ImportEarly)[-1].worker
        scenario.send(e.WorkerFailed, spare, 0, Ending(EndKind.CANNOT_WORK, message="importing lib raised"))
        scenario.wait(1)
        scenario.start()
    assert len(scenario.all(c.ImportEarly)) == 3
    assert sum("importing lib raised" in log.text for log in scenario.all(c.Log)) == 1


def test_an_import_that_hangs_costs_no_restart():
    scenario = training("a")
    scenario.send(e.FirstStep, 1)
    scenario.wait_for_spares()
    scenario.send(e.WorkerLost, scenario.rank(0), SIGKILL)
    scenario.wait(scenario.spec.timeouts.start * 0.6)
    scenario.start()
    assert (scenario.generation, scenario.coordinator.run.restarts.total) == (2, 1)
