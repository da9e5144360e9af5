"""Requests to pause, save and stop: which ranks are notified, and which acknowledgements count."""

from __future__ import annotations

from story_driver import Story

from raylaunch.coordinator import commands as c
from raylaunch.coordinator import events as e


def notices(story: Story) -> list[tuple[int, dict[str, int]]]:
    return [(notice.generation, notice.requests) for notice in story.new(c.Notify)]


def restart(story: Story) -> None:
    """Kill rank 0, and go on until the next generation is promoted."""
    generation = story.generation
    story.lose(story.rank(0))
    story.wait(5)
    story.start()
    story.wait(5)
    assert story.generation == generation + 1


def test_all_ranks_are_notified_once_of_each_request():
    story = Story().run("a", "b")
    story.send(e.CountersRaised, {"save": 2})
    story.send(e.CountersRaised, {"save": 1})  # overtaken
    for _ in range(2):
        story.send(e.CountersRaised, {"stop": 1}, 1)  # by each rank
    assert notices(story) == [(1, {"save": 2}), (1, {"save": 2, "stop": 1})]
    assert {notice.workers for notice in story.new(c.Notify)} == {(story.rank(0), story.rank(1))}


def test_an_early_request_comes_with_the_promotion():
    story = Story()
    story.send(e.CountersRaised, {"stop": 1})
    story.place(1, "a", "b")
    kinds = {type(command) for command in story.start().commands}
    assert {c.Promote, c.Notify} <= kinds
    assert notices(story) == [(1, {"stop": 1})]


def test_a_new_generation_inherits_the_pause_but_must_acknowledge_it():
    story = Story().run("a", "b").warm()
    story.send(e.CountersRaised, {"pause": 1, "save": 1})
    assert story.send(e.CountersRaised, {"paused": 1}, 1).requests["paused"] == 1
    story.mark()
    restart(story)
    assert notices(story) == [(2, {"pause": 1, "save": 1})]
    late = story.send(e.CountersRaised, {"paused": 1, "saved": 1}, 1)
    assert late.requests == {"pause": 1, "save": 1, "saved": 1}
    assert story.send(e.CountersRaised, {"paused": 1}, 2).requests["paused"] == 1


def test_a_stop_applies_only_to_its_run():
    story = Story(held=True).hold("a", "b")
    story.request()
    story.join()
    story.send(e.CountersRaised, {"stop": 1}, 1)
    story.succeed()
    story.request()
    story.send(e.CountersRaised, {"stop": 1}, 1)  # late
    story.wait(2)
    story.start()
    story.wait(5)
    assert story.generation == 2
    assert not notices(story)
