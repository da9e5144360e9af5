"""Failures that repeat: pauses between them, the end of a run without progress, and excluded nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.classification import collateral_cause
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.scenario import CLOSED, KILLED, RAISED, SIGABRT, SIGKILL, Scenario

HALF_AN_HOUR = 1800


def recover(scenario: Scenario, after: float = 0.0) -> float:
    """Wait until the next generation runs. Return how long that takes."""
    began = scenario.now
    while scenario.phase is not Phase.FORMING:
        assert scenario.now < began + 60, "no generation is formed"
        scenario.start()
        scenario.wait(0.05)
    took = scenario.now - began
    scenario.wait(0.01)
    scenario.join()
    scenario.wait(after)
    return took


def fail_on(scenario: Scenario, node: str) -> None:
    """Kill a rank on this node."""
    (rank, *_) = [rank for rank, (where, *_) in enumerate(scenario.ranks()) if where == node]
    scenario.lose(scenario.rank(rank), SIGKILL)


def nodes(scenario: Scenario) -> list[str]:
    return [node for node, *_ in scenario.ranks()]


# -- the budget ------------------------------------------------------------------------------------------------------


def test_generations_without_a_new_step_end_the_run():
    scenario = Scenario(1, spares=0, max_restarts=3).run("a")
    scenario.wait(1)
    scenario.send(e.StepReached, 10, scenario.generation)
    for _ in range(3):
        scenario.fail(0)
        recover(scenario)
        scenario.send(e.StepReached, 10, scenario.generation)  # no new highest step
    scenario.fail(0)
    scenario.wait(4)
    assert (scenario.finish.outcome, scenario.finish.generation) == (Outcome.FAILED, 4)
    assert scenario.finish.root_cause.ending == RAISED


def test_unlimited_restarts_need_no_progress():
    scenario = Scenario(1, spares=0, max_restarts=-1).run("a")
    scenario.send(e.StepReached, 10, scenario.generation)
    for _ in range(10):
        scenario.fail(0)
        recover(scenario)
    assert scenario.phase is Phase.RUNNING


def test_a_new_step_renews_the_budget_before_growth():
    scenario = Scenario((1, 2), max_restarts=2, timeouts={"min_generation_age": 0}).run("a")
    scenario.send(e.StepReached, 10, scenario.generation)
    for _ in range(2):
        scenario.fail(0)
        recover(scenario)
    scenario.send(e.StepReached, 11, scenario.generation)
    (growth,) = [request.group for request in scenario.all(c.RequestBundles) if not request.minimum][-1:]
    scenario.place(growth, "b")
    recover(scenario)  # the generation that has made progress ends in order to grow
    scenario.fail(0, SIGKILL)
    recover(scenario)
    assert scenario.phase is Phase.RUNNING


def restarts_until_the_end(generations: list[list[tuple[int, int, int]]]) -> int | None:
    """Fail each generation after its reports of (loop, loaded, step). Return the restarts if the run has failed."""
    scenario = Scenario(1, spares=0, max_restarts=1).run("a")
    scenario.send(e.ClusterMeasured, 1, True, e.Growth.NONE)
    for reports in generations:
        for loop, loaded, step in reports:
            scenario.send(e.StepReached, step, scenario.generation, loop=loop, loaded=loaded, after=1)
        scenario.fail(0, SIGKILL)
        if scenario.phase in (Phase.SETTLING, Phase.DONE):
            return scenario.coordinator.run.restarts.total
        recover(scenario)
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
    scenario = Scenario(1, spares=0).run("a")
    scenario.send(e.StepReached, 100, 1, loaded=0)
    scenario.fail(0)
    recover(scenario)
    scenario.send(e.StepReached, 20, 2, loop=1, loaded=0)
    assert "step 0 again" not in scenario.logged()


# -- pauses ----------------------------------------------------------------------------------------------------------


def test_pauses_grow_while_nothing_moves_on():
    scenario = Scenario(1, max_restarts=-1).run("a").warm()
    scenario.send(e.ClusterMeasured, 1, True, e.Growth.NONE)  # no other node could take its place
    seconds = []
    for _ in range(10):
        scenario.fail(0)
        seconds.append(recover(scenario, after=1))
    assert max(seconds[:2]) < 0.1  # the first recoveries are as fast as ever
    assert all(least <= took for least, took in zip((0.5, 1, 2, 4, 7.5, 15), seconds[2:], strict=False))
    assert max(seconds) <= 30.1
    assert "without progress" in scenario.logged()


def test_two_runs_pause_differently():
    """Otherwise they would overload a file system at the same moments."""
    scenarios = [Scenario(1, run_id=name, max_restarts=-1).run("a").warm() for name in ("one", "another")]
    pauses = []
    for scenario in scenarios:
        scenario.send(e.ClusterMeasured, 1, True, e.Growth.NONE)
        for _ in range(6):
            scenario.fail(0)
            pause = recover(scenario, after=1)
        pauses.append(pause)
    assert abs(pauses[0] - pauses[1]) > 0.1


def test_progress_ends_the_pauses():
    scenario = Scenario(1, max_restarts=-1).run("a").warm()
    scenario.send(e.ClusterMeasured, 1, True, e.Growth.NONE)
    for step in range(5):
        scenario.send(e.StepReached, step, scenario.generation)
        scenario.fail(0)
        assert recover(scenario, after=2) < 0.1
    for _ in range(4):
        scenario.fail(0)
        recover(scenario, after=2)
    scenario.send(e.StepReached, 6, scenario.generation)
    scenario.fail(0)
    assert recover(scenario) < 0.1


def test_without_known_steps_a_long_generation_is_progress():
    scenario = Scenario(1, max_restarts=-1).run("a").warm()
    scenario.send(e.ClusterMeasured, 1, True, e.Growth.NONE)
    for _ in range(5):
        scenario.wait(60)
        scenario.start()
        scenario.fail(0)
        assert recover(scenario, after=2) < 0.1


# -- nodes -----------------------------------------------------------------------------------------------------------


def on_three_nodes(**spec: object) -> Scenario:
    """Return an elastic run on the nodes a, b and c."""
    scenario = Scenario((2, 3), **{"max_restarts": -1, **spec})
    scenario.place(1, "a", "b")
    scenario.place(2, "c")
    scenario.start()
    scenario.join()
    scenario.warm()
    scenario.mark()
    return scenario


def test_a_node_that_fails_twice_is_excluded_temporarily():
    scenario = on_three_nodes(timeouts={"min_generation_age": 0})
    for _ in range(2):
        fail_on(scenario, "b")
        recover(scenario, after=2)
    assert nodes(scenario) == ["a", "c"]
    assert "node b" in scenario.logged()
    replacement = scenario.all(c.RequestBundles)[-1]
    assert (replacement.minimum, replacement.avoid_nodes) == (False, ("b",))
    scenario.wait(HALF_AN_HOUR - 60)
    assert nodes(scenario) == ["a", "c"]
    scenario.wait(60)
    recover(scenario)
    assert nodes(scenario) == ["a", "b", "c"]


def test_the_second_time_is_twice_as_long():
    scenario = on_three_nodes(timeouts={"min_generation_age": 0})
    for times in (1, 2):
        for _ in range(2):
            fail_on(scenario, "b")
            recover(scenario, after=2)
        scenario.wait(times * HALF_AN_HOUR - 60)
        assert nodes(scenario) == ["a", "c"]
        scenario.wait(60)
        recover(scenario, after=2)
        assert "b" in nodes(scenario)


def fail_after_progress(scenario: Scenario, node: str, **report: object) -> float:
    """Kill a rank on this node after a new step. Return how long the recovery takes."""
    scenario.send(e.StepReached, scenario.generation, scenario.generation, **report)
    fail_on(scenario, node)
    seconds = recover(scenario, after=2)
    scenario.warm()
    return seconds


def test_progress_does_not_clear_a_node():
    scenario = on_three_nodes()
    for node in "bba":
        assert fail_after_progress(scenario, node) < 0.1
    assert nodes(scenario) == ["a", "b", "c"]
    fail_after_progress(scenario, "b")
    assert nodes(scenario) == ["a", "c"]


@pytest.mark.parametrize("cause", [Cause.STORAGE_ERROR, Cause.DIVERGENCE])
def test_the_first_node_to_report_an_outage_or_a_nan_is_not_blamed(cause: Cause):
    scenario = on_three_nodes()
    for _ in range(3):
        scenario.fail(0, Ending(EndKind.RAISED, _cause=cause))
        recover(scenario, after=2)
        scenario.warm()
    assert "excluded" not in scenario.logged()


NO_FILE = Ending(EndKind.RAISED, error_type="FileNotFoundError")


@pytest.mark.parametrize(
    ("peer_endings", "left"),
    [
        pytest.param([NO_FILE, NO_FILE], "abc", id="all nodes"),
        pytest.param([NO_FILE], "abc", id="one node is slow"),
        pytest.param([], "bc", id="the peers wait"),
        pytest.param([CLOSED, RAISED], "bc", id="the peers fail in other ways"),
    ],
)
def test_an_exception_excludes_the_fastest_node_only_if_the_others_do_not_reach_it(peer_endings, left):
    scenario = on_three_nodes()
    for _ in range(2):
        generation = scenario.generation
        peers = [scenario.rank(1), scenario.rank(2)]
        scenario.fail(0, NO_FILE)
        if scenario.all(c.KillWorkers)[-1].delay > 1:
            for peer, ending in zip(peers, peer_endings, strict=False):
                scenario.wait(0.5)
                scenario.send(e.WorkerFailed, peer, generation, ending)
            assert scenario.generation == generation  # The old ranks may still be running.
        recover(scenario, after=2)
        scenario.warm()
    assert nodes(scenario) == list(left)
    assert scenario.all(c.KillWorkers)[0].delay == 0  # The first recovery is as fast as ever.


def test_time_clears_a_node():
    scenario = on_three_nodes()
    for _ in range(4):
        fail_after_progress(scenario, "b")
        scenario.wait(4 * HALF_AN_HOUR)
    assert "excluded" not in scenario.logged()


def test_a_bug_of_rank_0_excludes_only_two_nodes():
    scenario = Scenario((1, 5), max_restarts=1)
    for group, node in enumerate("abcde", start=1):
        scenario.place(group, node)
    recover(scenario)
    for _ in range(15):
        fail_after_progress(scenario, nodes(scenario)[0])
    assert nodes(scenario) == ["c", "d", "e"]


def test_a_flaky_node_that_the_run_needs_stays_in_use():
    scenario = Scenario(2, max_restarts=1).run("a", "b").warm()
    for _ in range(7):
        assert fail_after_progress(scenario, "b") < 1
    assert nodes(scenario) == ["a", "b"]


def test_a_needed_growth_group_is_not_given_to_other_jobs():
    scenario = on_three_nodes()
    scenario.send(e.NodeLost, "a")
    recover(scenario, after=4)
    scenario.warm()
    for _ in range(3):
        assert fail_after_progress(scenario, "c") < 1
    assert nodes(scenario) == ["b", "c"]


@pytest.mark.parametrize(("checkpoint", "is_excluded"), [(-1, False), (1, True)])
def test_a_run_stays_on_the_node_with_its_only_snapshot(checkpoint: int, is_excluded: bool):
    scenario = Scenario(1).run("a").warm()
    for _ in range(3):
        fail_after_progress(scenario, "a", saved=e.SaveProgress(snapshot=1, checkpoint=checkpoint))
    assert ("excluded" in scenario.logged()) == is_excluded


@pytest.mark.parametrize("has_raised", [False, True])
def test_a_late_explanation_clears_a_suspected_node_and_ends_the_wait(has_raised: bool):
    scenario = Scenario(2, spares=0).run("a", "b")
    fail_on(scenario, "a")
    recover(scenario, after=1)
    scenario.send(e.WorkerLost, scenario.rank(1), KILLED, certain=not has_raised)
    scenario.start()
    scenario.wait(2)
    assert scenario.phase is Phase.RENDEZVOUS  # If node a has caused this failure too, it must be excluded.
    if has_raised:
        scenario.fail(1)
    else:
        scenario.lose(scenario.rank(1), SIGKILL)
    assert (scenario.generation, nodes(scenario)) == (3, ["a", "b"])


def test_a_consequence_is_not_blamed():
    scenario = on_three_nodes()
    for _ in range(2):
        fail = scenario.rank(1)
        scenario.fail(0, CLOSED)  # rank 0 notices first that rank 1 is gone
        scenario.lose(fail, SIGKILL, after=0.01)
        recover(scenario, after=2)
        scenario.mark()
    assert nodes(scenario) == ["a", "c"]


def nccl_error(kind: str, last_error: str) -> Ending:
    message = f"NCCL error in: NCCLUtils.cpp:77, NCCL version 2.27.5\n{kind}: ...\nLast error:\n{last_error}"
    return Ending(
        EndKind.RAISED,
        error_type="torch.distributed.DistBackendError",
        message=message,
        _cause=collateral_cause(message),
    )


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
    scenario = on_three_nodes()
    for _ in range(2):
        generation, workers = scenario.generation, [scenario.rank(rank) for rank in range(3)]
        for rank, ending in endings.items():
            if ending is None:
                scenario.send(e.WorkerReturned, workers[rank], generation)
            else:
                scenario.send(e.WorkerFailed, workers[rank], generation, ending)
        recover(scenario, after=4)
        scenario.warm()
    assert "".join(nodes(scenario)) == left


def test_a_system_error_of_nccl_asks_for_a_health_check():
    scenario = on_three_nodes(health_check=["true"])
    scenario.fail(1, BROKEN_INFINIBAND)
    scenario.wait(1)
    assert [start.node for start in scenario.new(c.StartWorker) if start.check] == ["b"]


def test_a_fixed_run_moves_to_another_node():
    scenario = Scenario(2, max_restarts=-1).run("a", "b").warm()
    fail_on(scenario, "b")
    recover(scenario, after=2)
    fail_on(scenario, "b")
    scenario.wait(0.4)
    (replacement,) = scenario.new(c.RequestBundles)
    assert (replacement.bundles, replacement.minimum, replacement.avoid_nodes) == (1, False, ("b",))
    scenario.place(replacement.group, "c")
    recover(scenario, after=2)
    assert nodes(scenario) == ["a", "c"]
    assert not scenario.new(c.ReleaseBundles)  # the minimum stays reserved
    scenario.wait(2 * HALF_AN_HOUR)
    assert (nodes(scenario), scenario.phase) == (["a", "c"], Phase.RUNNING)  # b is back, and isn't needed
    fail_on(scenario, "c")
    recover(scenario)
    assert len(nodes(scenario)) == 2


def test_a_node_that_the_minimum_needs_returns():
    scenario = Scenario(2, max_restarts=-1).run("a", "b").warm()
    for _ in range(4):
        fail_on(scenario, "b")
        assert recover(scenario, after=2) < 5
    assert nodes(scenario) == ["a", "b"]
    assert "no longer excluded" in scenario.logged()


NO_LOGS = Ending(EndKind.CANNOT_WORK, message="the ranks' logs can't be written", _cause=Cause.UNFIT_NODE)


def test_an_unhealthy_node_is_excluded():
    """No rank can run there."""
    scenario = on_three_nodes()
    fail_on(scenario, "a")
    assert scenario.phase is Phase.FORMING
    scenario.fail(nodes(scenario).index("b"), NO_LOGS)
    recover(scenario)
    assert nodes(scenario) == ["a", "c"]
    assert NO_LOGS.message in scenario.logged()


@pytest.mark.parametrize(("strategy", "cluster_nodes"), [("PACK", 1), ("STRICT_PACK", 2)])
def test_a_node_that_cannot_be_replaced_is_not_excluded(strategy: str, cluster_nodes: int):
    scenario = Scenario(2, placement_strategy=strategy).run("a", "a").warm()
    scenario.send(e.ClusterMeasured, cluster_nodes, True, e.Growth.NONE)
    fail_on(scenario, "a")
    scenario.fail(0, NO_LOGS)
    recover(scenario)
    assert "excluded" not in scenario.logged()


def test_the_reports_of_several_ranks_do_not_prolong_an_exclusion():
    scenario = Scenario(3).run("a", "b", "b").warm()
    fail_on(scenario, "a")
    scenario.fail(1, NO_LOGS)
    scenario.fail(2, NO_LOGS)
    assert scenario.logged().count("is excluded") == 1


def test_a_late_explanation_leaves_a_node_out():
    scenario = on_three_nodes()
    fail_on(scenario, "a")
    unhealthy = scenario.rank(nodes(scenario).index("b"))
    scenario.fail(0, CLOSED)
    scenario.send(e.WorkerFailed, unhealthy, 2, NO_LOGS)
    recover(scenario)
    assert nodes(scenario) == ["a", "c"]


def test_ranks_that_cannot_begin_end_a_new_run():
    scenario = Scenario(2, max_restarts=-1)
    scenario.place(1, "a", "b")
    scenario.start()
    scenario.fail(1, NO_LOGS)
    scenario.wait(5)
    assert scenario.finish.root_cause.ending == NO_LOGS


def test_a_gpu_that_stays_taken_excludes_its_node():
    stuck = Ending(EndKind.CANNOT_WORK, message="process 71, which was this rank before, doesn't end after SIGKILL")
    scenario = on_three_nodes()
    fail_on(scenario, "a")
    for _ in range(2):
        assert scenario.phase is Phase.FORMING
        scenario.fail(nodes(scenario).index("b"), stuck)
        while scenario.phase is not Phase.FORMING:
            scenario.start()
            scenario.wait(0.05)
    assert nodes(scenario) == ["a", "c"]


# -- health checks ---------------------------------------------------------------------------------------------------

BAD = Ending(EndKind.CANNOT_WORK, message="GPU 3 computes wrong results", _cause=Cause.UNHEALTHY_NODE)


def fail_check(scenario: Scenario, node: str) -> None:
    (start,) = [start for start in scenario.all(c.StartWorker) if start.check and start.node == node]
    scenario.start(start.worker, get_ready=False)
    scenario.send(e.WorkerFailed, start.worker, 0, BAD)


def test_a_node_is_checked_before_its_first_rank():
    scenario = Scenario((1, 2), health_check=["nvidia-smi"], timeouts={"min_generation_age": 0})
    scenario.place(1, "a")
    fail_check(scenario, "a")
    first_request, second_request = scenario.all(c.RequestBundles)[-2:]
    scenario.place(first_request.group, "b")
    recover(scenario)
    scenario.place(second_request.group, "joins later")
    fail_check(scenario, "joins later")
    scenario.wait(60)
    assert (nodes(scenario), scenario.generation) == (["b"], 1)


@pytest.mark.parametrize(("names", "growth"), [("a", e.Growth.BY_HAND), ("abc", e.Growth.MANAGED)])
def test_a_run_ends_if_all_nodes_fail_their_checks(names: str, growth: e.Growth):
    scenario = Scenario(len(names), health_check=["nvidia-smi"], timeouts={"placement": 3600})
    scenario.place(1, *names)
    for node in names:
        fail_check(scenario, node)
    scenario.send(e.ClusterMeasured, 0, False, growth)
    scenario.wait(60)
    assert scenario.finish.outcome is Outcome.NO_ROOM
    assert all(words in scenario.finish.reason for words in ("all nodes", "health_check", BAD.message))


def test_an_autoscaler_may_replace_the_only_node():
    scenario = Scenario(1, health_check=["nvidia-smi"])
    scenario.place(1, "a")
    fail_check(scenario, "a")
    scenario.send(e.ClusterMeasured, 0, False, e.Growth.MANAGED)
    scenario.wait(200)
    scenario.place(scenario.all(c.RequestBundles)[-1].group, "b")
    recover(scenario)
    assert nodes(scenario) == ["b"]


def test_a_slot_is_checked_after_a_failure_there():
    scenario = on_three_nodes(health_check=["nvidia-smi"])
    fail_on(scenario, "b")
    (start,) = [start for start in scenario.new(c.StartWorker) if start.check]
    assert start.node == "b"
    scenario.mark()
    recover(scenario)
    scenario.wait(60)
    scenario.start()
    assert nodes(scenario) == ["a", "b", "c"]
    assert not [start for start in scenario.new(c.StartWorker) if start.check]  # not beside a working rank


def test_the_cause_is_checked_not_the_first_failure():
    scenario = on_three_nodes(health_check=["nvidia-smi"])
    culprit = scenario.rank(1)
    scenario.probes_at_once = False
    scenario.fail(0, CLOSED)
    scenario.lose(culprit, SIGKILL, after=0.01)
    scenario.probe()
    assert [start.node for start in scenario.new(c.StartWorker) if start.check] == ["b"]


def test_a_failed_check_excludes_the_node():
    scenario = on_three_nodes(health_check=["nvidia-smi"])
    fail_on(scenario, "b")
    (start,) = [start for start in scenario.new(c.StartWorker) if start.check]
    scenario.start(start.worker, get_ready=False)
    scenario.send(e.WorkerFailed, start.worker, 0, BAD)
    recover(scenario)
    assert nodes(scenario) == ["a", "c"]
    assert "GPU 3 computes wrong results" in scenario.logged()
    scenario.wait(10)
    (start,) = [worker for worker in scenario.due() if scenario.starts[worker].check]
    scenario.send(e.WorkerFailed, start, 0, BAD)
    scenario.warm()
    scenario.wait(HALF_AN_HOUR - 60)
    assert not [start for start in scenario.new(c.StartWorker) if start.node == "b"], "it is known to be bad"
    scenario.wait(60)
    assert [start.check for start in scenario.new(c.StartWorker) if start.node == "b"] == [True]
    recover(scenario)
    assert nodes(scenario) == ["a", "b", "c"]


def fail_checks(scenario: Scenario, seconds: float) -> None:
    """For some time, let every check fail."""
    until = scenario.now + seconds
    while scenario.now < until and scenario.phase is not Phase.DONE:
        for worker in scenario.due():
            scenario.start(worker, get_ready=False)
            scenario.send(e.WorkerFailed, worker, 0, BAD)
        scenario.wait(1)


def with_rejected_node() -> Scenario:
    """Return a restarting run whose only node has just failed its check."""
    scenario = Scenario(1, health_check=["nvidia-smi"]).run("a").warm()
    fail_on(scenario, "a")
    fail_checks(scenario, 1)
    scenario.send(e.ClusterMeasured, 0, False, e.Growth.NONE)
    return scenario


def test_a_needed_node_returns_when_it_passes_its_check():
    scenario = with_rejected_node()
    fail_checks(scenario, 200)
    assert recover(scenario) < 15
    assert scenario.succeed().restart_count == 1
    assert scenario.logged().count(BAD.message) == 1


def test_a_run_keeps_only_its_minimum_of_replacements_on_rejected_nodes():
    """The check fails everywhere during an outage of a file server, while other jobs free one node after another."""
    scenario = Scenario(2, health_check=["nvidia-smi"]).run("a", "a").warm()
    fail_on(scenario, "a")
    fail_checks(scenario, 1)
    for freed_node in "bcdefg":
        scenario.place(scenario.all(c.RequestBundles)[-1].group, freed_node)
        fail_checks(scenario, 1)
    released_groups = {group for release in scenario.all(c.ReleaseBundles) for group in release.groups}
    held_nodes = {node for (group, _), node in scenario.where.items() if group not in released_groups}
    assert len(held_nodes - {"a"}) == 2
    assert recover(scenario) < 15


def test_a_run_does_not_wait_forever_for_a_node_that_fails_its_check():
    scenario = with_rejected_node()
    fail_checks(scenario, scenario.spec.placement_seconds + 10)
    assert BAD.message in scenario.finish.reason


def test_without_a_health_check_nothing_is_checked():
    scenario = on_three_nodes()
    fail_on(scenario, "b")
    assert recover(scenario) < 0.1
    assert not [start for start in scenario.all(c.StartWorker) if start.check]


def test_bundles_on_unknown_nodes_are_tried_again():
    """A lost bundle of the minimum is placed on a node where nothing can start yet."""
    scenario = Scenario(2, max_restarts=-1).run("a", "b").warm()
    scenario.send(e.NodeLost, "b")
    scenario.wait(30)
    (worker,) = [
        number for number in scenario.starts if number not in scenario.started and not scenario.starts[number].node
    ][-1:]
    scenario.mark()
    scenario.send(e.WorkerFailed, worker, 0, BAD)
    scenario.wait(30)
    assert [start.bundle for start in scenario.new(c.StartWorker)] == [scenario.starts[worker].bundle]


@pytest.mark.parametrize(
    ("step", "loaded", "loop", "is_progress"),
    [(0, 0, 0, False), (500, 500, 0, False), (0, 0, 1, True), (501, 500, 0, True), (0, -1, 0, True)],
)
def test_the_step_at_which_a_run_begins_is_not_progress(step, loaded, loop, is_progress):
    scenario = Scenario(2, max_restarts=1).run("a", "a")
    if loop:
        scenario.send(e.StepReached, 0, 1, loaded=0)
    scenario.fail(0, after=1)
    recover(scenario)
    scenario.send(e.StepReached, step, scenario.generation, loaded=loaded, loop=loop, after=1)
    scenario.fail(0, after=1)
    scenario.wait(5)
    assert (scenario.phase is not Phase.DONE) is is_progress


@pytest.mark.parametrize(("other_ending", "is_shown"), [(CLOSED, True), (SIGKILL, False)])
def test_a_collateral_error_is_shown_in_full_unless_another_failure_explains_it(other_ending, is_shown):
    scenario = Scenario(2, max_restarts=1).run("a", "a").warm()
    other_worker = scenario.rank(1)
    scenario.fail(0, replace(CLOSED, traceback="line 7, in train"))
    scenario.lose(other_worker, other_ending)
    scenario.wait(5)
    assert ("line 7, in train" in scenario.logged()) is is_shown
