"""How ranks leave before a planned change: after the same step, by SIGTERM, or by SIGKILL."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.decisions.scaling import BATCH_SECONDS
from raylaunch._internal.core.coordinator.run import SAVE_SECONDS
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.scenario import CLOSED, NODE_LOST, RAISED, SIGKILL, Scenario

SIGTERM = Ending(EndKind.SIGNALED, signal=15)


def on_three_nodes(*, asks: bool, warm: bool = True) -> Scenario:
    """Return a run of two or three workers, whose third node can be left. `warm`: whether its spares are ready."""
    scenario = Scenario((2, 3))
    scenario.asks = asks
    scenario.place(1, "a", "b")
    scenario.place(2, "c")
    scenario.start()
    scenario.join()
    return scenario.warm() if warm else scenario


def leave(scenario: Scenario) -> None:
    """Let all ranks return after the same step."""
    generation = scenario.generation
    for worker in list(scenario.witness.members.values()):
        scenario.send(e.WorkerReturned, worker, generation, True)


def test_ranks_have_time_to_save():
    scenario = on_three_nodes(asks=True)
    scenario.send(e.NodeDraining, "c", "spot", 120.0)
    scenario.wait(100)
    notice = scenario.new(c.Notify)[-1]
    assert notice.leaves
    assert not notice.stops_run
    assert notice.seconds == pytest.approx(120.0 - BATCH_SECONDS)
    assert (scenario.generation, scenario.killed()) == (1, set())
    leave(scenario)
    assert scenario.generation == 2
    assert [node for node, *_ in scenario.ranks()] == ["a", "b"]
    assert "from 3 to 2 ranks: node c" in scenario.logged()
    scenario.join()
    assert scenario.succeed().restart_count == 0


def test_a_late_answer_to_an_earlier_notice_costs_no_checkpoint():
    """The request to save came before the program's first step."""
    scenario = on_three_nodes(asks=True)
    scenario.send(e.PreemptionAnnounced, "SIGUSR1")
    scenario.send(e.StopRequested, "Ctrl-C")
    scenario.send(e.NoticeIgnored, 1, False)
    assert not scenario.new(c.StopWorkers)


def test_slow_spares_can_not_delay_the_others():
    """Their imports take longer than the node has left."""
    scenario = on_three_nodes(asks=True, warm=False)
    scenario.wait(1)
    scenario.send(e.NodeDraining, "c", "spot", 30.0)
    scenario.wait(16)
    assert [notice.leaves for notice in scenario.new(c.Notify)] == [False, True]


def test_one_rank_can_not_delay_the_others():
    """All ranks have saved when the first returns. What one does afterwards may take long."""
    scenario = on_three_nodes(asks=True)
    scenario.send(e.NodeDraining, "c")
    scenario.send(e.WorkerReturned, scenario.rank(0), 1, True)
    scenario.send(e.WorkerFailed, scenario.rank(1), 1, RAISED)
    assert scenario.generation == 1
    scenario.wait(11)
    assert (scenario.generation, scenario.coordinator.run.restarts.total) == (2, 0)


def test_other_programs_get_sigterm_before_a_node_goes():
    scenario = on_three_nodes(asks=False)
    members = tuple(scenario.rank(rank) for rank in range(3))
    scenario.send(e.NodeDraining, "c", "spot", 30.0)
    scenario.wait(BATCH_SECONDS + 0.1)
    assert scenario.new(c.StopWorkers) == [c.StopWorkers(workers=members, seconds=pytest.approx(30.0 - BATCH_SECONDS))]
    scenario.send(e.WorkerReturned, members[0], 1)
    scenario.lose(members[1], SIGTERM)
    assert scenario.generation == 1
    scenario.wait(31)
    assert (scenario.generation, scenario.coordinator.run.restarts.total) == (2, 0)
    assert members[2] in scenario.killed()


def test_a_needed_node_is_saved_before():
    scenario = Scenario(2, max_restarts=0)
    scenario.asks = True
    scenario.run("a", "b").warm()
    scenario.send(e.NodeDraining, "b", "spot", 60.0)
    scenario.wait(40)
    assert [notice.leaves for notice in scenario.new(c.Notify)] == [False]
    scenario.wait(19)
    assert [notice.leaves for notice in scenario.new(c.Notify)] == [False, False]
    scenario.lose(scenario.rank(1), NODE_LOST)
    assert scenario.coordinator.run.restarts.total == 0


def test_the_ranks_of_a_job_exit_before_a_needed_node_vanishes():
    scenario = Scenario(2, max_restarts=0, has_own_ray=True)
    scenario.asks = True
    scenario.run("a", "b").warm()
    ranks = [scenario.rank(0), scenario.rank(1)]
    scenario.send(e.NodeDraining, "b", "SIGTERM", 29.5)
    assert [notice.leaves for notice in scenario.new(c.Notify)] == [True]
    leave(scenario)
    for worker in ranks:
        scenario.send(e.WorkerLost, worker, SIGKILL, killed=True)

    for seconds in range(1, 15):
        scenario.send(e.NodeUnreachable, "b", seconds, after=1.0)
    assert "waiting for" in scenario.logged()
    assert "no answer" not in scenario.logged()
    scenario.place(scenario.all(c.RequestBundles)[-1].group, "c")
    scenario.start()
    assert (scenario.generation, scenario.coordinator.run.restarts.total) == (2, 0)


def test_two_nodes_are_drained_at_once():
    """Without one of them the run would go on, but not without both."""
    scenario = on_three_nodes(asks=True)
    scenario.send(e.NodeDraining, "b", "spot", 60.0)
    scenario.send(e.NodeDraining, "c", "spot", 60.0)
    scenario.wait(5)
    assert [notice.leaves for notice in scenario.new(c.Notify)][-1] is False


def test_a_needed_node_ends_after_sigterm():
    """The program can't save on request, and many save after SIGTERM."""
    scenario = Scenario(2, timeouts={"shutdown": 7}, max_restarts=0).run("a", "b").warm()
    members = scenario.rank(0), scenario.rank(1)
    scenario.send(e.NodeDraining, "b", "spot", 60.0)
    scenario.wait(52)
    assert not scenario.new(c.StopWorkers)
    scenario.wait(2)
    assert [command.workers for command in scenario.new(c.StopWorkers)] == [members]
    for worker in members:
        scenario.send(e.WorkerReturned, worker, 1)
    assert scenario.phase is Phase.RENDEZVOUS
    scenario.send(e.NodeLost, "b")
    assert 1 in scenario.witness.groups, "Ray moves the lost bundle, and the others are kept"
    scenario.move(1, 1, "c")
    scenario.wait(1)
    scenario.start()
    scenario.join()
    assert scenario.succeed().restart_count == 0


def test_a_stop_does_not_interrupt_a_save():
    """Programs may end at once at a second SIGTERM."""
    scenario = on_three_nodes(asks=False)
    scenario.send(e.NodeDraining, "c", "spot", 60.0)
    scenario.wait(BATCH_SECONDS + 0.1)
    scenario.send(e.StopRequested, "Ctrl-C")
    assert len(scenario.new(c.StopWorkers)) == 1
    scenario.wait(11)
    assert scenario.finish.outcome is Outcome.STOPPED


@pytest.mark.parametrize(("asks", "signals"), [(False, [2]), (True, [])])
def test_the_launchers_signal_is_for_ranks_that_ignore_notices(asks, signals):
    scenario = on_three_nodes(asks=asks)
    scenario.send(e.StopRequested, "Ctrl-C", 2)
    assert [command.signal for command in scenario.all(c.StopWorkers)] == signals


def test_a_stopped_run_saves():
    scenario = Scenario(2)
    scenario.asks = True
    scenario.run("a", "a")
    scenario.send(e.StopRequested, "Ctrl-C")
    leave(scenario)
    assert scenario.finish.outcome is Outcome.STOPPED
    assert not scenario.all(c.StopWorkers)


def test_a_failure_before_leaving_takes_the_place_of_the_planned_change():
    scenario = on_three_nodes(asks=True)
    scenario.send(e.NodeDraining, "c")
    scenario.lose(scenario.rank(0), SIGKILL)
    assert (scenario.generation, scenario.coordinator.run.restarts.total) == (2, 0)


def test_a_preempted_run_saves_and_goes_on():
    scenario = Scenario(2).run("a", "a")
    scenario.send(e.PreemptionAnnounced, "SIGUSR1")
    assert [notice.leaves for notice in scenario.new(c.Notify)] == [False]
    assert "between_steps" in scenario.logged(), "it doesn't ask for notices"
    assert scenario.phase is Phase.RUNNING
    assert scenario.succeed().outcome is Outcome.SUCCEEDED


def saves(scenario: Scenario) -> list[int]:
    """Return the generations that were told to save since the last mark."""
    return [notice.generation for notice in scenario.new(c.Notify) if not notice.leaves]


def test_a_request_to_save_waits_for_ranks():
    scenario = Scenario(2)
    scenario.place(1, "a", "a")
    scenario.send(e.PreemptionAnnounced, "SIGUSR1")
    scenario.start()
    assert not saves(scenario)
    scenario.join()
    assert saves(scenario) == [1]


def test_a_request_to_save_outlives_a_failure():
    scenario = Scenario(2).run("a", "a").warm()
    scenario.send(e.PreemptionAnnounced, "SIGUSR1")
    scenario.fail(0)
    scenario.join()
    assert saves(scenario) == [1, 2]
    scenario.warm()
    scenario.wait(SAVE_SECONDS)  # they have saved by now
    scenario.fail(0)
    scenario.join()
    assert (scenario.generation, saves(scenario)) == (3, [])


def test_a_request_to_save_keeps_no_rank():
    """A newer notice replaces an older one."""
    scenario = on_three_nodes(asks=True)
    scenario.send(e.NodeDraining, "c")
    scenario.wait(BATCH_SECONDS + 0.1)
    scenario.mark()
    scenario.send(e.PreemptionAnnounced, "SIGUSR1")
    assert not scenario.new(c.Notify)
    leave(scenario)
    scenario.join()
    assert saves(scenario) == [2]


def test_a_stop_that_interrupts_a_save_is_told():
    scenario = Scenario(3, timeouts={"shutdown": 7})
    scenario.asks = True
    scenario.run("a", "a", "a")
    scenario.send(e.StopRequested, "Ctrl-C")
    scenario.send(e.WorkerReturned, scenario.rank(1), 1, True)
    scenario.wait(8)
    assert scenario.finish.outcome is Outcome.STOPPED
    assert "ranks 0, 2 " in scenario.logged()
    assert "timeouts.shutdown=7 " in scenario.logged()


@pytest.mark.parametrize("asks", [True, False])
@pytest.mark.parametrize(
    ("job_limit", "by_signal", "announced", "killed_after"),
    [(3, True, 3, 30), (3, False, 30, 30), (90, True, 90, 90), (90, False, 90, 90), (None, True, 30, 30)],
)
def test_a_stop_in_a_ray_job_announces_rays_limit_and_never_kills_sooner(
    asks: bool, job_limit: int | None, by_signal: bool, announced: int, killed_after: int
):
    scenario = Scenario(2, timeouts={"save": 30, "shutdown": 30}, job_stop_seconds=job_limit)
    scenario.asks = asks
    scenario.run("a", "a")
    scenario.send(e.StopRequested, "stop", source=e.StopSource.SIGNAL if by_signal else e.StopSource.COMMAND)
    scenario.wait(killed_after - 1)
    assert f" {announced} s " in scenario.logged()
    assert [notice.seconds for notice in scenario.all(c.Notify)] == [announced]
    assert [stop.seconds for stop in scenario.all(c.StopWorkers)] == ([] if asks else [killed_after])
    assert scenario.phase is Phase.STOPPING
    scenario.wait(2)
    assert scenario.finish.outcome is Outcome.STOPPED


@pytest.mark.parametrize("asks", [True, False])
def test_a_save_that_fails_during_a_stop(asks: bool):
    """The error is reported, even if the program saves in a handler for SIGTERM. The run still counts as stopped."""
    scenario = Scenario(2)
    scenario.asks = asks
    scenario.run("a", "a")
    scenario.send(e.StopRequested, "Ctrl-C")
    scenario.fail(1, CLOSED)
    scenario.fail(0, RAISED)
    assert scenario.finish.outcome is Outcome.STOPPED
    assert RAISED.message in scenario.logged()
    assert CLOSED.message not in scenario.logged()


def test_the_user_learns_what_blocks_growth():
    scenario = Scenario((2, 4))
    scenario.place(1, "a", "b")
    scenario.send(e.OthersWaiting, True, (e.WaitingRequest(name="their-group"),))  # before anything could grow
    scenario.start()
    scenario.wait(5)
    scenario.join()
    assert "their-group" in scenario.logged()


def test_a_finished_run_is_not_started_over():
    """A notice comes during the last step: the ranks return because the training is over."""
    scenario = on_three_nodes(asks=True)
    scenario.send(e.NodeDraining, "c", "spot", 120.0)
    workers = [scenario.rank(rank) for rank in range(3)]
    for worker in workers:
        scenario.send(e.WorkerReturned, worker, 1)
    assert not scenario.killed()
    for worker in workers:
        scenario.send(e.ResultCollected, worker, 1)
    assert scenario.finish.outcome is Outcome.SUCCEEDED


def test_the_end_of_a_drained_node_is_free():
    """Its peers report it first: they have lost their connection."""
    scenario = Scenario(2, max_restarts=0)
    scenario.asks = True
    scenario.run("a", "b").warm()
    scenario.send(e.NodeDraining, "b", "spot", 60.0)
    scenario.fail(0, CLOSED)
    scenario.lose(scenario.rank(1), NODE_LOST)
    assert scenario.phase not in (Phase.SETTLING, Phase.DONE)


def test_a_node_may_die_while_ranks_leave():
    scenario = Scenario((4, 5))
    scenario.asks = True
    scenario.place(1, "a", "a", "b", "b")
    scenario.place(2, "c")
    scenario.start()
    scenario.join()
    scenario.warm()
    scenario.send(e.NodeDraining, "c", "spot", 60.0)
    scenario.send(e.WorkerReturned, scenario.rank(0), 1, True)
    scenario.send(e.NodeLost, "b")
    scenario.wait(20)
    assert scenario.coordinator.run.restarts.total == 0


def failed_after_snapshots() -> Scenario:
    """Return a run whose State has a snapshot of step 50 and a checkpoint of step 20, and whose rank has failed."""
    scenario = Scenario(1, spares=0).run("a")
    scenario.send(e.StepReached, 50, scenario.generation, loaded=0, saved=e.SaveProgress(snapshot=50, checkpoint=20))
    scenario.fail(0)
    scenario.wait(2)
    return scenario


def test_a_stop_during_the_setup_after_a_restart_lets_the_state_save():
    scenario = failed_after_snapshots()
    scenario.start()
    scenario.join()
    scenario.send(e.StopRequested, "Ctrl-C")
    scenario.wait(1)
    assert not scenario.new(c.StopWorkers)
    assert scenario.coordinator.phase is Phase.STOPPING
    leave(scenario)
    assert scenario.coordinator.phase is Phase.DONE


def test_a_stop_between_two_generations_names_the_lost_steps():
    scenario = failed_after_snapshots()
    scenario.send(e.StopRequested, "Ctrl-C")
    assert "step 50" in scenario.logged()
    assert "step 20" in scenario.logged()


def report_saves(scenario: Scenario, step: int, *, checkpoint: int) -> None:
    saved = e.SaveProgress(snapshot=step, checkpoint=checkpoint)
    scenario.send(e.StepReached, step, scenario.generation, loaded=0, saved=saved)


def test_a_stop_names_the_step_that_it_has_saved():
    scenario = Scenario(1).run("a")
    scenario.send(e.StopRequested, "Ctrl-C")
    report_saves(scenario, 52, checkpoint=52)
    leave(scenario)
    assert scenario.logged().count("step 52") == 1
    assert "wasn't" not in scenario.logged()


@pytest.mark.parametrize("ending", ["error in State", "timeout", "second interrupt", "killed"])
def test_a_stop_that_has_not_saved_names_the_step_of_the_next_run(ending):
    scenario = Scenario(1).run("a")
    scenario.send(e.StopRequested, "Ctrl-C")
    report_saves(scenario, 52, checkpoint=20)
    if ending == "error in State":
        leave(scenario)
    elif ending == "timeout":
        scenario.wait(600)
    elif ending == "second interrupt":
        scenario.send(e.StopRequested, "Ctrl-C")
    else:
        scenario.lose(scenario.rank(0))
    assert scenario.finish.outcome is Outcome.STOPPED
    assert "step 52" in scenario.logged()
    assert "step 20" in scenario.logged()


@pytest.mark.parametrize("checkpoint", [20, 52])
@pytest.mark.parametrize("cause", ["drain", "signal"])
def test_a_failure_reports_a_requested_checkpoint_only_if_it_is_missing(cause, checkpoint):
    scenario = on_three_nodes(asks=True)
    report_saves(scenario, 50, checkpoint=20)
    if cause == "drain":
        scenario.send(e.NodeDraining, "c", "spot", 60.0)
    else:
        scenario.send(e.PreemptionAnnounced, "SIGUSR1")
    report_saves(scenario, 52, checkpoint=checkpoint)
    scenario.lose(scenario.rank(2))
    assert ("checkpoint of step" in scenario.logged()) == (checkpoint == 20)


@pytest.mark.parametrize("ending", ["error", "timeout"])
def test_a_planned_change_reports_a_rank_that_has_not_finished_its_own_save(ending):
    scenario = on_three_nodes(asks=True)
    scenario.send(e.NodeDraining, "c", "spot", 60.0)
    scenario.wait(3)
    for rank in (1, 2):
        scenario.send(e.WorkerReturned, scenario.rank(rank), 1, True)
    if ending == "error":
        scenario.fail(0)
    scenario.wait(15)
    assert any("rank 0" in log.text and "checkpoint" in log.text for log in scenario.all(c.Log))
    assert scenario.coordinator.run.restarts.total == 0


def test_growth_does_not_interrupt_the_exit_handlers_of_a_finished_rank():
    scenario = Scenario((1, 2), timeouts={"min_generation_age": 0}).run("a").warm()
    rank = scenario.rank(0)
    scenario.send(e.WorkerReturned, rank, scenario.generation)
    scenario.place(scenario.all(c.RequestBundles)[-1].group, "b")
    scenario.start()
    scenario.wait(600)
    assert not scenario.all(c.Notify)
    scenario.send(e.ResultCollected, rank, 1)
    assert (scenario.finish.outcome, scenario.finish.generation) == (c.Outcome.SUCCEEDED, 1)
