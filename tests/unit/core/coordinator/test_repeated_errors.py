"""An exception or a NaN that returns after a restart may end the run, so the generation in between is told to save."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.scenario import CLOSED, SIGKILL, Scenario, nan

BUG = Ending(EndKind.RAISED, error_type="ValueError", message="no such column")
OUTAGE = Ending(EndKind.RAISED, error_type="OSError")
MISMATCH = Ending(EndKind.SIGNALED, signal=6, _cause=Cause.MISMATCH)
CUDA_ERROR = Ending(EndKind.RAISED, error_type="torch.AcceleratorError", _cause=Cause.DEVICE_ERROR)


def start(nodes="aa", *, max_restarts="auto"):
    scenario = Scenario(2, max_restarts=max_restarts)
    scenario.send(e.ClusterMeasured, nodes=len(set(nodes)), enough=True, growth=e.Growth.BY_HAND)
    return scenario.run(*nodes).warm()


def fail(scenario, ending, *, step):
    """Let both ranks fail after a step. Return whether the run has restarted."""
    generation = scenario.generation
    workers = [scenario.rank(0), scenario.rank(1)]
    scenario.send(e.StepReached, step, generation)
    if isinstance(ending, tuple):
        steps, ending = ending
        scenario.send(e.StateUsed, generation, e.StateAction.DIVERGED, **steps)
    for worker in workers:
        scenario.send(e.WorkerFailed, worker, generation, ending)
    scenario.wait(5)
    if scenario.phase is Phase.DONE:
        assert (scenario.finish.outcome, scenario.finish.root_cause.ending) == (Outcome.FAILED, ending)
        return False
    scenario.join()
    scenario.warm()
    return True


@pytest.mark.parametrize(
    ("first", "second", "second_step", "restarts"),
    [
        pytest.param(BUG, OUTAGE, 10, True, id="any second exception"),
        pytest.param(MISMATCH, MISMATCH, 10, True, id="gloo's abort"),
        pytest.param(CUDA_ERROR, BUG, 10, True, id="after an error of the device"),
        pytest.param(nan(4, 8), nan(6, 20), 30, False, id="the same NaN, found later"),
        pytest.param(*[nan(4, 8, Cause.DEVICE_ERROR)] * 2, 10, True, id="a caught NaN, and another error"),
        pytest.param(nan(0, 0), nan(0, 0), 10, False, id="NaN from the start"),
        pytest.param(nan(4, 8), nan(8, 9), 10, True, id="a later NaN"),
        pytest.param(nan(4, 8), nan(1, 3), 10, True, id="a NaN in the next loop"),
    ],
)
def test_only_a_nan_that_returns_ends_the_run(first, second, second_step, restarts):
    scenario = start()
    assert fail(scenario, first, step=10)
    assert fail(scenario, second, step=second_step) == restarts


def test_neither_a_late_step_nor_another_failure_hides_the_repetition():
    ending = nan(4, 8)
    scenario = start()
    assert fail(scenario, ending, step=10)
    scenario.send(e.StepReached, 11, scenario.generation - 1)
    assert fail(scenario, SIGKILL, step=10)
    assert scenario.assignment(0).follows_exception
    assert not fail(scenario, ending, step=10)


def test_ranks_are_told_to_save_only_between_an_exception_and_the_next_progress():
    scenario = start()
    told = []
    for step, ending in enumerate([SIGKILL, CLOSED, BUG, SIGKILL]):
        scenario.send(e.StepReached, step, scenario.generation)
        scenario.fail(0, ending)
        scenario.wait(60)
        scenario.start()
        scenario.join()
        scenario.warm()
        told.append(scenario.assignment(1).follows_exception)
    assert told == [False, False, True, False]


@pytest.mark.parametrize(
    ("failures", "max_restarts", "is_in_background"),
    [
        pytest.param([(CUDA_ERROR, 10)], 2, True, id="the first error"),
        pytest.param([(CUDA_ERROR, 10)], 1, False, id="the last restart"),
        pytest.param([(CUDA_ERROR, 10), (SIGKILL, 10)], 2, False, id="a kill uses the last restart"),
        pytest.param([(CUDA_ERROR, 10), (CUDA_ERROR, 10)], -1, False, id="the error returns"),
        pytest.param([(CUDA_ERROR, 10), (CUDA_ERROR, 11)], 2, True, id="the error returns after progress"),
        pytest.param([(BUG, 10)], -1, True, id="a bug"),
        pytest.param([(BUG, 10), (CUDA_ERROR, 10)], -1, False, id="an earlier bug"),
        pytest.param([(nan(4, 8), 10)], -1, False, id="a NaN"),
    ],
)
def test_training_goes_on_during_the_save_only_if_the_error_may_return(failures, max_restarts, is_in_background):
    scenario = start(max_restarts=max_restarts)
    for ending, step in failures:
        assert fail(scenario, ending, step=step)
    assert scenario.assignment(1).follows_exception
    assert scenario.assignment(1).may_save_in_background == is_in_background


@pytest.mark.parametrize(("nodes", "is_in_background"), [("aa", False), ("ab", True)])
def test_training_waits_for_the_save_if_the_run_could_leave_its_only_node(nodes, is_in_background):
    scenario = start(nodes)
    scenario.send(e.ClusterMeasured, nodes=3, enough=True, growth=e.Growth.BY_HAND)
    assert fail(scenario, CUDA_ERROR, step=10)
    assert scenario.assignment(1).may_save_in_background == is_in_background


def test_the_run_does_not_end_before_a_generation_was_told_to_save():
    scenario = start()
    steps, ending = nan(4, 8)
    late_worker = scenario.rank(1)
    scenario.fail(0, SIGKILL)
    scenario.send(e.StateUsed, 1, e.StateAction.DIVERGED, **steps)
    scenario.send(e.WorkerFailed, late_worker, 1, ending)
    scenario.join()
    scenario.warm()
    assert not scenario.assignment(0).follows_exception
    assert fail(scenario, nan(4, 8), step=0)
    assert scenario.assignment(0).follows_exception
    assert not fail(scenario, nan(4, 8), step=0)


def test_the_generation_after_a_nan_checks_the_suspect_steps():
    scenario = start()
    assert fail(scenario, nan(4, 8), step=8)
    assert scenario.assignment(0).last_suspect_step == 7


def test_a_nan_at_the_same_steps_of_a_later_loop_is_a_new_nan():
    scenario = start()
    assert fail(scenario, nan(4, 8), step=8)
    for restarts in (True, False):
        scenario.send(e.StepReached, 8, scenario.generation, loop=1)
        assert fail(scenario, nan(4, 8), step=8) == restarts


@pytest.mark.parametrize(("ending", "restarts"), [(BUG, 5), (nan(4, 8), 1)])
def test_max_restarts_is_obeyed_except_for_a_nan(ending, restarts):
    scenario = start(max_restarts=5)
    for _ in range(restarts):
        assert fail(scenario, ending, step=10)
    assert not fail(scenario, ending, step=10)


def fail_twice_on_one_node():
    scenario = start("ab", max_restarts=-1)
    scenario.fail(1, BUG)
    scenario.join()
    scenario.warm()
    scenario.fail(1, BUG)
    return scenario


def test_an_exception_that_only_one_node_repeats_excludes_that_node():
    scenario = fail_twice_on_one_node()
    scenario.wait(5)
    assert scenario.phase is not Phase.DONE
    assert "the node is excluded" in scenario.logged()


def test_no_node_is_excluded_once_a_slower_node_has_raised_the_exception_too():
    scenario = fail_twice_on_one_node()
    scenario.fail(0, BUG, after=1.0)
    scenario.wait(5)
    assert scenario.generation == 3
    assert "excluded" not in scenario.logged()
