"""CUDA can't start on a node yet, as while its fabric manager starts. Only a run that needs the node waits for it."""

from __future__ import annotations

from raylaunch._internal.core.coordinator.decisions.exclusion import CUDA_EXCLUSION_SECONDS
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch.errors import UNHEALTHY, Ending, EndKind
from tests.helpers.scenario import Story

PROBLEM = "cuInit returns 802"


def with_late_node(num_workers: int | tuple[int, int]) -> Story:
    """Return a run whose worker 1 is ready on the node "good", while worker 2 waits for CUDA on the node "late"."""
    story = Story(num_workers)
    story.place(1, "good", "late")
    story.start(get_ready=False)
    story.send(e.CudaDelayed, node="late", problem=PROBLEM, seconds=150.0)
    story.get_ready(1)
    return story


def nodes(story: Story) -> set[str]:
    return {node for node, *_ in story.ranks()}


def test_a_run_waits_for_a_node_that_it_needs():
    story = with_late_node(num_workers=2)
    story.send(e.ClusterMeasured, 1, False, e.Growth.BY_HAND)
    story.wait(140)
    assert PROBLEM in story.logged()
    assert "too small" not in story.logged()

    story.get_ready(2)
    story.join()
    assert nodes(story) == {"good", "late"}
    assert story.succeed().restarts == 0


def test_an_elastic_run_starts_elsewhere_and_adds_the_node_later():
    story = with_late_node(num_workers=(2, 3))
    story.place(story.all(c.RequestBundles)[-1].group, "other")
    story.start(*story.due())
    story.wait(story.spec.timeouts.last_call + 1)
    story.join()
    assert story.phase is Phase.RUNNING
    assert nodes(story) == {"good", "other"}

    story.get_ready(2)
    story.warm()
    story.wait(CUDA_EXCLUSION_SECONDS + story.spec.timeouts.stop)
    assert nodes(story) == {"good", "other", "late"}


def test_a_lasting_error_is_the_first_thing_in_the_runs_error():
    story = with_late_node(num_workers=2)
    story.wait(150)
    story.send(e.WorkerFailed, 2, 0, Ending(EndKind.CANNOT_WORK, error_type=UNHEALTHY, message=PROBLEM))
    story.send(e.ClusterMeasured, 1, False, e.Growth.BY_HAND)
    story.wait(60)

    reason = story.finish.reason
    assert reason.index(PROBLEM) < reason.index("capacity")
    assert "fewer workers" not in story.logged()
    assert not any(log.shortage for log in story.all(c.Log))
