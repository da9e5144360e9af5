"""A half-trained run moves from its own checkpoint to State, and trains only the remaining epochs."""

from __future__ import annotations

import itertools

import pytest
import torch

import raylaunch
from raylaunch import StateError
from tests.helpers.recipes import Training, attempt, recipe, run_recipe, values_of
from tests.unit.state.loops import IGNORE_LOOP_WARNINGS

pytestmark = IGNORE_LOOP_WARNINGS


def train(path, *, total=5, stops_at=None, **options):
    """Return the epoch, the step and the batch of each step, and an entry that counts the steps."""
    trained = []
    state = raylaunch.State({"count": 0}, path=path, **options)
    loader = state.loader(range(6), 2, seed=1)
    for epoch in state.epochs(total):
        for _, batch in loader:
            if state.step == stops_at:
                return trained, state["count"]
            trained.append((epoch, state.step, batch.tolist()))
            state["count"] += 1
            state.save()
    return trained, state["count"]


@pytest.mark.slow
@pytest.mark.parametrize("fails_at", [(), (10,), (10, 12), (13,)])
def test_the_recipe_continues_as_if_state_had_trained_all_epochs(tmp_path, monkeypatch, fails_at):
    """The batches are the same at any seed and nothing drops out, so the first epochs needn't use State."""
    monkeypatch.chdir(tmp_path)

    def schedule(training):
        training.model.eval()
        return torch.optim.lr_scheduler.StepLR(training.optimizer, 2)

    plain = Training()
    scheduler = schedule(plain)
    for epoch in range(5):
        for _ in range(3):
            plain.step(torch.ones(512))
        scheduler.step()
        if epoch == 2:
            parts = {"model": plain.model.module, "optimizer": plain.optimizer, "scheduler": scheduler}
            torch.save({"epoch": epoch} | {name: part.state_dict() for name, part in parts.items()}, "before-state.pt")

    def program(training):
        code = recipe("Continue from your own checkpoint")
        run_recipe(code, training, scheduler=schedule(training), dataset=torch.ones(3 * 512))

    for step in fails_at:
        assert attempt(program, tmp_path, fails_at=step, epochs=5) is None
    for _ in range(2):  # The second job finds the training complete.
        assert attempt(program, tmp_path, epochs=5) == (None, 15, values_of(plain.model.state_dict()))


def test_the_epochs_have_the_steps_and_the_batches_of_a_whole_training(tmp_path):
    whole, _ = train(tmp_path / "whole")
    assert train(tmp_path / "moved", first_epoch=3) == (whole[9:], 6)


def test_first_step_replaces_the_counted_steps(tmp_path):
    trained, _ = train(tmp_path, first_epoch=4, first_step=100)
    assert [(epoch, step) for epoch, step, _ in trained] == [(4, 100), (4, 101), (4, 102)]


@pytest.mark.slow
def test_a_program_that_keeps_its_own_checkpoints_continues_from_the_later_one(tmp_path, caplog):
    whole, _ = train(tmp_path / "whole")
    train(tmp_path, first_epoch=1, stops_at=5)
    assert train(tmp_path, first_epoch=1, stops_at=7) == (whole[5:7], 4)
    assert train(tmp_path, first_epoch=3, stops_at=13) == (whole[9:13], 4)
    assert caplog.text.count("is from before first_epoch=3") == 1
    assert train(tmp_path, first_epoch=3) == (whole[13:], 6)


@pytest.mark.parametrize("first_epoch", [5, 6])
def test_no_epoch_remains(tmp_path, caplog, first_epoch):
    assert train(tmp_path, first_epoch=first_epoch) == ([], 0)
    assert ("The total includes the epochs" in caplog.text) == (first_epoch > 5)
    trained, _ = train(tmp_path, first_epoch=first_epoch, total=7)
    assert {epoch for epoch, _, _ in trained} == set(range(first_epoch, 7))


def test_a_first_epoch_that_reads_another_loader_is_refused():
    state = raylaunch.State({}, first_epoch=3)
    state.loader(range(6), 2)
    with pytest.raises(StateError, match="epoch 3 hasn't iterated"):
        list(state.epochs(5))


def test_a_start_that_does_not_fit_the_loop_is_refused():
    with pytest.raises(StateError, match="pass only first_step"):
        raylaunch.State({}, first_epoch=3).steps(10)
    with pytest.raises(StateError, match="Pass first_epoch too"):
        raylaunch.State({}, first_step=3).epochs(10)
    with pytest.raises(StateError, match="first_epoch=-1"):
        raylaunch.State({}, first_epoch=-1)


def test_a_loader_without_a_length_needs_first_step():
    class Sampler:
        def __iter__(self):
            return itertools.islice(itertools.count(), 6)

    def steps(**options):
        state = raylaunch.State({}, first_epoch=3, **options)
        loader = state.loader(range(6), 2, sampler=Sampler())
        return [state.step for _ in state.epochs(4) for _ in loader]

    with pytest.raises(StateError, match="steps as first_step"):
        steps()
    assert steps(first_step=9) == [9, 10, 11]


def test_a_file_name_for_save_gets_advice(tmp_path):
    with pytest.raises(StateError, match=r"State\(path=.*torch\.save"):
        raylaunch.State({}, path=tmp_path).save("ckpt.pt")


def test_the_programs_own_file_as_path_gets_advice(tmp_path):
    (tmp_path / "checkpoint.pt").touch()
    with pytest.raises(raylaunch.CheckpointError, match="must be a directory"):
        raylaunch.State({}, path=tmp_path / "checkpoint.pt")
