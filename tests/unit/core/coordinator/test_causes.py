"""A real exception gets its row in the table of causes, and the coordinator applies that row's remedy."""

from __future__ import annotations

import re

import pytest

from raylaunch._internal.causes import Cause
from raylaunch._internal.classification import ending_of, watchdog_ending
from raylaunch._internal.core.coordinator.run import StepStatistics
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import ImportEarly
from raylaunch._internal.workers.forks.failure_details import explain_ending, write_error_file
from raylaunch.errors import Ending, EndKind
from tests.helpers.documentation import ROOT
from tests.helpers.scenario import SIGABRT, Scenario


def start(*, essential_nodes=(), retry_repeated_exceptions=False):
    """Start a run on the nodes "a" and "b". The run needs only one node, unless a node is essential."""
    scenario = Scenario(2 if essential_nodes else (1, 2), retry_repeated_exceptions=retry_repeated_exceptions)
    scenario.send(e.ClusterMeasured, nodes=3, enough=True, growth=e.Growth.BY_HAND, essential_nodes=essential_nodes)
    if essential_nodes:
        return scenario.run("a", "b").warm()
    scenario.place(1, "a")
    scenario.place(2, "b")
    scenario.start()
    scenario.join()
    return scenario.warm()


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
        scenario.fail(0, ending_of(error))
        scenario.wait(5)
        if scenario.phase is Phase.DONE:
            break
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


@pytest.mark.parametrize(
    ("error", "seconds", "steps", "attempts"),
    [
        pytest.param(NameError(), 5, [9] * 4, 1, id="an early typo"),
        pytest.param(TypeError(), 300, [0] * 4, 1, id="a typo after a long setup"),
        pytest.param(AttributeError(), 40, [90, 95, 99, 80], 2, id="a typo after a training with a time limit"),
        pytest.param(RuntimeError(), 40, [100] * 4, 2, id="torch.save without a directory"),
        pytest.param(PermissionError(), 40, [100] * 4, 2, id="a file that can't be written"),
        pytest.param(RuntimeError(), 40, [90, 70, 99, 80], 4, id="an exception at varying steps"),
        pytest.param(KeyError("lr"), 5, [9] * 4, 1, id="a misspelled key"),
        pytest.param(KeyError("path"), 40, [100] * 4, 2, id="a misspelled key after the training"),
        pytest.param(KeyError("label"), 40, [90, 70, 99, 80], 4, id="a bad sample"),
        pytest.param(TypeError("'NoneType' object is not iterable"), 40, [90, 70, 99, 80], 4, id="an unread image"),
        pytest.param(OSError(), 5, [9] * 4, 4, id="an outage"),
    ],
)
def test_how_often_a_plain_function_trains(error, seconds, steps, attempts):
    scenario = start()
    assert count_attempts(scenario, error, seconds=seconds, steps=steps) == attempts
    if attempts <= 2:
        assert "excluded" not in scenario.logged()


@pytest.mark.parametrize(("starts", "is_ended"), [([0, 100, 100], False), ([100, 100], True)])
@pytest.mark.parametrize("error", [AttributeError(), OSError()])
def test_a_function_keeps_its_restarts_only_if_it_resumes_from_a_newer_checkpoint(error, starts, is_ended):
    scenario = start()
    for loaded in starts:
        count_attempts(scenario, error, seconds=40, steps=[200], source=e.StepSource.OPTIMIZER, loaded=loaded)
    assert (scenario.phase is Phase.DONE) == is_ended


@pytest.mark.parametrize(("optimizer_steps", "is_ended"), [([700, 900], False), ([700, 700], True)])
def test_two_outages_in_one_reported_epoch_are_no_repetition(optimizer_steps, is_ended):
    scenario = start()
    for since in optimizer_steps:
        count_attempts(
            scenario, ConnectionResetError(), seconds=40, steps=[1], source=e.StepSource.PROGRAM, since=since
        )
    assert (scenario.phase is Phase.DONE) == is_ended


def test_the_optimizer_steps_of_an_unfinished_epoch_add_no_useful_time():
    statistics = StepStatistics()
    statistics.record(e.StepReached(step=1, generation=1, seconds=3600))
    totals = statistics.totals()
    statistics.record(e.StepReached(step=1, generation=1, seconds=6800, since=900))
    assert (statistics.totals(), statistics.latest.since) == (totals, 900)


@pytest.mark.parametrize("seconds", [5, 40])
def test_torchruns_policy_uses_all_restarts_for_a_typo_and_blames_no_node(seconds):
    scenario = start(retry_repeated_exceptions=True)
    assert count_attempts(scenario, NameError(), seconds=seconds) == 4
    assert "excluded" not in scenario.logged()


@pytest.mark.parametrize(("path", "checkpoint", "attempts"), [("/ckpt", -1, 2), ("/ckpt", 100, 1), ("", -1, 1)])
def test_an_early_typo_restarts_only_to_rescue_the_steps_of_state(path, checkpoint, attempts):
    scenario = start()
    scenario.send(e.StateUsed, 1, e.StateAction.BEGAN, path=path)
    saved = e.SaveProgress(snapshot=100, checkpoint=checkpoint)
    assert count_attempts(scenario, NameError(), seconds=5, source=e.StepSource.PROGRAM, saved=saved) == attempts
    assert "excluded" not in scenario.logged()


@pytest.mark.parametrize(
    ("error", "attempts"), [(ValueError(), 2), (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED"), 4)]
)
def test_a_node_that_the_run_needs_is_not_suspected(error, attempts):
    scenario = start(essential_nodes=("a", "b"))
    assert count_attempts(scenario, error, seconds=1) == attempts
    assert "excluded" not in scenario.logged()


def script_ending(error, folder):
    write_error_file(error, str(folder / "error.json"), skip_frames=0)
    return explain_ending(Ending(EndKind.EXITED, exit_code=1), str(folder / "error.json"), "", is_script=True)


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
