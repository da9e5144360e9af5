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
from tests.helpers.scenario import Story


def make_first_step(story: Story) -> None:
    story.send(e.FirstStep, story.generation)


@pytest.mark.parametrize(
    ("cpus", "cpus_per_rank", "spares", "at_once"),
    [(5, 1, "auto", 2), (4, 1, "auto", 0), (4, 0.5, "auto", 0), (8, 4, "auto", 0), (4, 1, 1, 1), (64, 1, 0, 0)],
)
def test_spares_start_at_once_if_the_node_has_idle_cpus_for_them(cpus, cpus_per_rank, spares, at_once):
    story = Story(2, cpus=cpus, spares=spares, resources_per_worker={"CPU": cpus_per_rank}).run("a", "a")
    assert len(story.due()) == at_once


def test_a_busy_node_delays_only_its_own_spares():
    story = Story(3, cpus=4).run("busy", "busy", "idle")
    (spare,) = story.due()
    assert story.starts[spare].node == "idle"
    story.start()
    assert story.all(c.ImportEarly) == []

    make_first_step(story)
    assert [command.worker for command in story.all(c.ImportEarly)] == [spare]
    assert story.due() == []
    story.wait_for_spares()
    assert [story.starts[spare].node for spare in story.due()] == ["busy", "busy"]


def test_on_a_busy_node_spares_start_when_the_ranks_have_trained_for_a_while():
    story = Story(2, cpus=4).run("a", "a")
    story.wait(SECONDS_WITHOUT_STEPS - 1)
    make_first_step(story)
    story.wait(SECONDS_AFTER_FIRST_STEP - 1)
    assert story.due() == []
    story.wait(2)
    assert len(story.due()) == 2


def test_a_program_without_visible_steps_gets_spares_too():
    story = Story(2).run("a", "a")
    story.wait(SECONDS_WITHOUT_STEPS + 1)
    assert len(story.due()) == 2


def test_after_a_recovery_spares_wait_again():
    story = Story(2).run("a", "a")
    make_first_step(story)
    story.lose(story.rank(1))
    story.start()  # No spare was ready, so the recovery starts its own workers.
    story.join()
    assert story.generation == 2

    story.wait(SECONDS_WITHOUT_STEPS - 1)
    assert story.due() == []
    make_first_step(story)
    story.wait_for_spares()
    assert len(story.due()) == 2


@pytest.mark.parametrize(
    ("cpus", "cpus_per_rank", "at_a_time"), [(2, 1, 1), (4, 1, 1), (6, 1, 2), (8, 1, 4), (8, 2, 1)]
)
def test_a_node_starts_as_many_spares_as_it_has_idle_cpus(cpus, cpus_per_rank, at_a_time):
    story = Story(4, cpus=cpus, resources_per_worker={"CPU": cpus_per_rank}).run("a", "a", "a", "a")
    story.wait_for_spares()
    for _ in range(4 // at_a_time):
        story.wait(10)
        assert len(story.due()) == at_a_time
        story.start()
    story.wait(30)
    assert story.due() == []
    events = len(story.decisions)
    story.wait(60)
    assert len(story.decisions) == events, "the coordinator stops checking when all spares are ready"


def test_a_spare_imports_the_libraries_before_the_next_spare_starts():
    story = Story(4, cpus=2).run("a", "a", "b", "b")
    make_first_step(story)
    story.wait_for_spares()
    first_spares = story.due()
    assert [story.starts[spare].node for spare in first_spares] == ["a", "b"]

    story.start()
    story.wait(10)
    assert [command.worker for command in story.all(c.ImportEarly)] == first_spares
    assert story.due() == []
    story.get_ready(*first_spares)
    story.wait(2 * CHECK_SECONDS)
    assert len(story.due()) == 2


def test_spares_that_started_during_a_long_setup_import_late_and_one_at_a_time():
    story = Story(2, cpus=2).run("a", "a")
    for _ in range(2):
        story.warm()
    make_first_step(story)
    story.wait(SECONDS_AFTER_FIRST_STEP - 1)
    assert story.all(c.ImportEarly) == []

    story.wait(10)
    (command,) = story.all(c.ImportEarly)
    story.get_ready(command.worker)
    story.wait(2 * CHECK_SECONDS)
    assert len(story.all(c.ImportEarly)) == 2


def test_a_spare_that_cannot_start_does_not_block_the_others():
    story = Story(2, cpus=2).run("a", "a")
    story.wait_for_spares()
    (first,) = story.due()
    bad_bundle = story.starts[first].bundle
    for _ in range(100):
        for spare in story.due():
            if story.starts[spare].bundle == bad_bundle:
                story.lose(spare)
            else:
                story.start(spare)
        story.wait(1)
    bundles = [command.bundle for command in story.new(c.StartWorker)]
    assert bundles.count(1 - bad_bundle) == 1
    assert bundles.count(bad_bundle) < 10, "the failing slot keeps its backoff"


@pytest.mark.parametrize("change", ["growth", "drain"])
def test_a_planned_change_starts_all_spares_at_once(change):
    story = Story((2, 4), cpus=2, timeouts={"min_generation_age": 0})
    story.place(1, "a", "a")
    story.place(2, "b")
    story.start()
    story.wait(3)
    story.join()
    if change == "growth":
        story.place(3, "c")
        story.start()
    else:
        story.send(e.NodeDraining, "b")
    assert [story.starts[spare].node for spare in story.due()].count("a") == 2
    story.start()
    story.wait(3)
    assert story.phase is not Phase.RUNNING or story.coordinator.generation.exit_request
