"""A real exception gets its row in the table of causes, and the coordinator applies that row's remedy."""

from __future__ import annotations

import re

import pytest

from raylaunch._internal.core.coordinator.journal import decode
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import ImportEarly
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.classification import ending_of, watchdog_ending
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.documentation import ROOT
from tests.helpers.endings import explain, record_uncaught
from tests.helpers.scenario import CLOSED, SIGABRT, SIGKILL, Scenario


def start(*, essential_nodes=(), max_restarts="auto"):
    """Start a run on the nodes "a" and "b". The run needs only one node, unless a node is essential."""
    scenario = Scenario(2 if essential_nodes else (1, 2), max_restarts=max_restarts)
    scenario.send(e.ClusterMeasured, nodes=3, enough=True, growth=e.Growth.BY_HAND, essential_nodes=essential_nodes)
    if essential_nodes:
        return scenario.run("a", "b").warm()
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.join()
    return scenario.warm()


def wait_for_backoff(scenario):
    scenario.wait(max(0.0, scenario.coordinator.rendezvous.began_at - scenario.now) + 0.001)


def count_attempts(scenario, error, *, seconds, steps=(100, 100, 100, 100), **step_fields):
    """Let each generation train and raise the error on rank 0. Return how many generations the run has had."""
    step_fields = {"source": e.StepSource.COUNT, "loaded": 0, **step_fields}
    for step in steps:
        if step:
            scenario.send(e.FirstStep, scenario.generation)
            scenario.send(e.StepReached, step, scenario.generation, **step_fields)
        scenario.wait(seconds)
        for command in scenario.all(ImportEarly):
            scenario.send(e.WorkerReady, command.worker, port=1)
        scenario.fail(0, error if isinstance(error, Ending) else ending_of(error))
        scenario.wait(5)
        if scenario.phase is Phase.DONE:
            break
        scenario.start()
        wait_for_backoff(scenario)
        scenario.join()
        scenario.warm()
    return scenario.generation


def test_the_reference_has_the_same_table():
    text = (ROOT / "docs/reference/failures.md").read_text()
    rows = re.findall(r"^\| `(\w+)` \| .* \| (.*) \| (\d) \| (.*) \|$", text, flags=re.MULTILINE)
    causes = [cause for cause in Cause if cause is not Cause.NONE]
    assert rows == [
        (cause.value, cause.origin.value, str(cause.priority.value), cause.remedy.value) for cause in causes
    ]


CUDA_ERROR = RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED")
UNREAD_IMAGE = AttributeError("'NoneType' object has no attribute 'shape'")
SAVED = {"source": e.StepSource.PROGRAM, "saved": e.SaveProgress(snapshot=100)}


@pytest.mark.parametrize(
    ("error", "seconds", "attempts"),
    [
        pytest.param(NameError(), 5, 1, id="an early exception"),
        pytest.param(FileNotFoundError(), 40, 1, id="a late exception"),
        pytest.param(SystemExit("no test set"), 40, 1, id="sys.exit"),
        pytest.param(Ending(EndKind.EXITED, exit_code=1), 5, 4, id="a process that dies"),
        pytest.param(RuntimeError("CUDA driver error: unknown error"), 5, 4, id="an error of the driver"),
        pytest.param(RuntimeError(f"Caught in a thread.\nRuntimeError: {CUDA_ERROR}"), 5, 4, id="a quoted error"),
        pytest.param(RuntimeError("[../gloo/transport/tcp/pair.cc:1] No route to host"), 5, 4, id="an error of gloo"),
        pytest.param(CUDA_ERROR, 5, 4, id="an error of the device"),
        pytest.param(CLOSED, 5, 4, id="an error of the network"),
        pytest.param(SIGKILL, 5, 4, id="a kill"),
    ],
)
@pytest.mark.parametrize("declared", ["nothing", "max_restarts", "State", "progress"])
def test_how_often_a_function_trains(error, seconds, attempts, declared):
    scenario = start(essential_nodes=("a", "b"), max_restarts=3 if declared == "max_restarts" else "auto")
    step_fields = {"State": SAVED, "progress": {"source": e.StepSource.PROGRAM}}.get(declared, {})
    expected = attempts if declared == "nothing" else 4
    assert count_attempts(scenario, error, seconds=seconds, **step_fields) == expected
    assert scenario.phase is Phase.DONE
    assert "excluded" not in scenario.logged()
    assert ("pass max_restarts" in scenario.finish.reason) == (expected == 1)


@pytest.mark.parametrize(
    ("step", "loop", "saved", "is_saved"),
    [
        pytest.param(100, 0, e.SaveProgress(), False, id="nothing"),
        pytest.param(0, 0, e.SaveProgress(snapshot=0), False, id="a snapshot of step 0"),
        pytest.param(0, 0, e.SaveProgress(snapshot=0, checkpoint=0), False, id="a checkpoint of step 0"),
        pytest.param(1, 0, e.SaveProgress(snapshot=1), True, id="a snapshot of step 1"),
        pytest.param(100, 0, e.SaveProgress(checkpoint=100), True, id="the checkpoint of an earlier run"),
        pytest.param(100, 0, e.SaveProgress(snapshot=100), True, id="first_step"),
        pytest.param(0, 1, e.SaveProgress(snapshot=0), True, id="step 0 of a second loop"),
    ],
)
def test_only_a_state_that_has_saved_training_gets_all_restarts(step, loop, saved, is_saved):
    scenario = start(essential_nodes=("a", "b"))
    scenario.send(e.StepReached, step, scenario.generation, loaded=step, loop=loop, saved=saved)
    assert count_attempts(scenario, ValueError(), seconds=5, steps=[0] * 4) == (4 if is_saved else 1)


def test_a_typo_in_an_old_journal_is_an_exception():
    assert decode(Ending, {"kind": "raised", "_cause": "typo"}) == Ending(EndKind.RAISED)


def test_an_exception_that_follows_from_a_kill_does_not_end_the_run():
    scenario = start(essential_nodes=("a", "b"))
    for generation in (1, 2):
        survivor = scenario.rank(0)
        scenario.fail(1, SIGKILL)
        scenario.send(e.WorkerFailed, survivor, generation, ending_of(KeyError("rank 1")))
        scenario.join()
        scenario.warm()
    assert count_attempts(scenario, ValueError(), seconds=1, steps=[1]) == 3


def test_a_node_that_has_lost_its_mount_is_left():
    scenario = start()
    for _ in range(2):
        scenario.send(e.StepReached, 100, scenario.generation, **SAVED)
        scenario.fail(0, ending_of(UNREAD_IMAGE))
        scenario.wait(5)
        scenario.join()
        scenario.warm()
    assert [node for node, *_ in scenario.ranks()] == ["b"]


def outlasted_seconds(scenario, error, *, trained_seconds, **step_fields):
    """Let all generations fail at once after a training. Return the time from the first failure to the last start."""
    count_attempts(scenario, error, seconds=trained_seconds, steps=[100], **step_fields)
    first_failure_at = scenario.coordinator.run.incidents.recoveries[0].failed_at
    count_attempts(scenario, error, seconds=0, steps=[0] * 4)
    assert scenario.phase is Phase.DONE
    return scenario.coordinator.generation.promoted_at - first_failure_at


@pytest.mark.parametrize(
    ("max_restarts", "step_fields"),
    [
        pytest.param("auto", SAVED, id="State"),
        pytest.param("auto", {"source": e.StepSource.PROGRAM}, id="progress"),
        pytest.param(3, {}, id="a script without steps"),
    ],
)
def test_the_longer_a_run_has_trained_the_longer_an_outage_may_last(max_restarts, step_fields):
    def outlasted(trained_seconds):
        scenario = start(essential_nodes=("a", "b"), max_restarts=max_restarts)
        return outlasted_seconds(scenario, OSError(), trained_seconds=trained_seconds, **step_fields)

    assert 120 < outlasted(3600) < outlasted(7 * 86_400) < 600


@pytest.mark.parametrize(
    ("error", "trained_seconds", "failures"),
    [
        pytest.param(OSError(), 3600, 1, id="the first failure"),
        pytest.param(SIGKILL, 3600, 3, id="kills"),
        pytest.param(OSError(), 1, 3, id="a short run"),
    ],
)
def test_other_restarts_do_not_wait_for_an_outage(error, trained_seconds, failures):
    scenario = start(essential_nodes=("a", "b"))
    count_attempts(scenario, error, seconds=trained_seconds, steps=[100], **SAVED)
    count_attempts(scenario, error, seconds=0, steps=[0] * (failures - 1))
    delays = [recovery.formed_at - recovery.failed_at for recovery in scenario.coordinator.run.incidents.recoveries]
    assert len(delays) == failures
    assert max(delays) < 6


def script_ending(error, folder):
    record_uncaught(error, folder)
    return explain(Ending(EndKind.EXITED, exit_code=1), folder, is_script=True)


def test_the_failed_save_of_a_script_causes_a_warning(tmp_path):
    scenario = start()
    scenario.asks = True
    scenario.send(e.StopRequested, reason="Ctrl-C")
    scenario.fail(0, script_ending(OSError("the disk is full"), tmp_path))
    assert re.search("the disk is full.*no checkpoint", scenario.logged())


@pytest.mark.parametrize("observer", ["function", "script", "watchdog"])
def test_an_uncorrectable_ecc_error_excludes_the_node_at_once(tmp_path, observer):
    error = RuntimeError("CUDA error: uncorrectable ECC error encountered")
    endings = {
        "function": ending_of(error),
        "script": script_ending(error, tmp_path),
        "watchdog": watchdog_ending(SIGABRT, f"watchdog thread terminated with exception: {error}"),
    }
    scenario = start()
    scenario.fail(1, endings[observer])
    scenario.wait(5)
    assert scenario.generation == 2
    assert [node for node, *_ in scenario.ranks()] == ["a"]
