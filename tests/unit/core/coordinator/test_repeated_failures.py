"""Failures that repeat: pauses between them, the end of a run without progress, and excluded nodes."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch.errors import UNHEALTHY, Ending, EndKind
from tests.helpers.scenario import CLOSED, KILLED, RAISED, SIGABRT, SIGKILL, Story

HALF_AN_HOUR = 1800


def recover(story: Story, after: float = 0.0) -> float:
    """Wait until the next generation runs. Return how long that takes."""
    began = story.now
    while story.phase is not Phase.FORMING:
        assert story.now < began + 60, "no generation is formed"
        story.start()
        story.wait(0.05)
    took = story.now - began
    story.wait(0.01)
    story.join()
    story.wait(after)
    return took


def fail_on(story: Story, node: str) -> None:
    """Kill a rank on this node."""
    (rank, *_) = [rank for rank, (where, *_) in enumerate(story.ranks()) if where == node]
    story.lose(story.rank(rank), SIGKILL)


def nodes(story: Story) -> list[str]:
    return [node for node, *_ in story.ranks()]


# -- the budget ------------------------------------------------------------------------------------------------------


def test_generations_without_a_new_step_end_the_run():
    story = Story(1, spares=0, max_restarts=3).run("a")
    story.wait(1)
    story.send(e.StepReached, 10, story.generation)
    for _ in range(3):
        story.fail(0)
        recover(story)
        story.send(e.StepReached, 10, story.generation)  # no new highest step
    story.fail(0)
    story.wait(4)
    assert (story.finish.outcome, story.finish.generation) == (Outcome.FAILED, 4)
    assert story.finish.root_cause.ending == RAISED


def test_unlimited_restarts_need_no_progress():
    story = Story(1, spares=0, max_restarts=-1).run("a")
    story.send(e.StepReached, 10, story.generation)
    for _ in range(10):
        story.fail(0)
        recover(story)
    assert story.phase is Phase.RUNNING


def test_a_new_step_renews_the_budget_before_growth():
    story = Story((1, 2), max_restarts=2, timeouts={"min_generation_age": 0}).run("a")
    story.send(e.StepReached, 10, story.generation)
    for _ in range(2):
        story.fail(0)
        recover(story)
    story.send(e.StepReached, 11, story.generation)
    (growth,) = [request.group for request in story.all(c.RequestBundles) if not request.minimum][-1:]
    story.place(growth, "b")
    recover(story)  # the generation that has made progress ends in order to grow
    story.fail(0)
    recover(story)
    assert story.phase is Phase.RUNNING


def restarts_until_the_end(generations: list[list[tuple[int, int, int]]]) -> int | None:
    """Fail each generation after its reports of (loop, loaded, step). Return the restarts if the run has failed."""
    story = Story(1, spares=0, max_restarts=1).run("a")
    story.send(e.ClusterMeasured, 1, True, e.Growth.NONE)
    for reports in generations:
        for loop, loaded, step in reports:
            story.send(e.StepReached, step, story.generation, loop=loop, loaded=loaded, after=1)
        story.fail(0, SIGKILL)
        if story.phase in (Phase.SETTLING, Phase.DONE):
            return story.coordinator.run.restarts.total
        recover(story)
    return None


@pytest.mark.parametrize(
    "later_generations",
    [
        pytest.param([[(0, 100, 100), (1, 20, 40)], [(0, 100, 100), (1, 40, 60)]], id="the first loop is complete"),
        pytest.param([[(0, 0, 90), (1, 20, 40)], [(0, 0, 95), (1, 40, 60)]], id="the first loop is replayed"),
        pytest.param([[(0, 20, 40)], [(0, 40, 60)], [(1, 0, 5)], [(0, 5, 10)]], id="finished loops are skipped"),
    ],
)
def test_progress_counts_in_a_later_loop(later_generations):
    assert restarts_until_the_end([[(0, 0, 100), (1, 0, 20)], *later_generations]) is None


@pytest.mark.parametrize("loaded", [0, 10, 90])
def test_a_replayed_loop_is_no_progress(loaded: int):
    """The polls of each generation happen to see more of the first loop than the polls before."""
    generations = [[(0, loaded, 95 + number), (1, 0, 20)] for number in range(4)]
    assert restarts_until_the_end(generations) == 1


def test_a_second_loop_has_not_started_over():
    story = Story(1, spares=0).run("a")
    story.send(e.StepReached, 100, 1, loaded=0)
    story.fail(0)
    recover(story)
    story.send(e.StepReached, 20, 2, loop=1, loaded=0)
    assert "step 0 again" not in story.logged()


# -- pauses ----------------------------------------------------------------------------------------------------------


def test_pauses_grow_while_nothing_moves_on():
    story = Story(1, max_restarts=-1).run("a").warm()
    story.send(e.ClusterMeasured, 1, True, e.Growth.NONE)  # no other node could take its place
    seconds = []
    for _ in range(10):
        story.fail(0)
        seconds.append(recover(story, after=1))
    assert max(seconds[:2]) < 0.1  # the first recoveries are as fast as ever
    assert all(least <= took for least, took in zip((0.5, 1, 2, 4, 7.5, 15), seconds[2:], strict=False))
    assert max(seconds) <= 30.1
    assert "without progress" in story.logged()


def test_two_runs_pause_differently():
    """Otherwise they would overload a file system at the same moments."""
    stories = [Story(1, run_id=name, max_restarts=-1).run("a").warm() for name in ("one", "another")]
    pauses = []
    for story in stories:
        story.send(e.ClusterMeasured, 1, True, e.Growth.NONE)
        for _ in range(6):
            story.fail(0)
            pause = recover(story, after=1)
        pauses.append(pause)
    assert abs(pauses[0] - pauses[1]) > 0.1


def test_progress_ends_the_pauses():
    story = Story(1, max_restarts=-1).run("a").warm()
    story.send(e.ClusterMeasured, 1, True, e.Growth.NONE)
    for step in range(5):
        story.send(e.StepReached, step, story.generation)
        story.fail(0)
        assert recover(story, after=2) < 0.1
    for _ in range(4):
        story.fail(0)
        recover(story, after=2)
    story.send(e.StepReached, 6, story.generation)
    story.fail(0)
    assert recover(story) < 0.1


def test_without_known_steps_a_long_generation_is_progress():
    story = Story(1, max_restarts=-1).run("a").warm()
    story.send(e.ClusterMeasured, 1, True, e.Growth.NONE)
    for _ in range(5):
        story.wait(60)
        story.start()
        story.fail(0)
        assert recover(story, after=2) < 0.1


# -- nodes -----------------------------------------------------------------------------------------------------------


def on_three_nodes(**spec: object) -> Story:
    """Return an elastic run on the nodes a, b and c."""
    story = Story((2, 3), **{"max_restarts": -1, **spec})
    story.place(1, "a", "b")
    story.place(2, "c")
    story.start()
    story.join()
    story.warm()
    story.mark()
    return story


def test_a_node_that_fails_twice_is_excluded_temporarily():
    story = on_three_nodes(timeouts={"min_generation_age": 0})
    for _ in range(2):
        fail_on(story, "b")
        recover(story, after=2)
    assert nodes(story) == ["a", "c"]
    assert "node b" in story.logged()
    replacement = story.all(c.RequestBundles)[-1]
    assert (replacement.minimum, replacement.avoid_nodes) == (False, ("b",))
    story.wait(HALF_AN_HOUR - 60)
    assert nodes(story) == ["a", "c"]
    story.wait(60)
    recover(story)
    assert nodes(story) == ["a", "b", "c"]


def test_the_second_time_is_twice_as_long():
    story = on_three_nodes(timeouts={"min_generation_age": 0})
    for times in (1, 2):
        for _ in range(2):
            fail_on(story, "b")
            recover(story, after=2)
        story.wait(times * HALF_AN_HOUR - 60)
        assert nodes(story) == ["a", "c"]
        story.wait(60)
        recover(story, after=2)
        assert "b" in nodes(story)


def fail_after_progress(story: Story, node: str, **report: object) -> float:
    """Kill a rank on this node after a new step. Return how long the recovery takes."""
    story.send(e.StepReached, story.generation, story.generation, **report)
    fail_on(story, node)
    seconds = recover(story, after=2)
    story.warm()
    return seconds


def test_progress_does_not_clear_a_node():
    story = on_three_nodes()
    for node in "bba":
        assert fail_after_progress(story, node) < 0.1
    assert nodes(story) == ["a", "b", "c"]
    fail_after_progress(story, "b")
    assert nodes(story) == ["a", "c"]


@pytest.mark.parametrize("error_type", ["raylaunch.errors.CheckpointError", "raylaunch.state.tensors.NotFiniteError"])
def test_the_first_node_to_report_an_outage_or_a_nan_is_not_blamed(error_type: str):
    story = on_three_nodes()
    for _ in range(3):
        story.fail(0, Ending(EndKind.RAISED, error_type=error_type))
        recover(story, after=2)
        story.warm()
    assert "excluded" not in story.logged()


def test_time_clears_a_node():
    story = on_three_nodes()
    for _ in range(4):
        fail_after_progress(story, "b")
        story.wait(4 * HALF_AN_HOUR)
    assert "excluded" not in story.logged()


def test_a_bug_of_rank_0_excludes_only_two_nodes():
    story = Story((1, 5), max_restarts=1)
    for group, node in enumerate("abcde", start=1):
        story.place(group, node)
    recover(story)
    for _ in range(15):
        fail_after_progress(story, nodes(story)[0])
    assert nodes(story) == ["c", "d", "e"]


def test_a_flaky_node_that_the_run_needs_stays_in_use():
    story = Story(2, max_restarts=1).run("a", "b").warm()
    for _ in range(7):
        assert fail_after_progress(story, "b") < 1
    assert nodes(story) == ["a", "b"]


def test_a_needed_growth_group_is_not_given_to_other_jobs():
    story = on_three_nodes()
    story.send(e.NodeLost, "a")
    story.answer(*story.all(c.PingWorkers)[-1].workers)
    recover(story, after=4)
    story.warm()
    for _ in range(3):
        assert fail_after_progress(story, "c") < 1
    assert nodes(story) == ["b", "c"]


@pytest.mark.parametrize(("checkpoint", "is_excluded"), [(-1, False), (1, True)])
def test_a_run_stays_on_the_node_with_its_only_snapshot(checkpoint: int, is_excluded: bool):
    story = Story(1).run("a").warm()
    for _ in range(3):
        fail_after_progress(story, "a", saved=e.StateReport(snapshot=1, checkpoint=checkpoint))
    assert ("excluded" in story.logged()) == is_excluded


@pytest.mark.parametrize("has_raised", [False, True])
def test_a_late_explanation_clears_a_suspected_node_and_ends_the_wait(has_raised: bool):
    story = Story(2, spares=0).run("a", "b")
    fail_on(story, "a")
    recover(story, after=1)
    story.send(e.WorkerLost, story.rank(1), KILLED, certain=not has_raised)
    story.start()
    story.wait(2)
    assert story.phase is Phase.RENDEZVOUS  # If node a has caused this failure too, it must be excluded.
    if has_raised:
        story.fail(1)
    else:
        story.lose(story.rank(1), SIGKILL)
    assert (story.generation, nodes(story)) == (3, ["a", "b"])


def test_a_consequence_is_not_blamed():
    story = on_three_nodes()
    for _ in range(2):
        fail = story.rank(1)
        story.fail(0, CLOSED)  # rank 0 notices first that rank 1 is gone
        story.lose(fail, SIGKILL, after=0.01)
        story.answer(*[worker for ping in story.new(c.PingWorkers)[-1:] for worker in ping.workers])
        recover(story, after=2)
        story.mark()
    assert nodes(story) == ["a", "c"]


def nccl_error(kind: str, last_error: str) -> Ending:
    message = f"NCCL error in: NCCLUtils.cpp:77, NCCL version 2.27.5\n{kind}: ...\nLast error:\n{last_error}"
    return Ending(EndKind.RAISED, error_type="torch.distributed.DistBackendError", message=message, collateral=True)


BROKEN_INFINIBAND = nccl_error("ncclSystemError", "Call to ibv_create_qp failed with error No such device")
REFUSED = nccl_error("ncclSystemError", "socketStartConnect: Connect to 10.0.0.2<4711> failed : Connection refused")
REMOTE = nccl_error("ncclRemoteError", "NET/IB: Got completion from peer 10.0.0.2<4711> with status=12")


@pytest.mark.parametrize(
    ("endings", "left"),
    [
        pytest.param({0: REMOTE, 1: BROKEN_INFINIBAND, 2: REFUSED}, "ac", id="on one node"),
        pytest.param({1: BROKEN_INFINIBAND, 2: BROKEN_INFINIBAND}, "abc", id="on several nodes"),
        pytest.param({1: REFUSED}, "abc", id="about a peer"),
        pytest.param({1: BROKEN_INFINIBAND, 2: SIGKILL}, "ab", id="before a peer's death"),
        pytest.param({1: BROKEN_INFINIBAND, 2: SIGABRT}, "ab", id="before a peer's abort"),
        pytest.param({2: None, 1: BROKEN_INFINIBAND}, "abc", id="after a peer has returned"),
    ],
)
def test_a_system_error_of_nccl_counts_if_nothing_else_explains_it(endings: dict[int, Ending | None], left: str):
    story = on_three_nodes()
    for _ in range(2):
        generation, workers = story.generation, [story.rank(rank) for rank in range(3)]
        for rank, ending in endings.items():
            if ending is None:
                story.send(e.WorkerReturned, workers[rank], generation)
            else:
                story.send(e.WorkerFailed, workers[rank], generation, ending)
        story.answer(*story.all(c.PingWorkers)[-1].workers)
        recover(story, after=4)
        story.warm()
    assert "".join(nodes(story)) == left


def test_a_system_error_of_nccl_asks_for_a_health_check():
    story = on_three_nodes(health_check=["true"])
    story.fail(1, BROKEN_INFINIBAND)
    story.wait(1)
    assert [start.node for start in story.new(c.StartWorker) if start.check] == ["b"]


def test_a_fixed_run_moves_to_another_node():
    story = Story(2, max_restarts=-1).run("a", "b").warm()
    fail_on(story, "b")
    recover(story, after=2)
    fail_on(story, "b")
    story.wait(0.4)
    (replacement,) = story.new(c.RequestBundles)
    assert (replacement.bundles, replacement.minimum, replacement.avoid_nodes) == (1, False, ("b",))
    story.place(replacement.group, "c")
    recover(story, after=2)
    assert nodes(story) == ["a", "c"]
    assert not story.new(c.ReleaseBundles)  # the minimum stays reserved
    story.wait(2 * HALF_AN_HOUR)
    assert (nodes(story), story.phase) == (["a", "c"], Phase.RUNNING)  # b is back, and isn't needed
    fail_on(story, "c")
    recover(story)
    assert len(nodes(story)) == 2


def test_a_node_that_the_minimum_needs_returns():
    story = Story(2, max_restarts=-1).run("a", "b").warm()
    for _ in range(4):
        fail_on(story, "b")
        assert recover(story, after=2) < 5
    assert nodes(story) == ["a", "b"]
    assert "no longer excluded" in story.logged()


NO_LOGS = Ending(EndKind.CANNOT_WORK, error_type=UNHEALTHY, message="the ranks' logs can't be written", fatal=True)


def test_an_unhealthy_node_is_excluded():
    """No rank can run there."""
    story = on_three_nodes()
    fail_on(story, "a")
    assert story.phase is Phase.FORMING
    story.fail(nodes(story).index("b"), NO_LOGS)
    recover(story)
    assert nodes(story) == ["a", "c"]
    assert NO_LOGS.message in story.logged()


@pytest.mark.parametrize(("strategy", "cluster_nodes"), [("PACK", 1), ("STRICT_PACK", 2)])
def test_a_node_that_cannot_be_replaced_is_not_excluded(strategy: str, cluster_nodes: int):
    story = Story(2, placement_strategy=strategy).run("a", "a").warm()
    story.send(e.ClusterMeasured, cluster_nodes, True, e.Growth.NONE)
    fail_on(story, "a")
    story.fail(0, NO_LOGS)
    recover(story)
    assert "excluded" not in story.logged()


def test_the_reports_of_several_ranks_do_not_prolong_an_exclusion():
    story = Story(3).run("a", "b", "b").warm()
    fail_on(story, "a")
    story.fail(1, NO_LOGS)
    story.fail(2, NO_LOGS)
    assert story.logged().count("is excluded") == 1


def test_a_late_explanation_leaves_a_node_out():
    story = on_three_nodes()
    fail_on(story, "a")
    unhealthy = story.rank(nodes(story).index("b"))
    story.fail(0, CLOSED)
    story.send(e.WorkerFailed, unhealthy, 2, NO_LOGS)
    recover(story)
    assert nodes(story) == ["a", "c"]


def test_ranks_that_cannot_begin_end_a_new_run():
    story = Story(2, max_restarts=-1)
    story.place(1, "a", "b")
    story.start()
    story.fail(1, NO_LOGS)
    story.wait(5)
    assert story.finish.root_cause.ending == NO_LOGS


def test_a_gpu_that_stays_taken_excludes_its_node():
    stuck = Ending(EndKind.CANNOT_WORK, message="process 71, which was this rank before, doesn't end after SIGKILL")
    story = on_three_nodes()
    fail_on(story, "a")
    for _ in range(2):
        assert story.phase is Phase.FORMING
        story.fail(nodes(story).index("b"), stuck)
        while story.phase is not Phase.FORMING:
            story.start()
            story.wait(0.05)
    assert nodes(story) == ["a", "c"]


# -- health checks ---------------------------------------------------------------------------------------------------

BAD = Ending(EndKind.CANNOT_WORK, error_type=UNHEALTHY, message="GPU 3 computes wrong results")


def fail_check(story: Story, node: str) -> None:
    (start,) = [start for start in story.all(c.StartWorker) if start.check and start.node == node]
    story.start(start.worker, get_ready=False)
    story.send(e.WorkerFailed, start.worker, 0, BAD)


def test_a_node_is_checked_before_its_first_rank():
    story = Story((1, 2), health_check=["nvidia-smi"], timeouts={"min_generation_age": 0})
    story.place(1, "a")
    fail_check(story, "a")
    first_request, second_request = story.all(c.RequestBundles)[-2:]
    story.place(first_request.group, "b")
    recover(story)
    story.place(second_request.group, "joins later")
    fail_check(story, "joins later")
    story.wait(60)
    assert (nodes(story), story.generation) == (["b"], 1)


@pytest.mark.parametrize(("names", "growth"), [("a", e.Growth.BY_HAND), ("abc", e.Growth.MANAGED)])
def test_a_run_ends_if_all_nodes_fail_their_checks(names: str, growth: e.Growth):
    story = Story(len(names), health_check=["nvidia-smi"], timeouts={"placement": 3600})
    story.place(1, *names)
    for node in names:
        fail_check(story, node)
    story.send(e.ClusterMeasured, 0, False, growth)
    story.wait(60)
    assert story.finish.outcome is Outcome.NO_ROOM
    assert all(words in story.finish.reason for words in ("all nodes", "health_check", BAD.message))


def test_an_autoscaler_may_replace_the_only_node():
    story = Story(1, health_check=["nvidia-smi"])
    story.place(1, "a")
    fail_check(story, "a")
    story.send(e.ClusterMeasured, 0, False, e.Growth.MANAGED)
    story.wait(200)
    story.place(story.all(c.RequestBundles)[-1].group, "b")
    recover(story)
    assert nodes(story) == ["b"]


def test_a_slot_is_checked_after_a_failure_there():
    story = on_three_nodes(health_check=["nvidia-smi"])
    fail_on(story, "b")
    (start,) = [start for start in story.new(c.StartWorker) if start.check]
    assert start.node == "b"
    story.mark()
    recover(story)
    story.wait(60)
    story.start()
    assert nodes(story) == ["a", "b", "c"]
    assert not [start for start in story.new(c.StartWorker) if start.check]  # not beside a working rank


def test_the_cause_is_checked_not_the_first_failure():
    story = on_three_nodes(health_check=["nvidia-smi"])
    culprit = story.rank(1)
    story.fail(0, CLOSED)
    story.lose(culprit, SIGKILL, after=0.01)
    story.answer(*[worker for ping in story.new(c.PingWorkers) for worker in ping.workers])
    assert [start.node for start in story.new(c.StartWorker) if start.check] == ["b"]


def test_a_failed_check_excludes_the_node():
    story = on_three_nodes(health_check=["nvidia-smi"])
    fail_on(story, "b")
    (start,) = [start for start in story.new(c.StartWorker) if start.check]
    story.start(start.worker, get_ready=False)
    story.send(e.WorkerFailed, start.worker, 0, BAD)
    recover(story)
    assert nodes(story) == ["a", "c"]
    assert "GPU 3 computes wrong results" in story.logged()
    story.wait(100 * HALF_AN_HOUR)
    story.mark()
    fail_on(story, "c")
    recover(story)
    assert nodes(story) == ["a", "c"]
    assert not [start for start in story.new(c.StartWorker) if start.node == "b"], "it is known to be bad"


def test_without_a_health_check_nothing_is_checked():
    story = on_three_nodes()
    fail_on(story, "b")
    assert recover(story) < 0.1
    assert not [start for start in story.all(c.StartWorker) if start.check]


def test_bundles_on_unknown_nodes_are_tried_again():
    """A lost bundle of the minimum is placed on a node where nothing can start yet."""
    story = Story(2, max_restarts=-1).run("a", "b").warm()
    story.send(e.NodeLost, "b")
    story.wait(30)
    (worker,) = [number for number in story.starts if number not in story.started and not story.starts[number].node][
        -1:
    ]
    story.mark()
    story.send(e.WorkerFailed, worker, 0, BAD)
    story.wait(30)
    assert [start.bundle for start in story.new(c.StartWorker)] == [story.starts[worker].bundle]


@pytest.mark.parametrize(
    ("step", "loaded", "loop", "is_progress"),
    [(0, 0, 0, False), (500, 500, 0, False), (0, 0, 1, True), (501, 500, 0, True), (0, -1, 0, True)],
)
def test_the_step_at_which_a_run_begins_is_not_progress(step, loaded, loop, is_progress):
    story = Story(2, max_restarts=1).run("a", "a")
    if loop:
        story.send(e.StepReached, 0, 1, loaded=0)
    story.fail(0, after=1)
    recover(story)
    story.send(e.StepReached, step, story.generation, loaded=loaded, loop=loop, after=1)
    story.fail(0, after=1)
    story.wait(5)
    assert (story.phase is not Phase.DONE) is is_progress
