"""The integrations refuse a training that they can't resume correctly, unless the program accepts that."""

from __future__ import annotations

import importlib
import types

import pytest

from raylaunch import StateError

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]


@pytest.fixture
def train():
    return importlib.import_module("tests.frameworks.programs.lightning_trainings").train


@pytest.mark.parametrize("name", ["Manual", "Streaming"])
def test_lightning_refuses_a_size_that_would_change_the_global_batch(train, tmp_path, monkeypatch, name):
    monkeypatch.setattr("raylaunch._client.world_sizes", lambda: (1, 2))
    with pytest.raises(StateError, match=r'fixed size.*ignore_warnings=\["resize"\]'):
        train(name, tmp_path / "refused", options={})
    accepted = train(name, tmp_path / "accepted", options={"ignore_warnings": ["resize"]})
    assert accepted["weights"] == train(name, tmp_path / "plain", options=None)["weights"]


def test_lightning_refuses_a_finder_with_which_nothing_is_saved(train, tmp_path):
    from lightning.pytorch.callbacks import LearningRateFinder

    class Finder(LearningRateFinder):
        def on_fit_start(self, *_):
            """Skip the search, which doesn't matter here."""

    with pytest.raises(StateError, match=r'Tuner.*ignore_warnings=\["loop"\]'):
        train("Model", tmp_path, options={}, callbacks=[Finder()])
    accepted = train("Model", tmp_path, options={"ignore_warnings": ["loop"]}, callbacks=[Finder()])
    assert accepted["weights"] == train("Model", tmp_path / "plain", options=None)["weights"]


def test_lightning_refuses_another_accumulation_in_a_new_run(train, tmp_path):
    train("Model", tmp_path, options={}, max_epochs=1, accumulate_grad_batches=1)
    with pytest.raises(StateError, match=r'accumulate_grad_batches is 2.*hyperparameter_policy="saved"'):
        train("Model", tmp_path, options={}, accumulate_grad_batches=2)
    accepted = train("Model", tmp_path, options={"hyperparameter_policy": "saved"}, accumulate_grad_batches=2)
    assert accepted["weights"] == train("Model", tmp_path / "plain", options=None, accumulate_grad_batches=1)["weights"]


def test_a_reference_model_that_trainers_checkpoints_omit_is_refused():
    from raylaunch.integrations.transformers._contents import refuse_moving_reference

    trainer = types.SimpleNamespace(args=types.SimpleNamespace(sync_ref_model=True))
    with pytest.raises(StateError, match=r'sync_ref_model.*ignore_warnings=\["reference_model"\]'):
        refuse_moving_reference(trainer, ignored=())
    refuse_moving_reference(trainer, ignored=["reference_model"])
