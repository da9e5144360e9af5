"""What a run has cost: recoveries, repeated steps, goodput."""

from __future__ import annotations

import pytest
from story_driver import Story

from raylaunch.coordinator import commands as c
from raylaunch.coordinator import events as e
from raylaunch.coordinator.run_status import status_of


def test_repeated_steps_lower_the_goodput():
    story = Story(1, spares=0).run("a")
    for first, last in ((0, 100), (80, 90), (80, 200)):  # the checkpoint is at step 80, and a step takes a second
        story.wait(last - first)
        story.send(e.StepReached, last, story.generation, 200, first, float(last - first))
        if last < 200:
            story.fail(0)
            story.wait(2)
            story.start()
            story.join()
    costs = story.succeed().costs
    assert costs.seconds == story.now
    assert (costs.recoveries, costs.recovery_seconds) == (2, pytest.approx(4))
    assert costs.repeated_steps == 10 + 20
    assert costs.goodput == pytest.approx(200 / story.now)


def test_without_steps_there_is_no_goodput():
    assert Story(1).run("a").succeed().costs.goodput is None


@pytest.mark.parametrize("end", ["success", "failure", "stop"])
def test_every_run_ends_with_its_costs(end):
    story = Story(1, max_restarts=1).run("a")
    story.fail(0)
    story.start()
    story.join()
    if end == "success":
        story.succeed()
    elif end == "failure":
        story.fail(0)
        story.wait(60)
    else:
        story.send(e.StopRequested, "Ctrl-C")
        story.wait(60)
    assert "1 recovery cost" in story.all(c.Log)[-1].text
    if end != "success":  # `raylaunch status` still says why
        assert {"failure": "no such column", "stop": "Ctrl-C"}[end] in status_of(story.coordinator, 0).messages[-1].text
