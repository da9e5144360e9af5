"""What the coordinator does with the events of a `State`: seeds, paths and pauses."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.core.protocol.events import StateAction
from tests.helpers.scenario import SIGABRT, Story


def restart_after(story, *actions):
    """Let a rank die after these actions of its State, and return an assignment of the next generation."""
    story.warm()
    for action in actions:
        story.send(e.StateUsed, story.generation, action, "/run")
    story.lose(story.rank(0))
    story.wait(30)
    story.join()
    return story.assignment(1)


def test_seeds_repeat_only_after_a_loop_and_paths_are_passed_on():
    story = Story(2, max_restarts=-1).run("a", "a")
    first = story.assignment(1)
    second = restart_after(story, StateAction.OPENED)
    third = restart_after(story, StateAction.BEGAN)
    fourth = restart_after(story, StateAction.BEGAN, StateAction.COMPLETED)
    assert first.seed != second.seed == third.seed == fourth.seed
    assert [one.interrupted_path for one in (second, third, fourth)] == ["", "/run", ""]
    assert fourth.state_paths == ("/run",)


@pytest.mark.parametrize("crashes", [False, True])
def test_a_pause_stops_the_run_however_the_ranks_exit(crashes):
    story = Story(2).run("a", "b")
    story.asks = True
    for worker in (story.rank(0), story.rank(1)):
        story.send(e.StateUsed, 1, StateAction.PAUSED)
        assert story.phase is Phase.STOPPING
        if crashes:
            story.lose(worker, SIGABRT)
        else:
            story.send(e.WorkerReturned, worker, 1)
            story.send(e.ResultCollected, worker, 1)
    assert (story.finish.outcome, story.finish.is_paused, story.finish.restarts) == (Outcome.STOPPED, True, 0)


def test_a_pause_holds_if_a_failure_has_overtaken_it():
    story = Story(2).run("a", "b")
    story.lose(story.rank(1))
    story.send(e.StateUsed, 1, StateAction.PAUSED)
    assert story.finish.is_paused


def test_a_pause_does_not_replace_the_users_stop():
    story = Story(2).run("a", "b")
    story.send(e.StopRequested, "enough")
    story.send(e.StateUsed, 1, StateAction.PAUSED)
    story.wait(story.spec.stop_seconds + 1)
    assert not story.finish.is_paused


def train(name):
    return f"opened {name}, began {name}, completed {name}"


#: What each generation does until it is killed or returns, and the training that the run misses in the end.
PROGRAMS = {
    "skips a fold": ([f"{train('/a')}, began /a-2", train("/a")], "/a-2"),
    "skips a fold of a fallback": (
        ["fell_back /a, completed /a, fell_back /a-2", "fell_back /a, completed /a"],
        "/a-2",
    ),
    "skips a fold after an exception": ([f"{train('/a')}, began /a-2, raised /a", train("/a")], "/a-2"),
    "skips a fold, and is killed again": ([f"{train('/a')}, began /a-2", "began /a", train("/a")], "/a-2"),
    "skips a State without a path": ([f"{train('1')}, began 2", train("1")], "number 2"),
    "repeats all": ([f"{train('/a')}, began /a-2", f"{train('/a')}, {train('/a-2')}"], None),
    "skips a finished phase": ([f"{train('/a')}, began /b", train("/b")], None),
    "fails after the loop": ([train("/a"), ""], None),
    "skips a phase that it has left": ([f"began /a, {train('/b')}", ""], None),
    "leaves its last loop": (["began /a", "opened /a, began /a"], None),
    "peeks": (["began /a", "opened /a"], None),
    "has no path": (["began 1", train("1")], None),
    "needs no second attempt": (["began /large, began /small", train("/large")], None),
    "needs no second call": (["raised /a, began /a-2-error", f"{train('/a/fit')}, completed /a"], None),
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_run_succeeds_only_if_its_interrupted_trainings_were_opened_again(program):
    generations, missing = PROGRAMS[program]
    story = Story(2, max_restarts=-1).run("a", "a")
    for index, uses in enumerate(generations):
        if index:
            restart_after(story)
        for use in filter(None, uses.split(", ")):
            action, name = use.split()
            identity = {"number": int(name)} if name.isdigit() else {"path": name}
            story.send(e.StateUsed, story.generation, StateAction(action), **identity)
    finish = story.succeed()
    assert finish.outcome is (Outcome.FAILED if missing else Outcome.SUCCEEDED)
    assert not missing or missing in finish.reason


@pytest.mark.parametrize("succeeds", [False, True])
def test_only_a_successful_run_cleans_the_directories_of_all_generations(succeeds):
    story = Story(2, max_restarts=-1).run("a", "a")
    restart_after(story, StateAction.BORROWED)
    story.send(e.StateUsed, story.generation, StateAction.BORROWED, "/other")
    if succeeds:
        for worker in (story.rank(0), story.rank(1)):
            story.send(e.WorkerReturned, worker, story.generation)
            story.send(e.ResultCollected, worker, story.generation)
    else:
        story.send(e.StopRequested, "enough")
        story.wait(story.spec.stop_seconds + 1)
    paths = [directory.path for directory in story.finish.directories_to_clean]
    assert paths == (["/run", "/other"] if succeeds else [])
