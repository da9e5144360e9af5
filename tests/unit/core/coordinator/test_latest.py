"""Which match replaces `{latest:GLOB}` in each generation."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import FindLatest, UseLatest
from raylaunch._internal.core.protocol.events import LatestFound, Match
from tests.helpers.scenario import Scenario

NEWEST, OLDER, OLDEST = (Match(f"out/step-{step}", step) for step in (30, 20, 10))
ALL = NEWEST, OLDER, OLDEST


@pytest.fixture
def scenario() -> Scenario:
    return Scenario(2, latest=("out/step-*",), max_restarts=-1).run("a", "a")


def choose(scenario: Scenario, *matches: Match) -> str | None:
    """Return the path that the live generation gets."""
    assert scenario.all(FindLatest)[-1].generation == scenario.generation
    scenario.mark()
    scenario.send(LatestFound, scenario.generation, (matches,))
    (command,) = scenario.new(UseLatest)
    return command.paths[0]


def form_next(scenario: Scenario) -> None:
    scenario.start()
    scenario.wait(31)  # the longest backoff
    scenario.join()


def fail_with(scenario: Scenario, *matches: Match, steps: bool = False) -> str | None:
    """Let the live generation get a path and fail, and form the next one. Return the path."""
    path = choose(scenario, *matches)
    if steps:
        scenario.send(e.FirstStep, scenario.generation)
    scenario.fail(0)
    form_next(scenario)
    return path


def warnings(scenario: Scenario) -> list[str]:
    return [log.text for log in scenario.all(c.Log) if log.level is c.Level.WARNING and "out/step-" in log.text]


def test_the_lookup_waits_for_all_ranks():
    scenario = Scenario(2, latest=("out/step-*",))
    scenario.place(1, "a", "b")
    scenario.start()
    scenario.send(e.WorkerJoined, scenario.rank(0), 1)
    assert not scenario.all(FindLatest)
    scenario.send(e.WorkerJoined, scenario.rank(1), 1)
    assert scenario.all(FindLatest)


def test_two_failures_before_the_first_step_go_back_by_one_match_once(scenario):
    assert [fail_with(scenario, *ALL) for _ in range(6)] == [NEWEST.path] * 2 + [OLDER.path] * 4
    (warning,) = warnings(scenario)
    assert NEWEST.path in warning
    assert OLDER.path in warning


def test_a_step_shows_that_the_match_is_whole(scenario):
    assert {fail_with(scenario, *ALL, steps=steps) for steps in (False, True, False, True, True, False)} == {
        NEWEST.path
    }


def test_failures_with_different_matches_do_not_add_up(scenario):
    """The program saves, but its steps can't be seen."""
    assert [fail_with(scenario, *ALL[first:]) for first in (2, 1, 0)] == [OLDEST.path, OLDER.path, NEWEST.path]


def test_a_skipped_match_is_used_again_when_it_has_been_saved_again(scenario):
    fail_with(scenario, *ALL)
    fail_with(scenario, *ALL)
    assert [fail_with(scenario, *ALL, steps=True) for _ in range(2)] == [OLDER.path] * 2
    assert choose(scenario, Match(NEWEST.path, 99), OLDER) == NEWEST.path


def test_a_later_half_written_match_is_skipped_too(scenario):
    assert [fail_with(scenario, OLDER, OLDEST) for _ in range(3)][-1] == OLDEST.path
    later = Match("out/step-40", 40)
    assert [fail_with(scenario, later, *ALL) for _ in range(3)] == [later.path, later.path, NEWEST.path]


def test_the_only_match_is_never_dropped(scenario):
    assert {fail_with(scenario, NEWEST) for _ in range(4)} == {NEWEST.path}
    assert len(warnings(scenario)) == 1


def test_only_a_match_that_has_vanished_is_a_reason_to_warn(scenario):
    assert [fail_with(scenario) for _ in range(3)] == [None] * 3
    fail_with(scenario, NEWEST)
    assert not warnings(scenario)
    assert choose(scenario) is None
    assert NEWEST.path in warnings(scenario)[0]


def test_generations_that_never_got_the_match_do_not_count(scenario):
    fail_with(scenario, *ALL)
    scenario.fail(0)
    scenario.send(LatestFound, scenario.generation, (ALL,))  # late
    form_next(scenario)
    assert choose(scenario, *ALL) == NEWEST.path


def test_lost_nodes_do_not_count():
    scenario = Scenario(2, latest=("out/step-*",)).run("a", "b")
    for lost, replacement in ("bc", "cd"):
        choose(scenario, *ALL)
        scenario.send(e.NodeLost, lost)
        scenario.move(1, 1, replacement)
        scenario.wait(1)
        form_next(scenario)
    assert choose(scenario, *ALL) == NEWEST.path


def test_a_file_that_the_run_has_written_after_the_chosen_one_is_named(scenario):
    fail_with(scenario, OLDER, Match("out/step-best", 25), steps=True)
    assert warnings(scenario) == []
    assert choose(scenario, NEWEST, Match("out/step-last", 99)) == NEWEST.path
    (warning,) = warnings(scenario)
    assert warning.startswith("out/step-last matches")
