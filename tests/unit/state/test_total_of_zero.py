"""A program that runs with the total 0 only loads, as for an evaluation."""

from __future__ import annotations

import contextlib
import os

import pytest
import torch

from raylaunch import PlannedExit, State
from raylaunch.state._run import run_link
from tests.helpers.disks import mounted_disk
from tests.unit.state.counters import finish, new_state, resumed_step, save_at

#: The step at which each kind of training has ended. The first one has paused within its first epoch.
SAVED_STEPS = {"begun": 1, "unfinished": 3, "finished": 4, "empty": 0, "missing": 0}


def program(path, loop, epochs, *, pause_at=None):
    """Train two steps in each epoch, and return the step and the count below the loop."""
    State.peek(path)
    with contextlib.suppress(PlannedExit):
        with new_state(path, keep=1) as state:
            loader = state.loader(range(2), 1)
            for _ in state.epochs(epochs) if loop == "epochs" else state.steps(2 * epochs):
                for _ in loader if loop == "epochs" else [None]:
                    state["count"] += 1
                    if state["count"][0] == pause_at:
                        state.pause()
            state.save(keep=True)
        return state.step, state["count"][0].item()
    return None


def prepare(path, loop, history):
    if history == "empty":
        path.mkdir()
    elif history != "missing":
        program(path, loop, 2, pause_at=None if history == "finished" else SAVED_STEPS[history])


def modification_times(folder):
    """A directory's time also shows a file that has existed only for a moment."""
    return {item: item.stat().st_mtime_ns for item in (folder, *folder.rglob("*"))}


def backdate(folder):
    for item in modification_times(folder):
        os.utime(item, (0, 0))
    return modification_times(folder)


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["steps", "epochs"])
@pytest.mark.parametrize("history", SAVED_STEPS)
def test_the_path_stays_untouched(tmp_path, caplog, loop, history):
    path = tmp_path / "run"
    prepare(path, loop, history)
    before = backdate(tmp_path)
    caplog.clear()
    assert program(path, loop, 0) == (SAVED_STEPS[history],) * 2
    assert modification_times(tmp_path) == before
    assert ("already complete" in caplog.text) == (history == "finished")
    assert program(path, loop, 2) == (4, 4)


@pytest.mark.slow
def test_the_path_may_be_read_only(tmp_path, caplog):
    with mounted_disk(tmp_path) as disk:
        for history in SAVED_STEPS:
            prepare(disk.path / history, "epochs", history)
        disk.make_read_only()
        assert {history: program(disk.path / history, "epochs", 0)[1] for history in SAVED_STEPS} == SAVED_STEPS
    assert "Read-only" not in caplog.text


def test_a_job_that_trains_meanwhile_finishes(tmp_path):
    save_at(tmp_path, 1)
    evaluation = new_state(tmp_path)
    with new_state(tmp_path) as training:
        for step in training.steps(4):
            training["count"] += 1
            if step == 1:
                training.save()
            if step == 2:
                finish(evaluation, 0)
    assert [checkpoint.step for checkpoint in State.checkpoints(tmp_path)] == [1, 2, 4]
    assert (evaluation.step, resumed_step(tmp_path)) == (1, 4)


def test_a_restart_that_first_only_loads_keeps_the_snapshot_for_its_training(cluster, tmp_path):
    path = tmp_path / "run"

    def train(dies_at):
        with new_state(path, overhead="every_step") as state:
            first_step = state.step
            for step in state.steps(9):
                state["count"] += 1
                if step == 1:
                    state.save()
                if step == dies_at:
                    os._exit(1)
        return first_step

    def evaluate():
        state = new_state(path)
        finish(state, 0)
        return state.step

    cluster.run("a", train, 6)
    before = backdate(path)
    (loaded_step,) = cluster.run("a", evaluate)
    assert modification_times(path) == before
    assert cluster.run("a", train, None) == [loaded_step]
    assert loaded_step > 2


def test_the_code_below_a_first_stage_with_the_total_0_draws_the_same_numbers_in_each_job(tmp_path, monkeypatch):
    def job():
        monkeypatch.setattr(run_link, "_totals_by_path", {})  # Each job is a new process.
        torch.manual_seed(0)
        finish(new_state(tmp_path), 0)
        number = torch.rand(1).item()
        finish(new_state(tmp_path), 2)
        return number

    assert job() == job()
