"""The integrations refuse a training that they can't resume correctly, unless the program accepts that."""

from __future__ import annotations

import importlib
import os
import types
from unittest import mock

import pytest
import torch
from torch.utils.data import DataLoader, SubsetRandomSampler, WeightedRandomSampler

from raylaunch import StateError
from raylaunch.integrations import _calls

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


def test_lightning_refuses_a_run_that_can_shrink_to_a_size_that_does_not_divide_a_step(train, tmp_path, monkeypatch):
    def run(folder, sizes, **options):
        monkeypatch.setattr("raylaunch.integrations._global_batch.world_sizes", lambda: sizes)
        return train("Model", tmp_path / folder, options=options, accumulate_grad_batches=3)["weights"]

    with pytest.raises(StateError, match=r'2 ranks.*world_sizes=\(1, 3\).*ignore_warnings=\["resize"\]'):
        run("refused", (1, 2, 3))
    assert run("accepted", (1, 2, 3), ignore_warnings=["resize"]) == run("advised", (1, 3)) == run("grows", (1, 3, 4))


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


@pytest.mark.parametrize("limit", ["max_epochs", "max_steps"])
def test_lightning_refuses_a_limit_below_the_saved_training(train, tmp_path, limit):
    def run(value, **options):
        return train("Model", tmp_path, options=options, **{"max_epochs": 2, limit: value})["weights"]

    weights = run(2)
    with pytest.raises(StateError, match=r'limit is 1.*ignore_warnings=\["total"\]'):
        run(1)
    assert run(1, ignore_warnings=["total"]) == run(2) == weights


def test_lightning_refuses_a_limit_below_the_epoch_of_a_reloaded_loader(train, tmp_path):
    def run(max_epochs, **options):
        return train("Model", tmp_path, options=options, max_epochs=max_epochs, reload_dataloaders_every_n_epochs=1)

    expected = run(3)
    with pytest.raises(StateError, match=r"3 epochs.*limit is 2"):
        run(2)
    assert run(2, ignore_warnings=["total"]) == run(3) == expected


@pytest.mark.parametrize(("limit", "low", "enough"), [("max_epochs", 1, 2), ("max_steps", 3, 4)])
def test_lightnings_fallback_refuses_a_limit_below_the_saved_training(train, tmp_path, limit, low, enough):
    trainings = importlib.import_module("tests.frameworks.programs.lightning_trainings")
    with pytest.raises(trainings.CrashError):  # An epoch has three steps.
        train("Streaming", tmp_path, trainings.crashes_at(("training", 4)), options={})
    with pytest.raises(StateError, match=rf'limit is {low}.*ignore_warnings=\["total"\]'):
        train("Streaming", tmp_path, options={}, **{limit: low})
    assert train("Streaming", tmp_path, options={"ignore_warnings": ["total"]}, **{limit: low})["steps"][0] == 4
    assert train("Streaming", tmp_path, options={}, **{limit: enough})["steps"][0] >= 4


def test_lightnings_fallback_counts_only_the_epochs_with_a_trained_batch(train, tmp_path):
    trainings = importlib.import_module("tests.frameworks.programs.lightning_trainings")
    with pytest.raises(trainings.CrashError):
        train("Streaming", tmp_path, trainings.crashes_at(("training", 3)), options={"save_interval_seconds": 0})
    assert train("Streaming", tmp_path, options={}, max_epochs=1)["steps"][0] == 3
    assert train("Streaming", tmp_path, options={}, max_steps=4)["steps"][0] == 4
    with pytest.raises(StateError, match=r"2 epochs.*limit is 1"):
        train("Streaming", tmp_path, options={}, max_epochs=1)


@pytest.mark.parametrize("name", ["Model", "Streaming"])
def test_lightning_continues_with_another_seed_but_refuses_it_for_a_finished_training(tmp_path, name):
    trainings = importlib.import_module("tests.frameworks.programs.lightning_trainings")

    def run(seed, *point, **options):
        trainer, model = trainings.build(name, tmp_path, *point, options={"save_interval_seconds": 0, **options})
        torch.manual_seed(seed)
        trainer.fit(model)
        return trainings.outcome(trainer, model)["weights"]

    with pytest.raises(trainings.CrashError):
        run(101, trainings.crashes_at(("training", 4)))
    weights = run(102)
    with pytest.raises(StateError, match=r'was 101.*103.*hyperparameter_policy="saved"'):
        run(103)
    assert run(103, hyperparameter_policy="saved") == run(102) == run(101) == weights


def fit(path, *, limit=1.0, epochs=1, policy="error", ignored=(), callbacks=(), **loader):
    """Return the weights after a training with these arguments of the loader."""
    trainings = importlib.import_module("tests.frameworks.programs.lightning_trainings")
    options = {"hyperparameter_policy": policy, "ignore_warnings": ignored, "save_interval_seconds": 0}
    trainer, model = trainings.build(
        "Model", path, options=options, limit_train_batches=limit, max_epochs=epochs, callbacks=list(callbacks)
    )
    model.train_dataloader = lambda: DataLoader(trainings.Samples(20), **{"batch_size": 4, **loader})
    trainer.fit(model)
    return trainings.outcome(trainer, model)["weights"]


@pytest.mark.parametrize(
    ("first", "second", "cause"),
    [
        ({"sampler": SubsetRandomSampler(range(8))}, {"sampler": SubsetRandomSampler(range(8, 16))}, "sampler"),
        ({}, {"sampler": SubsetRandomSampler(range(8))}, "sampler"),
        ({}, {"shuffle": True}, "order"),
        ({}, {"drop_last": True}, "drop_last"),
        ({}, {"batch_size": 2}, "batch size was 4"),
        ({"limit": 1}, {}, "limit_train_batches was 1"),
    ],
)
def test_lightning_refuses_other_batches_for_a_finished_training(tmp_path, first, second, cause):
    weights = fit(tmp_path, **first)
    is_data = " was " not in cause
    advice = r'ignore_warnings=\["data"\]' if is_data else 'hyperparameter_policy="saved"'
    with pytest.raises(StateError, match=f"{cause}.*{advice}"):
        fit(tmp_path, **second)
    choice = {"ignored": ["data"]} if is_data else {"policy": "saved"}
    assert fit(tmp_path, **first) == fit(tmp_path, **choice, **second) == weights


def test_lightning_accepts_a_sampler_whose_changed_weights_the_program_restores(tmp_path):
    from lightning.pytorch import Callback

    class Mining(Callback):
        def __init__(self):
            self.sampler = WeightedRandomSampler([1] * 20, 8)

        def on_train_epoch_end(self, *_):
            self.sampler.weights[0] += 1

        def state_dict(self):
            return {"weights": self.sampler.weights.tolist()}

        def load_state_dict(self, state):
            self.sampler.weights.copy_(torch.tensor(state["weights"]))

    def run(path, epochs):
        mining = Mining()
        return fit(path, epochs=epochs, callbacks=[mining], sampler=mining.sampler), mining.sampler.weights[0]

    assert run(tmp_path, 1) == run(tmp_path, 1)
    assert run(tmp_path, 2)[1] == 3


def test_a_reference_model_that_trainers_checkpoints_omit_is_refused():
    from raylaunch.integrations.transformers._contents import refuse_moving_reference

    trainer = types.SimpleNamespace(args=types.SimpleNamespace(sync_ref_model=True))
    with pytest.raises(StateError, match=r'sync_ref_model.*ignore_warnings=\["reference_model"\]'):
        refuse_moving_reference(trainer, ignored=())
    refuse_moving_reference(trainer, ignored=["reference_model"])


@pytest.mark.parametrize("framework", ["lightning", "trainer", "fallback"])
def test_an_uninitialized_cache_is_accepted_but_other_samples_are_refused(tmp_path, framework):
    import lightning
    import transformers

    from raylaunch.integrations.lightning import Snapshots
    from raylaunch.integrations.transformers import train

    class Cached(torch.utils.data.Dataset):
        def __init__(self, *, value, garbage):
            self.values = [value] * 8
            self.cache = torch.full([8, 1], garbage)

        def __len__(self):
            return 8

        def __getitem__(self, index):
            self.cache[index] = self.values[index]
            return {"x": self.cache[index]}

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))

        def forward(self, x):
            return {"loss": (self.weight * x).mean()}

        def training_step(self, batch):
            if self.global_step == self.failing_step:
                raise InterruptedError
            return self(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    class Failure(transformers.TrainerCallback):
        def on_step_begin(self, _args, state, _control, *, model, **_):
            if state.global_step == model.failing_step:
                raise InterruptedError

        def on_step_end(self, _args, state, control, *, model, **_):
            control.should_training_stop |= state.global_step == model.stopping_step

    def new_run(
        *,
        failing_step=None,
        stopping_step=None,
        seed=42,
        policy="error",
        max_steps=4,
        drop_last=False,
        ignored=(),
        **contents,
    ):
        _calls.outcomes_by_path.clear()
        model = Model()
        model.failing_step = failing_step
        model.stopping_step = stopping_step
        data = Cached(**contents)
        options = {"save_interval_seconds": 1e-6, "hyperparameter_policy": policy, "ignore_warnings": ignored}
        if framework == "lightning":
            callbacks = [Snapshots(tmp_path, **options)]
            trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False, callbacks=callbacks)
            trainer.fit(model, torch.utils.data.DataLoader(data, batch_size=2))
            return trainer.global_step
        arguments = transformers.TrainingArguments(
            str(tmp_path),
            max_steps=max_steps,
            seed=seed,
            dataloader_drop_last=drop_last,
            per_device_train_batch_size=2,
            auto_find_batch_size=framework == "fallback",
        )
        trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Failure()])
        last_callback = trainer.callback_handler.callbacks[-1]
        step = train(trainer, **options).global_step
        assert trainer.callback_handler.callbacks[-1] is last_callback
        return step

    if framework == "trainer":  # A stopped training isn't finished.
        assert new_run(value=1.0, garbage=-1.0, stopping_step=1, seed=0) == 1
    with pytest.raises(InterruptedError):
        new_run(value=1.0, garbage=-1.0, failing_step=3)
    with pytest.raises(StateError, match=r'other data.*field x.*ignore_warnings=\["data"\]'):
        new_run(value=2.0, garbage=-1.0, policy="saved")
    assert new_run(value=1.0, garbage=-2.0, seed=1) == 4
    with mock.patch.object(os, "fork", side_effect=AssertionError("a fork has started")):
        assert new_run(value=2.0, garbage=-2.0, seed=1, ignored=["data"]) == 4
    if framework != "lightning":  # Another seed may continue a training, but doesn't get a finished training's weights.
        with pytest.raises(StateError, match=r'seed.*hyperparameter_policy="saved"'):
            new_run(value=1.0, garbage=-2.0, seed=2)
        assert new_run(value=1.0, garbage=-2.0, seed=2, policy="saved") == 4
        with pytest.raises(StateError, match=r'4 steps.*limit is 3.*ignore_warnings=\["total"\]'):
            new_run(value=1.0, garbage=-2.0, seed=1, max_steps=3)
        with pytest.raises(StateError, match="drop_last at a world size of 1 is 'True'"):
            new_run(value=1.0, garbage=-2.0, seed=1, drop_last=True)
        assert new_run(value=1.0, garbage=-2.0) == 4  # This seed has begun the training.
        assert new_run(value=1.0, garbage=-2.0, seed=2, max_steps=5) == 5
