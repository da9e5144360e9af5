"""When spares import the program's libraries, and which of them can be promoted afterwards."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.plugins.early_imports.events import VariableChanged
from raylaunch.errors import Ending, EndKind
from tests.helpers.scenario import SIGKILL, Story


def training(*nodes: str, **spec) -> Story:
    """Return a run with ready spares, before its first step."""
    story = Story(len(nodes), **spec)
    story.place(1, *nodes)
    story.start()
    story.join()
    story.wait_for_spares()
    story.start()
    return story


def imported(story: Story, *pinned: str) -> list[int]:
    """Make the first step, and let the spares import."""
    story.mark()
    story.send(e.FirstStep, story.generation)
    story.wait_for_spares()
    spares = [command.worker for command in story.new(c.ImportEarly)]
    for spare in spares:
        story.send(e.WorkerReady, spare, 20_000 + spare, pinned)
    return spares


def promoted(story: Story) -> list[int]:
    return [story.rank(rank) for rank in range(story.coordinator.generation.world_size)]


def test_spares_import_once_after_the_first_step():
    story = training("a", "a")
    assert not story.all(c.ImportEarly)
    spares = imported(story, "rank")
    assert [command.rank for command in story.all(c.ImportEarly)] == [0, 1]
    story.send(e.WorkerLost, story.rank(1), SIGKILL)
    assert promoted(story) == spares


def test_a_recovery_waits_for_spares_that_are_importing():
    story = training("a", "a")
    story.send(e.FirstStep, 1)
    story.wait_for_spares()
    story.send(e.WorkerLost, story.rank(1), SIGKILL)
    assert story.coordinator.phase is Phase.RENDEZVOUS
    for command in story.all(c.ImportEarly):
        story.send(e.WorkerReady, command.worker, 20_000)
    assert story.coordinator.phase is Phase.FORMING


@pytest.mark.parametrize(("pinned", "kept"), [("local_rank", True), ("rank", False)])
def test_a_spare_whose_rank_changes_is_replaced(pinned, kept):
    story = Story((1, 2))
    story.place(1, "a")
    story.place(2, "b")
    story.start()
    story.join()
    story.wait_for_spares()
    story.start()
    _, spare = imported(story, pinned)
    story.send(e.NodeLost, "a")
    for ping in story.all(c.PingWorkers):
        story.answer(*ping.workers)
    story.wait(0.5)
    story.start()
    assert story.generation == 2
    assert (promoted(story) == [spare]) == kept


def test_a_failed_import_is_reported_and_not_repeated():
    story = training("a")
    story.send(e.FirstStep, 1)
    story.wait_for_spares()
    (command,) = story.all(c.ImportEarly)
    story.send(e.WorkerFailed, command.worker, 0, Ending(EndKind.CANNOT_WORK, message="importing lib raised"))
    assert "importing lib raised" in story.all(c.Log)[-1].text
    story.wait(1)
    story.start()
    assert story.all(c.ImportEarly) == [command]
    story.send(e.WorkerLost, story.rank(0), SIGKILL)
    assert (story.generation, story.coordinator.run.restarts.total) == (2, 1)
    story.join()
    story.send(e.FirstStep, 2)
    story.warm()
    again = story.all(c.ImportEarly)[-1]
    assert again != command
    story.send(e.WorkerFailed, again.worker, 0, Ending(EndKind.CANNOT_WORK, message="importing lib raised"))
    assert sum("importing lib raised" in log.text for log in story.all(c.Log)) == 1


def test_an_import_that_hangs_costs_no_restart():
    story = training("a")
    story.send(e.FirstStep, 1)
    story.wait_for_spares()
    story.send(e.WorkerLost, story.rank(0), SIGKILL)
    story.wait(story.spec.timeouts.start * 0.6)
    story.start()
    assert (story.generation, story.coordinator.run.restarts.total) == (2, 1)


@pytest.mark.parametrize("has_joined", [False, True])
def test_a_changed_variable_starts_the_generation_again_without_a_restart(has_joined):
    story = training("a", "a", max_restarts=1)
    imported(story)
    story.send(e.WorkerLost, story.rank(1), SIGKILL)
    if has_joined:
        story.join()
    stale_ranks = promoted(story)

    for _ in stale_ranks:
        story.send(VariableChanged, generation=2, name="HF_HOME")
    story.start()
    story.join()

    assert story.killed().issuperset(stale_ranks)
    finish = story.succeed()
    assert (finish.generation, finish.restarts) == (3, 1)
