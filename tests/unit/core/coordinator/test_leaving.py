"""How ranks leave before a planned change: after the same step, by SIGTERM, or by SIGKILL."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.decisions.scaling import BATCH_SECONDS
from raylaunch._internal.core.coordinator.run import SAVE_SECONDS
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch.errors import Ending, EndKind
from tests.helpers.scenario import CLOSED, NODE_LOST, RAISED, SIGKILL, Story

SIGTERM = Ending(EndKind.SIGNALED, signal=15)


def on_three_nodes(*, asks: bool, warm: bool = True) -> Story:
    """Return a run of two or three workers, whose third node can be left. `warm`: whether its spares are ready."""
    story = Story((2, 3))
    story.asks = asks
    story.place(1, "a", "b")
    story.place(2, "c")
    story.start()
    story.join()
    return story.warm() if warm else story


def leave(story: Story) -> None:
    """Let all ranks return after the same step."""
    generation = story.generation
    for worker in list(story.witness.members.values()):
        story.send(e.WorkerReturned, worker, generation, True)


def test_ranks_have_time_to_save():
    story = on_three_nodes(asks=True)
    story.send(e.NodeDraining, "c", "spot", 120.0)
    story.wait(100)
    notice = story.new(c.Notify)[-1]
    assert notice.leaves
    assert not notice.stops_run
    assert notice.seconds == pytest.approx(120.0 - BATCH_SECONDS)
    assert (story.generation, story.killed()) == (1, set())
    leave(story)
    assert story.generation == 2
    assert [node for node, *_ in story.ranks()] == ["a", "b"]
    assert "from 3 to 2 ranks: node c" in story.logged()
    story.join()
    assert story.succeed().restarts == 0


def test_a_late_answer_to_an_earlier_notice_costs_no_checkpoint():
    """The request to save came before the program's first step."""
    story = on_three_nodes(asks=True)
    story.send(e.PreemptionAnnounced, "SIGUSR1")
    story.send(e.StopRequested, "Ctrl-C")
    story.send(e.NoticeIgnored, 1, False)
    assert not story.new(c.StopWorkers)


def test_slow_spares_can_not_delay_the_others():
    """Their imports take longer than the node has left."""
    story = on_three_nodes(asks=True, warm=False)
    story.wait(1)
    story.send(e.NodeDraining, "c", "spot", 30.0)
    story.wait(16)
    assert [notice.leaves for notice in story.new(c.Notify)] == [False, True]


def test_one_rank_can_not_delay_the_others():
    """All ranks have saved when the first returns. What one does afterwards may take long."""
    story = on_three_nodes(asks=True)
    story.send(e.NodeDraining, "c")
    story.send(e.WorkerReturned, story.rank(0), 1, True)
    story.send(e.WorkerFailed, story.rank(1), 1, RAISED)
    assert story.generation == 1
    story.wait(11)
    assert (story.generation, story.coordinator.run.restarts.total) == (2, 0)


def test_other_programs_get_sigterm_before_a_node_goes():
    story = on_three_nodes(asks=False)
    members = tuple(story.rank(rank) for rank in range(3))
    story.send(e.NodeDraining, "c", "spot", 30.0)
    story.wait(BATCH_SECONDS + 0.1)
    assert story.new(c.StopWorkers) == [c.StopWorkers(workers=members, seconds=pytest.approx(30.0 - BATCH_SECONDS))]
    story.send(e.WorkerReturned, members[0], 1)
    story.lose(members[1], SIGTERM)
    assert story.generation == 1
    story.wait(31)
    assert (story.generation, story.coordinator.run.restarts.total) == (2, 0)
    assert members[2] in story.killed()


def test_a_needed_node_is_saved_before():
    story = Story(2, max_restarts=0)
    story.asks = True
    story.run("a", "b").warm()
    story.send(e.NodeDraining, "b", "spot", 60.0)
    story.wait(40)
    assert [notice.leaves for notice in story.new(c.Notify)] == [False]
    story.wait(19)
    assert [notice.leaves for notice in story.new(c.Notify)] == [False, False]
    story.lose(story.rank(1), NODE_LOST)
    assert story.coordinator.run.restarts.total == 0


def test_two_nodes_are_drained_at_once():
    """Without one of them the run would go on, but not without both."""
    story = on_three_nodes(asks=True)
    story.send(e.NodeDraining, "b", "spot", 60.0)
    story.send(e.NodeDraining, "c", "spot", 60.0)
    story.wait(5)
    assert [notice.leaves for notice in story.new(c.Notify)][-1] is False


def test_a_needed_node_ends_after_sigterm():
    """The program can't save on request, and many save after SIGTERM."""
    story = Story(2, timeouts={"stop": 7}, max_restarts=0).run("a", "b").warm()
    members = story.rank(0), story.rank(1)
    story.send(e.NodeDraining, "b", "spot", 60.0)
    story.wait(52)
    assert not story.new(c.StopWorkers)
    story.wait(2)
    assert [command.workers for command in story.new(c.StopWorkers)] == [members]
    for worker in members:
        story.send(e.WorkerReturned, worker, 1)
    assert story.phase is Phase.RENDEZVOUS
    story.send(e.NodeLost, "b")
    assert 1 in story.witness.groups, "Ray moves the lost bundle, and the others are kept"
    story.move(1, 1, "c")
    story.wait(1)
    story.start()
    story.join()
    assert story.succeed().restarts == 0


def test_a_stop_does_not_interrupt_a_save():
    """Programs may end at once at a second SIGTERM."""
    story = on_three_nodes(asks=False)
    story.send(e.NodeDraining, "c", "spot", 60.0)
    story.wait(BATCH_SECONDS + 0.1)
    story.send(e.StopRequested, "Ctrl-C")
    assert len(story.new(c.StopWorkers)) == 1
    story.wait(11)
    assert story.finish.outcome is Outcome.STOPPED


@pytest.mark.parametrize(("asks", "signals"), [(False, [2]), (True, [])])
def test_the_launchers_signal_is_for_ranks_that_ignore_notices(asks, signals):
    story = on_three_nodes(asks=asks)
    story.send(e.StopRequested, "Ctrl-C", 2)
    assert [command.signal for command in story.all(c.StopWorkers)] == signals


def test_a_stopped_run_saves():
    story = Story(2)
    story.asks = True
    story.run("a", "a")
    story.send(e.StopRequested, "Ctrl-C")
    leave(story)
    assert story.finish.outcome is Outcome.STOPPED
    assert not story.all(c.StopWorkers)


def test_a_failure_before_leaving_is_a_failure():
    story = on_three_nodes(asks=True)
    story.send(e.NodeDraining, "c")
    story.lose(story.rank(0), SIGKILL)
    assert (story.generation, story.coordinator.run.restarts.total) == (2, 1)


def test_a_preempted_run_saves_and_goes_on():
    story = Story(2).run("a", "a")
    story.send(e.PreemptionAnnounced, "SIGUSR1")
    assert [notice.leaves for notice in story.new(c.Notify)] == [False]
    assert "between_steps" in story.logged(), "it doesn't ask for notices"
    assert story.phase is Phase.RUNNING
    assert story.succeed().outcome is Outcome.SUCCEEDED


def saves(story: Story) -> list[int]:
    """Return the generations that were told to save since the last mark."""
    return [notice.generation for notice in story.new(c.Notify) if not notice.leaves]


def test_a_request_to_save_waits_for_ranks():
    story = Story(2)
    story.place(1, "a", "a")
    story.send(e.PreemptionAnnounced, "SIGUSR1")
    story.start()
    assert not saves(story)
    story.join()
    assert saves(story) == [1]


def test_a_request_to_save_outlives_a_failure():
    story = Story(2).run("a", "a").warm()
    story.send(e.PreemptionAnnounced, "SIGUSR1")
    story.fail(0)
    story.join()
    assert saves(story) == [1, 2]
    story.warm()
    story.wait(SAVE_SECONDS)  # they have saved by now
    story.fail(0)
    story.join()
    assert (story.generation, saves(story)) == (3, [])


def test_a_request_to_save_keeps_no_rank():
    """A newer notice replaces an older one."""
    story = on_three_nodes(asks=True)
    story.send(e.NodeDraining, "c")
    story.wait(BATCH_SECONDS + 0.1)
    story.mark()
    story.send(e.PreemptionAnnounced, "SIGUSR1")
    assert not story.new(c.Notify)
    leave(story)
    story.join()
    assert saves(story) == [2]


def test_a_stop_that_interrupts_a_save_is_told():
    story = Story(3, timeouts={"stop": 7})
    story.asks = True
    story.run("a", "a", "a")
    story.send(e.StopRequested, "Ctrl-C")
    story.send(e.WorkerReturned, story.rank(1), 1, True)
    story.wait(8)
    assert story.finish.outcome is Outcome.STOPPED
    assert "ranks 0, 2 " in story.logged()
    assert "timeouts.stop=7 " in story.logged()


@pytest.mark.parametrize("asks", [True, False])
@pytest.mark.parametrize(
    ("job_limit", "by_signal", "announced", "killed_after"),
    [(3, True, 3, 30), (3, False, 30, 30), (90, True, 90, 90), (90, False, 90, 90), (None, True, 30, 30)],
)
def test_a_stop_in_a_ray_job_announces_rays_limit_and_never_kills_sooner(
    asks: bool, job_limit: int | None, by_signal: bool, announced: int, killed_after: int
):
    story = Story(2, timeouts={"stop": 30}, job_stop_seconds=job_limit)
    story.asks = asks
    story.run("a", "a")
    story.send(e.StopRequested, "stop", by_signal=by_signal)
    story.wait(killed_after - 1)
    assert f" {announced} s " in story.logged()
    assert [notice.seconds for notice in story.all(c.Notify)] == [announced]
    assert [stop.seconds for stop in story.all(c.StopWorkers)] == ([] if asks else [killed_after])
    assert story.phase is Phase.STOPPING
    story.wait(2)
    assert story.finish.outcome is Outcome.STOPPED


@pytest.mark.parametrize("asks", [True, False])
def test_a_save_that_fails_during_a_stop(asks: bool):
    """The error is reported, even if the program saves in a handler for SIGTERM. The run still counts as stopped."""
    story = Story(2)
    story.asks = asks
    story.run("a", "a")
    story.send(e.StopRequested, "Ctrl-C")
    story.fail(1, CLOSED)
    story.fail(0, RAISED)
    assert story.finish.outcome is Outcome.STOPPED
    assert RAISED.message in story.logged()
    assert CLOSED.message not in story.logged()


def test_the_user_learns_what_blocks_growth():
    story = Story((2, 4))
    story.place(1, "a", "b")
    story.send(e.OthersWaiting, True, ("their-group",))  # before anything could grow
    story.start()
    story.wait(5)
    story.join()
    assert "their-group" in story.logged()


def test_a_finished_run_is_not_started_over():
    """A notice comes during the last step: the ranks return because the training is over."""
    story = on_three_nodes(asks=True)
    story.send(e.NodeDraining, "c", "spot", 120.0)
    workers = [story.rank(rank) for rank in range(3)]
    for worker in workers:
        story.send(e.WorkerReturned, worker, 1)
    assert not story.killed()
    for worker in workers:
        story.send(e.ResultCollected, worker, 1)
    assert story.finish.outcome is Outcome.SUCCEEDED


def test_the_end_of_a_drained_node_is_free():
    """Its peers report it first: they have lost their connection."""
    story = Story(2, max_restarts=0)
    story.asks = True
    story.run("a", "b").warm()
    story.send(e.NodeDraining, "b", "spot", 60.0)
    story.fail(0, CLOSED)
    story.lose(story.rank(1), NODE_LOST)
    assert story.phase not in (Phase.SETTLING, Phase.DONE)


def test_a_node_may_die_while_ranks_leave():
    story = Story((4, 5))
    story.asks = True
    story.place(1, "a", "a", "b", "b")
    story.place(2, "c")
    story.start()
    story.join()
    story.warm()
    story.send(e.NodeDraining, "c", "spot", 60.0)
    story.send(e.WorkerReturned, story.rank(0), 1, True)
    story.send(e.NodeLost, "b")
    story.wait(20)
    assert story.coordinator.run.restarts.total == 0


def failed_after_snapshots() -> Story:
    """Return a run whose State has a snapshot of step 50 and a checkpoint of step 20, and whose rank has failed."""
    story = Story(1, spares=0).run("a")
    story.send(e.StepReached, 50, story.generation, loaded=0, saved=e.StateReport(snapshot=50, checkpoint=20))
    story.fail(0)
    story.wait(2)
    return story


def test_a_stop_during_the_setup_after_a_restart_lets_the_state_save():
    story = failed_after_snapshots()
    story.start()
    story.join()
    story.send(e.StopRequested, "Ctrl-C")
    story.wait(1)
    assert not story.new(c.StopWorkers)
    assert story.coordinator.phase is Phase.STOPPING
    leave(story)
    assert story.coordinator.phase is Phase.DONE


def test_a_stop_between_two_generations_names_the_lost_steps():
    story = failed_after_snapshots()
    story.send(e.StopRequested, "Ctrl-C")
    assert "step 50" in story.logged()
    assert "step 20" in story.logged()


def report_saves(story: Story, step: int, *, checkpoint: int) -> None:
    saved = e.StateReport(snapshot=step, checkpoint=checkpoint)
    story.send(e.StepReached, step, story.generation, loaded=0, saved=saved)


def test_a_stop_names_the_step_that_it_has_saved():
    story = Story(1).run("a")
    story.send(e.StopRequested, "Ctrl-C")
    report_saves(story, 52, checkpoint=52)
    leave(story)
    assert story.logged().count("step 52") == 1
    assert "wasn't" not in story.logged()


@pytest.mark.parametrize("ending", ["error in State", "timeout", "second interrupt", "killed"])
def test_a_stop_that_has_not_saved_names_the_step_of_the_next_run(ending):
    story = Story(1).run("a")
    story.send(e.StopRequested, "Ctrl-C")
    report_saves(story, 52, checkpoint=20)
    if ending == "error in State":
        leave(story)
    elif ending == "timeout":
        story.wait(600)
    elif ending == "second interrupt":
        story.send(e.StopRequested, "Ctrl-C")
    else:
        story.lose(story.rank(0))
    assert story.finish.outcome is Outcome.STOPPED
    assert "step 52" in story.logged()
    assert "step 20" in story.logged()


@pytest.mark.parametrize("checkpoint", [20, 52])
@pytest.mark.parametrize("cause", ["drain", "signal"])
def test_a_failure_reports_a_requested_checkpoint_only_if_it_is_missing(cause, checkpoint):
    story = on_three_nodes(asks=True)
    report_saves(story, 50, checkpoint=20)
    if cause == "drain":
        story.send(e.NodeDraining, "c", "spot", 60.0)
    else:
        story.send(e.PreemptionAnnounced, "SIGUSR1")
    report_saves(story, 52, checkpoint=checkpoint)
    story.lose(story.rank(2))
    assert ("checkpoint of step" in story.logged()) == (checkpoint == 20)


@pytest.mark.parametrize("ending", ["error", "timeout"])
def test_a_planned_change_reports_a_rank_that_has_not_finished_its_own_save(ending):
    story = on_three_nodes(asks=True)
    story.send(e.NodeDraining, "c", "spot", 60.0)
    story.wait(3)
    for rank in (1, 2):
        story.send(e.WorkerReturned, story.rank(rank), 1, True)
    if ending == "error":
        story.fail(0)
    story.wait(15)
    assert any("rank 0" in log.text and "checkpoint" in log.text for log in story.all(c.Log))
    assert story.coordinator.run.restarts.total == 0


def test_growth_does_not_interrupt_the_exit_handlers_of_a_finished_rank():
    story = Story((1, 2), timeouts={"min_generation_age": 0}).run("a").warm()
    rank = story.rank(0)
    story.send(e.WorkerReturned, rank, story.generation)
    story.place(story.all(c.RequestBundles)[-1].group, "b")
    story.start()
    story.wait(600)
    assert not story.all(c.Notify)
    story.send(e.ResultCollected, rank, 1)
    assert (story.finish.outcome, story.finish.generation) == (c.Outcome.SUCCEEDED, 1)
