"""What the coordinator does with the events of a `State`: seeds, paths and pauses."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.core.protocol.events import StateAction
from tests.helpers.scenario import SIGABRT, Scenario


def restart_after(scenario, *actions):
    """Let a rank die after these actions of its State, and return an assignment of the next generation."""
    scenario.warm()
    for action in actions:
        scenario.send(e.StateUsed, scenario.generation, action, "/run")
    scenario.lose(scenario.rank(0))
    scenario.wait(30)
    scenario.join()
    return scenario.assignment(1)


def test_seeds_repeat_only_after_a_loop_and_paths_are_passed_on():
    scenario = Scenario(2, max_restarts=-1).run("a", "a")
    first = scenario.assignment(1)
    second = restart_after(scenario, StateAction.OPENED)
    third = restart_after(scenario, StateAction.BEGAN)
    fourth = restart_after(scenario, StateAction.BEGAN, StateAction.COMPLETED)
    assert first.seed != second.seed == third.seed == fourth.seed
    assert [one.interrupted_path for one in (second, third, fourth)] == ["", "/run", ""]
    assert fourth.state_paths == ("/run",)


@pytest.mark.parametrize("crashes", [False, True])
def test_a_pause_stops_the_run_however_the_ranks_exit(crashes):
    scenario = Scenario(2).run("a", "b")
    scenario.asks = True
    for worker in (scenario.rank(0), scenario.rank(1)):
        scenario.send(e.StateUsed, 1, StateAction.PAUSED)
        assert scenario.phase is Phase.STOPPING
        if crashes:
            scenario.lose(worker, SIGABRT)
        else:
            scenario.send(e.WorkerReturned, worker, 1)
            scenario.send(e.ResultCollected, worker, 1)
    assert (scenario.finish.outcome, scenario.finish.is_paused, scenario.finish.restart_count) == (
        Outcome.STOPPED,
        True,
        0,
    )


def test_a_pause_holds_if_a_failure_has_overtaken_it():
    scenario = Scenario(2).run("a", "b")
    scenario.lose(scenario.rank(1))
    scenario.send(e.StateUsed, 1, StateAction.PAUSED)
    assert scenario.finish.is_paused


def test_a_pause_does_not_replace_the_users_stop():
    scenario = Scenario(2).run("a", "b")
    scenario.send(e.StopRequested, "enough")
    scenario.send(e.StateUsed, 1, StateAction.PAUSED)
    scenario.wait(scenario.spec.stop_limits.exit_seconds + 1)
    assert not scenario.finish.is_paused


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
    "is killed between two phases": ([train("/a"), train("/b")], None),
    "fails after the loop": ([train("/a"), ""], None),
    "skips a phase that it has left": ([f"began /a, {train('/b')}", ""], None),
    "leaves its last loop": (["began /a", "opened /a, began /a"], None),
    "peeks": (["began /a", "opened /a"], None),
    "has no path": (["began 1", train("1")], None),
    "needs no second attempt": (["began /large, began /small", train("/large")], None),
    "needs no second call": (["raised /a, began /a-2-error", f"{train('/a/fit')}, completed /a"], None),
}


def announce(scenario, generation, use):
    """Send one use of a State, such as "began /a". A number stands for a State without a path."""
    action, name = use.split()
    identity = {"number": int(name)} if name.isdigit() else {"path": name}
    scenario.send(e.StateUsed, generation, StateAction(action), **identity)


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_run_succeeds_only_if_its_interrupted_trainings_were_opened_again(program):
    generations, missing = PROGRAMS[program]
    scenario = Scenario(2, max_restarts=-1).run("a", "a")
    for index, uses in enumerate(generations):
        if index:
            restart_after(scenario)
        for use in filter(None, uses.split(", ")):
            announce(scenario, scenario.generation, use)
    finish = scenario.succeed()
    assert finish.outcome is (Outcome.FAILED if missing else Outcome.SUCCEEDED)
    assert not missing or missing in finish.reason


@pytest.mark.parametrize("program", PROGRAMS)
def test_an_announcement_counts_although_it_arrives_after_the_next_promotion(program):
    """The first generation's last announcement is late, so the second generation's assignments can't reflect it."""
    (first_uses, *later_generations), missing = PROGRAMS[program]
    *punctual_uses, late_use = first_uses.split(", ")
    scenario = Scenario(2, max_restarts=-1).run("a", "a")
    for use in punctual_uses:
        announce(scenario, generation=1, use=use)
    for index, uses in enumerate(later_generations):
        restart_after(scenario)
        if index == 0:
            announce(scenario, generation=1, use=late_use)
        for use in filter(None, uses.split(", ")):
            announce(scenario, scenario.generation, use)
    finish = scenario.succeed()
    assert finish.outcome is (Outcome.FAILED if missing else Outcome.SUCCEEDED)
    assert not missing or missing in finish.reason


@pytest.mark.parametrize("succeeds", [False, True])
def test_only_a_successful_run_cleans_the_directories_of_all_generations(succeeds):
    scenario = Scenario(2, max_restarts=-1).run("a", "a")
    restart_after(scenario, StateAction.REQUESTED_CLEANUP)
    scenario.send(e.StateUsed, scenario.generation, StateAction.REQUESTED_CLEANUP, "/other")
    if succeeds:
        for worker in (scenario.rank(0), scenario.rank(1)):
            scenario.send(e.WorkerReturned, worker, scenario.generation)
            scenario.send(e.ResultCollected, worker, scenario.generation)
    else:
        scenario.send(e.StopRequested, "enough")
        scenario.wait(scenario.spec.stop_limits.exit_seconds + 1)
    paths = [directory.path for directory in scenario.finish.directories_to_clean]
    assert paths == (["/run", "/other"] if succeeds else [])
