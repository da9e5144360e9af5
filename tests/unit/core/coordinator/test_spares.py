"""Spares are prepared without slowing down the ranks, and planned changes don't wait for that consideration."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.decisions.spares import (
    CHECK_SECONDS,
    SECONDS_AFTER_FIRST_STEP,
    SECONDS_WITHOUT_STEPS,
)
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.scenario import CLOSED, OUT_OF_MEMORY, SIGKILL, Scenario


def make_first_step(scenario: Scenario) -> None:
    scenario.send(e.FirstStep, scenario.generation)


@pytest.mark.parametrize(
    ("cpus", "cpus_per_rank", "spares", "at_once"),
    [(5, 1, "auto", 2), (4, 1, "auto", 0), (4, 0.5, "auto", 0), (8, 4, "auto", 0), (4, 1, 1, 1), (64, 1, 0, 0)],
)
def test_spares_start_at_once_if_the_node_has_idle_cpus_for_them(cpus, cpus_per_rank, spares, at_once):
    scenario = Scenario(2, cpus=cpus, spares=spares, resources_per_worker={"CPU": cpus_per_rank}).run("a", "a")
    assert len(scenario.due()) == at_once


def test_a_busy_node_delays_only_its_own_spares():
    scenario = Scenario(3, cpus=4).run("busy", "busy", "idle")
    (spare,) = scenario.due()
    assert scenario.starts[spare].node == "idle"
    scenario.start()
    assert scenario.all(c.ImportEarly) == []

    make_first_step(scenario)
    assert [command.worker for command in scenario.all(c.ImportEarly)] == [spare]
    assert scenario.due() == []
    scenario.wait_for_spares()
    assert [scenario.starts[spare].node for spare in scenario.due()] == ["busy", "busy"]


def test_one_message_says_when_all_spares_have_imported_the_libraries():
    def count_messages() -> int:
        return sum("spares are ready" in log.text for log in scenario.all(c.Log))

    scenario = Scenario(2, cpus=8).run("a", "a")
    scenario.start()
    make_first_step(scenario)
    for command in scenario.all(c.ImportEarly):
        assert count_messages() == 0
        scenario.send(e.WorkerReady, command.worker, 1234)
    assert count_messages() == 1


def test_on_a_busy_node_spares_start_when_the_ranks_have_trained_for_a_while():
    scenario = Scenario(2, cpus=4).run("a", "a")
    scenario.wait(SECONDS_WITHOUT_STEPS - 1)
    make_first_step(scenario)
    scenario.wait(SECONDS_AFTER_FIRST_STEP - 1)
    assert scenario.due() == []
    scenario.wait(2)
    assert len(scenario.due()) == 2


def test_a_program_without_visible_steps_gets_spares_too():
    scenario = Scenario(2).run("a", "a")
    scenario.wait(SECONDS_WITHOUT_STEPS + 1)
    assert len(scenario.due()) == 2


def test_after_a_recovery_spares_wait_again():
    scenario = Scenario(2).run("a", "a")
    make_first_step(scenario)
    scenario.lose(scenario.rank(1))
    scenario.start()  # No spare was ready, so the recovery starts its own workers.
    scenario.join()
    assert scenario.generation == 2

    scenario.wait(SECONDS_WITHOUT_STEPS - 1)
    assert scenario.due() == []
    make_first_step(scenario)
    scenario.wait_for_spares()
    assert len(scenario.due()) == 2


@pytest.mark.parametrize(
    ("cpus", "cpus_per_rank", "at_a_time"), [(2, 1, 1), (4, 1, 1), (6, 1, 2), (8, 1, 4), (8, 2, 1)]
)
def test_a_node_starts_as_many_spares_as_it_has_idle_cpus(cpus, cpus_per_rank, at_a_time):
    scenario = Scenario(4, cpus=cpus, resources_per_worker={"CPU": cpus_per_rank}).run("a", "a", "a", "a")
    scenario.wait_for_spares()
    for _ in range(4 // at_a_time):
        scenario.wait(10)
        assert len(scenario.due()) == at_a_time
        scenario.start()
    scenario.wait(30)
    assert scenario.due() == []
    events = len(scenario.decisions)
    scenario.wait(60)
    assert len(scenario.decisions) == events, "the coordinator stops checking when all spares are ready"


def test_a_spare_imports_the_libraries_before_the_next_spare_starts():
    scenario = Scenario(4, cpus=2).run("a", "a", "b", "b")
    make_first_step(scenario)
    scenario.wait_for_spares()
    first_spares = scenario.due()
    assert [scenario.starts[spare].node for spare in first_spares] == ["a", "b"]

    scenario.start()
    scenario.wait(10)
    assert [command.worker for command in scenario.all(c.ImportEarly)] == first_spares
    assert scenario.due() == []
    scenario.get_ready(*first_spares)
    scenario.wait(2 * CHECK_SECONDS)
    assert len(scenario.due()) == 2


def test_spares_that_started_during_a_long_setup_import_late_and_one_at_a_time():
    scenario = Scenario(2, cpus=2).run("a", "a")
    for _ in range(2):
        scenario.warm()
    make_first_step(scenario)
    scenario.wait(SECONDS_AFTER_FIRST_STEP - 1)
    assert scenario.all(c.ImportEarly) == []

    scenario.wait(10)
    (command,) = scenario.all(c.ImportEarly)
    scenario.get_ready(command.worker)
    scenario.wait(2 * CHECK_SECONDS)
    assert len(scenario.all(c.ImportEarly)) == 2


def test_a_spare_that_cannot_start_does_not_block_the_others():
    scenario = Scenario(2, cpus=2).run("a", "a")
    scenario.wait_for_spares()
    (first,) = scenario.due()
    bad_bundle = scenario.starts[first].bundle
    for _ in range(100):
        for spare in scenario.due():
            if scenario.starts[spare].bundle == bad_bundle:
                scenario.lose(spare)
            else:
                scenario.start(spare)
        scenario.wait(1)
    bundles = [command.bundle for command in scenario.new(c.StartWorker)]
    assert bundles.count(1 - bad_bundle) == 1
    assert bundles.count(bad_bundle) < 10, "the failing slot keeps its backoff"


def preparing(change, *, cpus, max_restarts):
    """Return a run on the nodes a and b that has just learned of a planned change, "growth" or "drain"."""
    scenario = Scenario((2, 4), cpus=cpus, max_restarts=max_restarts, timeouts={"min_generation_age": 0})
    scenario.place(1, "a", "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.wait(3)
    scenario.join()
    if change == "growth":
        scenario.place(3, "c")
        scenario.start()
    else:
        scenario.send(e.NodeDraining, "b")
    return scenario


@pytest.mark.parametrize("change", ["growth", "drain"])
@pytest.mark.parametrize("max_restarts", [0, 3])
def test_a_planned_change_starts_all_spares_at_once(change, max_restarts):
    scenario = preparing(change, cpus=2, max_restarts=max_restarts)
    assert [scenario.starts[spare].node for spare in scenario.due()].count("a") == 2
    assert "keep training" in scenario.logged()
    scenario.start()
    scenario.wait(3)
    assert scenario.phase is not Phase.RUNNING or scenario.coordinator.generation.exit_request


def test_a_run_that_cannot_restart_keeps_no_spares_of_a_dropped_plan():
    scenario = preparing("growth", cpus=8, max_restarts=0)
    spares = set(scenario.due())
    scenario.send(e.NodeLost, "c")
    assert scenario.phase is Phase.RUNNING
    assert spares
    assert spares <= scenario.killed()


@pytest.mark.parametrize("killer", ["Ray", "kernel"])
@pytest.mark.parametrize("victim", ["rank", "spare"])
def test_after_a_kill_for_lack_of_memory_no_spare_waits_beside_a_rank(killer, victim):
    scenario = Scenario(2, cpus=8).run("a", "b").warm()
    worker = scenario.rank(0) if victim == "rank" else scenario.spare_of(0)
    other_spare = scenario.spare_of(1)
    if killer == "Ray":
        scenario.lose(worker, Ending(EndKind.NODE_OUT_OF_MEMORY))
    else:
        scenario.send(e.MemoryExhausted, "a")
        scenario.lose(worker)
    assert other_spare in scenario.killed()

    if victim == "spare":
        scenario.wait(100)
        assert (scenario.generation, scenario.due()) == (1, [])
        scenario.lose(scenario.rank(1))
    scenario.start()
    scenario.join()
    make_first_step(scenario)
    scenario.wait(100)
    assert (scenario.phase, scenario.generation, scenario.due()) == (Phase.RUNNING, 2, [])


@pytest.mark.parametrize(("spares", "count"), [("auto", 0), (1, 1)])
def test_by_default_a_run_that_cannot_restart_risks_no_memory_for_spares(spares, count):
    assert len(Scenario((2, 4), cpus=8, max_restarts=0, spares=spares).run("a", "a").due()) == count


def test_the_spares_of_a_growth_do_not_end_a_run_that_has_trained_since_a_drain():
    scenario = preparing("drain", cpus=8, max_restarts=0)
    scenario.send(e.NodeLost, "b")
    scenario.start()
    scenario.wait(20)
    scenario.join()
    scenario.send(e.StepReached, 1, scenario.generation)
    scenario.wait(7200)
    scenario.send(e.StepReached, 5000, scenario.generation)
    scenario.place(max(scenario.witness.groups), "c")
    scenario.start()
    assert scenario.coordinator.generation.plan is not None

    scenario.lose(scenario.rank(0), OUT_OF_MEMORY)
    scenario.start()
    scenario.wait(20)
    assert scenario.generation == 3


@pytest.mark.parametrize("change", ["growth", "drain"])
@pytest.mark.parametrize("first_sign", [OUT_OF_MEMORY, SIGKILL, CLOSED], ids=["Ray", "kernel", "peer"])
def test_the_spares_of_a_planned_change_do_not_end_a_run_that_cannot_restart(change, first_sign):
    scenario = preparing(change, cpus=8, max_restarts=0)

    scenario.lose(scenario.rank(0), first_sign)

    scenario.start()
    scenario.wait(20)
    scenario.join()
    assert (scenario.phase, scenario.generation) == (Phase.RUNNING, 2)

    scenario.lose(scenario.rank(0), first_sign)
    scenario.wait(20)
    assert scenario.finish.outcome is c.Outcome.FAILED, "a later failure counts as usual"
