"""Which match replaces `{latest:GLOB}` in each generation."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import FindLatest, UseLatest
from raylaunch._internal.core.protocol.events import LatestFound, Match
from tests.helpers.scenario import Story

NEWEST, OLDER, OLDEST = (Match(f"out/step-{step}", step) for step in (30, 20, 10))
ALL = NEWEST, OLDER, OLDEST


@pytest.fixture
def story() -> Story:
    return Story(2, latest=("out/step-*",), max_restarts=-1).run("a", "a")


def choose(story: Story, *matches: Match) -> str | None:
    """Return the path that the live generation gets."""
    assert story.all(FindLatest)[-1].generation == story.generation
    story.mark()
    story.send(LatestFound, story.generation, (matches,))
    (command,) = story.new(UseLatest)
    return command.paths[0]


def form_next(story: Story) -> None:
    story.start()
    story.wait(31)  # the longest backoff
    story.join()


def fail_with(story: Story, *matches: Match, steps: bool = False) -> str | None:
    """Let the live generation get a path and fail, and form the next one. Return the path."""
    path = choose(story, *matches)
    if steps:
        story.send(e.FirstStep, story.generation)
    story.fail(0)
    form_next(story)
    return path


def warnings(story: Story) -> list[str]:
    return [log.text for log in story.all(c.Log) if log.level is c.Level.WARNING and "out/step-" in log.text]


def test_the_lookup_waits_for_all_ranks():
    story = Story(2, latest=("out/step-*",))
    story.place(1, "a", "b")
    story.start()
    story.send(e.WorkerJoined, story.rank(0), 1)
    assert not story.all(FindLatest)
    story.send(e.WorkerJoined, story.rank(1), 1)
    assert story.all(FindLatest)


def test_two_failures_before_the_first_step_go_back_by_one_match_once(story):
    assert [fail_with(story, *ALL) for _ in range(6)] == [NEWEST.path] * 2 + [OLDER.path] * 4
    (warning,) = warnings(story)
    assert NEWEST.path in warning
    assert OLDER.path in warning


def test_a_step_shows_that_the_match_is_whole(story):
    assert {fail_with(story, *ALL, steps=steps) for steps in (False, True, False, True, True, False)} == {NEWEST.path}


def test_failures_with_different_matches_do_not_add_up(story):
    """The program saves, but its steps can't be seen."""
    assert [fail_with(story, *ALL[first:]) for first in (2, 1, 0)] == [OLDEST.path, OLDER.path, NEWEST.path]


def test_a_skipped_match_is_used_again_when_it_has_been_saved_again(story):
    fail_with(story, *ALL)
    fail_with(story, *ALL)
    assert [fail_with(story, *ALL, steps=True) for _ in range(2)] == [OLDER.path] * 2
    assert choose(story, Match(NEWEST.path, 99), OLDER) == NEWEST.path


def test_a_later_half_written_match_is_skipped_too(story):
    assert [fail_with(story, OLDER, OLDEST) for _ in range(3)][-1] == OLDEST.path
    later = Match("out/step-40", 40)
    assert [fail_with(story, later, *ALL) for _ in range(3)] == [later.path, later.path, NEWEST.path]


def test_the_only_match_is_never_dropped(story):
    assert {fail_with(story, NEWEST) for _ in range(4)} == {NEWEST.path}
    assert len(warnings(story)) == 1


def test_only_a_match_that_has_vanished_is_a_reason_to_warn(story):
    assert [fail_with(story) for _ in range(3)] == [None] * 3
    fail_with(story, NEWEST)
    assert not warnings(story)
    assert choose(story) is None
    assert NEWEST.path in warnings(story)[0]


def test_generations_that_never_got_the_match_do_not_count(story):
    fail_with(story, *ALL)
    story.fail(0)
    story.send(LatestFound, story.generation, (ALL,))  # late
    form_next(story)
    assert choose(story, *ALL) == NEWEST.path


def test_lost_nodes_do_not_count():
    story = Story(2, latest=("out/step-*",)).run("a", "b")
    for lost, replacement in ("bc", "cd"):
        choose(story, *ALL)
        story.send(e.NodeLost, lost)
        story.move(1, 1, replacement)
        story.wait(1)
        form_next(story)
    assert choose(story, *ALL) == NEWEST.path
