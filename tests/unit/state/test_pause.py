"""`State.pause` saves and leaves, and the next job continues exactly."""

from __future__ import annotations

import contextlib
import itertools
import sys

import pytest
import torch.distributed as dist

import raylaunch
from raylaunch import CheckpointError, PlannedExit, StateError
from raylaunch._internal.core.protocol.events import StateAction
from raylaunch.state._saving.checkpoints.storage import CheckpointStore
from tests.unit.state.loops import Noisy, Trainer, epochs_with_evaluation
from tests.unit.state.observations import error_of

pytestmark = pytest.mark.filterwarnings("ignore:TypedStorage is deprecated")  # in torch 2.9


def job(path, pause_at=None):
    """Pause at one of the loop's points, of which each epoch has five. Return the result, or "paused"."""
    points = itertools.count()

    def point(state):
        if next(points) == pause_at:
            state.pause()

    with contextlib.suppress(PlannedExit):
        return epochs_with_evaluation(point, path=path)
    return "paused"


def train_steps(path, should_break=lambda _: False):
    trainer = Trainer()
    with raylaunch.State(trainer.entries, path=path) as state:
        batches = state.loader(Noisy(8), global_batch_size=4).endless()
        for step in state.steps(7):
            trainer.backward(next(batches))
            trainer.update()
            if step == 4 and should_break(state):
                break
    return trainer.export(state, lambda _: None)


@pytest.mark.slow
@pytest.mark.parametrize("pause_at", [6, 7, 8], ids=["in an epoch", "in its last step", "in its epilogue"])
def test_the_next_job_continues(tmp_path, pause_at):
    assert job(tmp_path / "run", pause_at) == "paused"
    assert job(tmp_path / "run") == job(tmp_path / "undisturbed")


def test_a_pause_in_the_last_step_completes_the_training(tmp_path):
    assert job(tmp_path / "run", pause_at=12) == job(tmp_path / "undisturbed")


def test_every_rank_reports_the_pause(cluster, tmp_path):
    assert cluster.run("ab", job, tmp_path / "run", pause_at=6) == ["paused"] * 2
    assert [event.action for event in cluster.events].count(StateAction.PAUSED) == 2
    cluster.lose("ab")
    continued = cluster.run("ab", job, tmp_path / "run")
    assert continued == cluster.run("ab", job, tmp_path / "undisturbed")


def test_one_rank_cannot_pause_alone(cluster, tmp_path):
    def pauses_on_rank_0(state):
        if dist.get_rank() == 0:
            state.pause(timeout=0.1)

    assert "pause()" in error_of(cluster.run("aa", train_steps, tmp_path / "run", pauses_on_rank_0))


@pytest.mark.slow
@pytest.mark.parametrize("breaks", [False, True])
def test_a_paused_loop_over_steps_is_not_complete(tmp_path, breaks):
    with pytest.raises(PlannedExit):
        train_steps(tmp_path / "run", lambda state: state.pause() or breaks)
    assert raylaunch.State.peek(tmp_path / "run").step == 5
    assert train_steps(tmp_path / "run") == train_steps(tmp_path / "undisturbed")


@pytest.mark.slow
def test_epochs_that_end_early_pause_above_the_loader(tmp_path):
    def train(path, pauses=""):
        trainer = Trainer()
        with raylaunch.State(trainer.entries, path=tmp_path / path) as state:
            loader = state.loader(Noisy(16), global_batch_size=4)
            for epoch in state.epochs(3):
                if (epoch, pauses) == (1, "above"):
                    state.pause()
                for index, batch in loader:
                    trainer.backward(batch)
                    trainer.update()
                    if index == 2:
                        break
                if (epoch, pauses) == (1, "below"):
                    state.pause()
        return trainer.export(state, lambda _: None)

    with pytest.raises(StateError, match="above the loop"):
        train("run", pauses="below")
    with pytest.raises(PlannedExit):
        train("run", pauses="above")
    assert train("run") == train("undisturbed")


def test_a_pause_after_the_loop_takes_effect_at_once(tmp_path):
    def train():
        with raylaunch.State({"score": 0}, path=tmp_path) as state:
            state["score"] = sum(state.steps(3))
            state.pause()

    with pytest.raises(PlannedExit):
        train()
    assert raylaunch.State.peek(tmp_path).values["score"] == 3


@pytest.mark.parametrize("leave", [lambda: True, sys.exit], ids=["break", "exit"])
def test_saving_and_leaving_points_to_pause(tmp_path, caplog, leave):
    with contextlib.suppress(SystemExit):
        train_steps(tmp_path, lambda state: state.save() or leave())
    assert "state.pause()" in caplog.text


def test_a_pause_that_cannot_save_is_an_error(tmp_path, monkeypatch):
    def write(*_):
        raise CheckpointError("the disk is full")

    with pytest.raises(StateError, match="path"):
        job(None, pause_at=6)
    monkeypatch.setattr(CheckpointStore, "write", write)
    with pytest.raises(CheckpointError, match="full"):
        job(tmp_path, pause_at=6)
