"""`Snapshots` in one plain process. An exception simulates a kill, and a checkpoint is written at every step."""

from __future__ import annotations

import contextlib
import errno
import importlib
import pickle
import shutil
import threading
import types

import pytest
from fsspec.implementations.local import LocalFileSystem

import raylaunch
from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations import _calls

# Lightning warns about each of the small settings that make these trainings fast.
pytestmark = [pytest.mark.nightly, pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]


@pytest.fixture
def trainings():
    return importlib.import_module("tests.frameworks.programs.lightning_trainings")


@pytest.fixture
def saves_every_step(monkeypatch):
    from raylaunch.state._saving.saver import Saver

    monkeypatch.setattr(Saver, "save_if_due", lambda saver, *place, **_: saver.save_now(*place, must_succeed=True))


def crash(trainings, name, folder, step, **arguments):
    with pytest.raises(trainings.CrashError):
        trainings.train(name, folder, trainings.crashes_at(("training", step)), **{"options": {}, **arguments})


def resumed_steps(trainings, name, folder, **arguments):
    """Train to the end, and return the steps that were trained."""
    points = []
    trainings.train(name, folder, lambda *point: points.append(point), **{"options": {}, **arguments})
    return sorted({step for kind, step in points if kind == "training"})


def samples(trainings, folder):
    return {key: value for key, value in trainings.notes(folder).items() if key.startswith("samples")}


def files(folder):
    return sorted(file.name for file in folder.rglob("*.ckpt"))


@pytest.mark.usefixtures("saves_every_step")
@pytest.mark.parametrize(
    "name",
    ["Usual", "Workers", "StopsEarly", "Finetuning", "Manual", "Lora"],
)
def test_a_crash_at_every_point_changes_nothing(trainings, tmp_path, caplog, name):
    expected = trainings.train(name, tmp_path / "plain", options=None)
    outcome, crashes = trainings.train_with_crashes(name, tmp_path / "crashed")

    assert crashes > 5
    assert trainings.notes(tmp_path / "crashed") == trainings.notes(tmp_path / "plain")
    assert outcome == expected
    assert files(tmp_path / "crashed") == files(tmp_path / "plain")
    messages = [record.getMessage() for record in caplog.records if record.name == "raylaunch"]
    assert [text for text in messages if "continuing from" not in text and "already complete" not in text] == []


@pytest.mark.matrix
def test_a_complete_training_continues_only_with_a_larger_limit(trainings, tmp_path):
    expected = trainings.train("Model", tmp_path / "plain", options=None, max_epochs=3)
    trainings.train("Model", tmp_path, options={})
    assert resumed_steps(trainings, "Model", tmp_path) == []
    assert trainings.train("Model", tmp_path, options={}, max_epochs=3) == expected


@pytest.mark.usefixtures("saves_every_step")
def test_a_validation_interval_may_be_a_duration(trainings, tmp_path):
    interval = {"seconds": 0}  # Lightning then validates after each batch.
    expected = trainings.train("Model", tmp_path / "plain", options=None, val_check_interval=interval)
    crash(trainings, "Model", tmp_path, 3, val_check_interval=interval)
    assert expected["counts"]["validations"] == 10
    assert trainings.train("Model", tmp_path, options={}, val_check_interval=interval) == expected


@pytest.mark.parametrize(("first", "second", "validations"), [(2, {"seconds": 0}, 2 + 5), ({"seconds": 0}, 2, 5 + 2)])
def test_a_new_run_may_change_between_a_number_and_a_duration(trainings, tmp_path, first, second, validations):
    trainings.train("Model", tmp_path, options={}, max_epochs=1, val_check_interval=first)
    outcome = trainings.train("Model", tmp_path, options={}, val_check_interval=second)
    assert outcome["counts"]["validations"] == validations


@pytest.mark.usefixtures("saves_every_step")
@pytest.mark.parametrize("reload_interval", [0, 1])
def test_a_hook_may_raise_the_limit_on_epochs(trainings, tmp_path, reload_interval):
    from lightning.pytorch.callbacks import LambdaCallback

    def raise_limit(trainer, _):
        trainer.fit_loop.max_epochs = 3

    arguments = {
        "max_epochs": 1,
        "reload_dataloaders_every_n_epochs": reload_interval,
        "callbacks": [LambdaCallback(on_train_start=raise_limit)],
    }
    expected = trainings.train("Model", tmp_path / "plain", options=None, **arguments)
    crash(trainings, "Model", tmp_path, 7, **arguments)
    assert trainings.train("Model", tmp_path, options={}, **arguments) == expected
    assert trainings.train("Model", tmp_path, options={}, **arguments) == expected


@pytest.mark.usefixtures("saves_every_step")
@pytest.mark.parametrize("unfreezes", [False, True])
def test_a_crash_in_the_epoch_of_ckpt_path_repeats_no_batch(trainings, tmp_path, unfreezes):
    from lightning.pytorch.callbacks import BackboneFinetuning, ModelCheckpoint

    def arguments(*callbacks):
        unfreezing = [BackboneFinetuning(1)] if unfreezes else []
        return {"options": {}, "callbacks": [*unfreezing, *callbacks]}

    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=6, save_top_k=-1)
    trainings.train("Model", tmp_path / "source", **arguments(saver))
    start = {"ckpt_path": tmp_path / "step=6.ckpt"}
    expected = trainings.train("Model", tmp_path / "undisturbed", **start, **arguments())
    crash(trainings, "Model", tmp_path, 8, **start, **arguments())
    assert trainings.train("Model", tmp_path, **start, **arguments()) == expected


def test_a_fallback_that_began_at_ckpt_path_keeps_its_progress(trainings, tmp_path):
    trainings.train("Streaming", tmp_path / "source", options=None)
    arguments = {"ckpt_path": next((tmp_path / "source" / "own").iterdir()), "max_epochs": 4}
    crash(trainings, "Streaming", tmp_path, 11, **arguments)
    assert resumed_steps(trainings, "Streaming", tmp_path, **arguments)[0] == 10


def test_a_larger_max_steps_continues_within_the_epoch(trainings, tmp_path):
    expected = trainings.train("Model", tmp_path / "plain", options=None, max_steps=7)
    first = trainings.train("Model", tmp_path, options={}, max_steps=2)
    assert trainings.train("Model", tmp_path, options={}, max_steps=2) == first
    assert trainings.train("Model", tmp_path, options={}, max_steps=7) == expected
    assert samples(trainings, tmp_path) == samples(trainings, tmp_path / "plain")


@pytest.mark.parametrize("hook", ["on_train_start", "on_train_epoch_start"])
@pytest.mark.parametrize(("finished_epochs", "falls_back"), [(0, False), (1, False), (0, True)])
def test_a_stop_before_the_first_batch_skips_nothing(
    trainings, tmp_path, monkeypatch, *, hook, finished_epochs, falls_back
):
    from lightning.pytorch.callbacks import LambdaCallback

    def stop(trainer, _):
        trainer.should_stop = True

    if falls_back:
        monkeypatch.setattr(
            "raylaunch.integrations.lightning._support.trainer_fallback_reason", lambda _: "of the test"
        )
    expected = trainings.train("Model", tmp_path / "plain", options=None)
    if finished_epochs:
        trainings.train("Model", tmp_path, options={}, max_epochs=finished_epochs)
    assert resumed_steps(trainings, "Model", tmp_path, callbacks=[LambdaCallback(**{hook: stop})]) == []
    outcome = trainings.train("Model", tmp_path, options={})
    assert samples(trainings, tmp_path) == samples(trainings, tmp_path / "plain")
    assert outcome["weights"] == expected["weights"]


def test_early_stopping_is_final_but_a_limit_on_time_is_not(trainings, tmp_path):
    trainings.train("StopsEarly", tmp_path / "stopped", options={})
    assert resumed_steps(trainings, "StopsEarly", tmp_path / "stopped", max_epochs=20) == []

    def use_up_time(kind, step):
        if (kind, step) == ("training", 1):
            timer.load_state_dict({"time_elapsed": {"train": 3600}})

    trainer, model = trainings.build("Model", tmp_path, use_up_time, options={}, max_time={"hours": 1})
    (timer,) = (callback for callback in trainer.callbacks if type(callback).__name__ == "Timer")
    trainer.fit(model)
    assert resumed_steps(trainings, "Model", tmp_path, max_time={"hours": 1}) == []
    assert trainings.train("Model", tmp_path, options={}, max_time={"hours": 1})["steps"] == (2, 1)
    assert resumed_steps(trainings, "Model", tmp_path, max_time={"hours": 2})[0] == 2


def test_a_chain_of_stopped_jobs_leaves_a_bounded_number_of_checkpoints(trainings, tmp_path):
    from lightning.pytorch.callbacks import LambdaCallback

    from raylaunch import State

    def stop(trainer, *_):
        trainer.should_stop = True

    for callbacks in [[LambdaCallback(on_train_batch_end=stop)]] * 3 + [[]]:
        trainings.train("Model", tmp_path, options={"keep": 1}, callbacks=list(callbacks))
    (path,) = {marker.parent.parent for marker in tmp_path.rglob(".committed")}
    kinds = [checkpoint.kind for checkpoint in State.checkpoints(path)]
    assert [kind for kind in kinds if kind != "regular"] == ["requested", "permanent"]


def test_a_sweep_may_use_one_relative_path_in_several_directories(trainings, tmp_path, monkeypatch):
    snapshots = trainings.Snapshots("state")
    for folder in (tmp_path / "one", tmp_path / "two"):
        folder.mkdir()
        monkeypatch.chdir(folder)
        assert resumed_steps(trainings, "Model", folder, options=None, callbacks=[snapshots], max_steps=2) == [0, 1]


def test_the_saved_seed_gives_the_order_at_another_world_size(trainings, tmp_path):
    import torch

    from raylaunch.integrations.lightning._data import ResumableBatchSampler

    trainer, _ = trainings.build("Model", tmp_path, options=None)
    loader = torch.utils.data.DataLoader(range(32), batch_size=2, shuffle=True)

    def batches_after_growth(seed):
        arguments = {"trainer": trainer, "rank": 0, "limit": 1.0}
        torch.manual_seed(seed)
        order = ResumableBatchSampler(loader, world_size=1, initial_order=None, **arguments).order
        torch.seed()
        return list(ResumableBatchSampler(loader, world_size=2, initial_order=order, **arguments))

    assert batches_after_growth(1) == batches_after_growth(1) != batches_after_growth(2)


@pytest.mark.parametrize(
    ("batches", "falls_back"),
    [(2, False), (3, False), (5, False), (7, False), (5, True)],
)
def test_another_stop_ends_only_its_own_run(trainings, tmp_path, monkeypatch, batches, falls_back):
    from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback

    from raylaunch.integrations import _starting_point
    from raylaunch.integrations.lightning import _support

    def stop(trainer, *_):
        trainer.should_stop = trainer.fit_loop.total_batch_idx + 1 == batches

    if falls_back:
        monkeypatch.setattr(_support, "trainer_fallback_reason", lambda _: "the test says so")
    # A stop causes another validation, which draws a seed. So this training must not depend on random numbers.
    monkeypatch.setattr(trainings.Model, "is_random", False)
    monkeypatch.setattr(trainings.Model, "train_dataloader", lambda _: trainings.DataLoader(trainings.Samples(20), 4))
    expected = trainings.train("Model", tmp_path / "plain", options=None, accumulate_grad_batches=2)
    arguments = {"options": {}, "accumulate_grad_batches": 2}
    callbacks = [LambdaCallback(on_train_batch_end=stop), EarlyStopping("score", patience=9)]
    stopped = trainings.train("Model", tmp_path, callbacks=callbacks, **arguments)

    with monkeypatch.context() as patch:
        patch.setattr(_starting_point, "is_restart", lambda: True)
        assert trainings.train("Model", tmp_path, **arguments)["steps"] == stopped["steps"]
    outcome = trainings.train("Model", tmp_path, **arguments)
    assert outcome["steps"] == expected["steps"]
    assert outcome["weights"] == expected["weights"]


@pytest.mark.parametrize("name", ["Model", "Streaming"])
def test_the_fallback_continues_an_epoch_that_a_stop_has_cut_short(trainings, tmp_path, monkeypatch, name):
    from lightning.pytorch.callbacks import LambdaCallback

    def stop(trainer, *_):
        trainer.should_stop = trainer.global_step == 2

    monkeypatch.setattr("raylaunch.integrations.lightning._support.trainer_fallback_reason", lambda _: "of the test")
    assert resumed_steps(trainings, name, tmp_path, max_epochs=1, callbacks=[LambdaCallback(on_train_batch_end=stop)])
    with monkeypatch.context() as patch:
        patch.setattr("raylaunch.integrations._starting_point.is_restart", lambda: True)
        assert resumed_steps(trainings, name, tmp_path, max_epochs=1) == []
    assert resumed_steps(trainings, name, tmp_path, max_epochs=1)[:2] == [2, 3]
    assert resumed_steps(trainings, name, tmp_path, max_epochs=1) == []


@pytest.mark.usefixtures("saves_every_step")
@pytest.mark.parametrize("sanity_steps", [0, 2])
def test_sparse_validation_keeps_the_best_model(trainings, tmp_path, sanity_steps):
    from lightning.pytorch.callbacks import ModelCheckpoint

    def arguments(folder):
        best = ModelCheckpoint(folder, monitor="score", every_n_train_steps=4, save_top_k=2)
        limits = {"max_epochs": 4, "limit_train_batches": 2, "num_sanity_val_steps": sanity_steps}
        return {"callbacks": [best], "check_val_every_n_epoch": 2, **limits}

    expected = trainings.train("Model", tmp_path / "plain", options=None, **arguments(tmp_path / "plain"))
    for step in (1, 7):
        crash(trainings, "Model", tmp_path, step, **arguments(tmp_path))
    assert trainings.train("Model", tmp_path, options={}, **arguments(tmp_path)) == expected


@pytest.mark.parametrize("state_step", [None, 2, 8])
def test_the_newer_of_state_and_ckpt_path_continues_at_the_next_sample(trainings, tmp_path, monkeypatch, state_step):
    from lightning.pytorch.callbacks import ModelCheckpoint

    from raylaunch.state._saving.saver import Saver

    def save_at_one_step(saver, step, position, **_):
        if step == state_step:
            saver.save_now(step, position, must_succeed=True)

    def arguments():
        return {"callbacks": [ModelCheckpoint(tmp_path, every_n_train_steps=7, save_last=True)], "ckpt_path": "last"}

    trainings.train("Model", tmp_path / "plain", options=None)
    monkeypatch.setattr(Saver, "save_if_due", save_at_one_step)
    crash(trainings, "Model", tmp_path, 9, **arguments())

    assert resumed_steps(trainings, "Model", tmp_path, **arguments()) == ([8, 9] if state_step == 8 else [7, 8, 9])
    assert samples(trainings, tmp_path) == samples(trainings, tmp_path / "plain")
    assert resumed_steps(trainings, "Model", tmp_path, **arguments()) == []


@pytest.mark.usefixtures("saves_every_step")
@pytest.mark.parametrize("name", ["Model", "Streaming"], ids=["state", "fallback"])
def test_the_path_of_the_newest_checkpoint_keeps_the_later_progress(trainings, tmp_path, name):
    from lightning.pytorch.callbacks import ModelCheckpoint

    def arguments():
        checkpoints = ModelCheckpoint(tmp_path, filename="{step}", every_n_train_steps=3, save_top_k=-1)
        return {"callbacks": [checkpoints], "max_epochs": 9, "max_steps": 9}

    crash(trainings, name, tmp_path, 8, options={"save_interval_seconds": 0}, **arguments())
    (tmp_path / "newest").symlink_to("step=6.ckpt")
    assert resumed_steps(trainings, name, tmp_path, ckpt_path=tmp_path / "newest", **arguments()) == [8]


@pytest.mark.usefixtures("saves_every_step")
@pytest.mark.parametrize("name", ["Model", "Streaming"], ids=["state", "fallback"])
def test_a_new_run_goes_back_to_ckpt_path_and_then_keeps_its_progress(trainings, tmp_path, name):
    from lightning.pytorch.callbacks import ModelCheckpoint

    def arguments():
        checkpoints = ModelCheckpoint(tmp_path, filename="{step}", every_n_train_steps=3, save_top_k=-1)
        return {"callbacks": [checkpoints], "max_epochs": 9, "max_steps": 9}

    trainings.train(name, tmp_path, options={}, **arguments())
    crash(trainings, name, tmp_path, 7, ckpt_path=tmp_path / "step=3.ckpt", **arguments())
    copy = tmp_path / "staged.ckpt"
    copy.write_bytes((tmp_path / "step=3.ckpt").read_bytes())
    steps = resumed_steps(trainings, name, tmp_path, ckpt_path=copy, **arguments())
    assert steps in ([6, 7, 8], [7, 8])
    assert resumed_steps(trainings, name, tmp_path, **arguments()) == []


@pytest.mark.usefixtures("saves_every_step")
def test_a_changed_batch_size_is_refused_and_a_crash_releases_the_threads(trainings, tmp_path, monkeypatch):
    threads = set(threading.enumerate())
    crash(trainings, "Model", tmp_path, 1)
    for thread in set(threading.enumerate()) - threads:
        if thread.name.startswith("raylaunch"):
            thread.join(60)
            assert not thread.is_alive()
    monkeypatch.setattr(trainings.Model, "batch_size", 5)
    with pytest.raises(raylaunch.StateError, match="batch size 4"):
        trainings.train("Model", tmp_path, options={})


@pytest.mark.matrix
@pytest.mark.usefixtures("saves_every_step")
def test_a_sampler_with_another_seed_keeps_the_saved_order(trainings, tmp_path, monkeypatch):
    from torch.utils.data import DataLoader, DistributedSampler

    def use_seed(seed):
        data = trainings.Samples(12)
        loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data, 1, 0, seed=seed))
        monkeypatch.setattr(trainings.Model, "train_dataloader", lambda _: loader)

    use_seed(1)
    expected = trainings.train("Model", tmp_path / "plain", options=None)
    crash(trainings, "Model", tmp_path, 1)
    use_seed(2)
    assert trainings.train("Model", tmp_path, options={}) == expected


@pytest.mark.matrix
def test_an_iterable_data_set_resumes_from_lightnings_checkpoints_by_itself(trainings, tmp_path, caplog):
    crash(trainings, "Streaming", tmp_path, 5)
    assert caplog.text.count("samples may be repeated") == 1
    assert resumed_steps(trainings, "Streaming", tmp_path)[0] == 4
    assert resumed_steps(trainings, "Streaming", tmp_path) == []


@pytest.mark.parametrize("wrapped", [None, "ADVANCE", "PROCESS_DATALOADER"])
def test_a_missing_name_causes_the_fallback(trainings, tmp_path, caplog, monkeypatch, wrapped):
    from raylaunch.integrations.lightning import _support

    monkeypatch.setattr(_support, "UNDOCUMENTED_NAMES", ("fit_loop.renamed",))
    if wrapped:
        monkeypatch.setattr(_support, wrapped, "fit_loop.renamed")
    options = {"save_interval_seconds": 0, "keep": 2}
    crash(trainings, "StopsEarly", tmp_path, 3, options=options)
    assert "fit_loop.renamed" in caplog.text
    assert resumed_steps(trainings, "StopsEarly", tmp_path, options=options)[0] == 3
    assert resumed_steps(trainings, "StopsEarly", tmp_path, options=options) == []
    assert len(files(tmp_path)) == 2


def test_the_fallback_paces_its_checkpoints(trainings, tmp_path, monkeypatch):
    def saved_steps():
        return sorted(int(path.stem.removeprefix("step-")) for path in tmp_path.glob("state/lightning/step-*"))

    trainer, model = trainings.build("Streaming", tmp_path, options={"keep": 9}, max_epochs=5, callbacks=[])
    # On this clock, each step and each checkpoint takes ten minutes.
    clock = types.SimpleNamespace(monotonic=lambda: 600 * (trainer.global_step + len(saved_steps())))
    monkeypatch.setattr("raylaunch.state._saving.pacing.generation_age", clock.monotonic)
    monkeypatch.setattr("raylaunch.state._saving.pacing.time", clock)
    monkeypatch.setattr("raylaunch.state._saving.schedule.time", clock)
    trainer.fit(model)
    assert saved_steps() == [2, 7, 14]  # The duration of the first step can't be predicted.


def test_a_stateful_loader_continues_at_the_next_sample_in_the_fallback(trainings, tmp_path, monkeypatch):
    from torchdata.stateful_dataloader import StatefulDataLoader

    monkeypatch.setattr(trainings.Model, "train_dataloader", lambda _: StatefulDataLoader(trainings.Samples(20), 4))
    trainings.train("Model", tmp_path / "plain", options=None)
    crash(trainings, "Model", tmp_path, 2, options={"save_interval_seconds": 0})
    assert resumed_steps(trainings, "Model", tmp_path)[0] == 2
    assert samples(trainings, tmp_path) == samples(trainings, tmp_path / "plain")


@pytest.mark.usefixtures("saves_every_step")
def test_other_calls_of_the_trainer_and_a_second_fit(trainings, tmp_path):
    from lightning.pytorch.tuner import Tuner

    def program(folder, *point, options):
        trainer, model = trainings.build("Model", folder, options=options, max_epochs=1, limit_train_batches=2)
        trainer.validate(model, verbose=False)
        Tuner(trainer).lr_find(model, num_training=3, update_attr=False)
        trainer.fit(model)
        trainer.validate(model, verbose=False)
        assert pickle.loads(pickle.dumps(trainer)).max_epochs == 1
        model.head.weight.data *= 2
        trainer.fit_loop.max_epochs = 2
        if point:
            (model.point,) = point
        trainer.fit(model)
        return trainings.outcome(trainer, model)

    trainings.train("Model", tmp_path, options={}, fast_dev_run=True)
    assert not (tmp_path / "state").exists()
    expected = program(tmp_path / "plain", options=None)
    with pytest.raises(trainings.CrashError):
        program(tmp_path, trainings.crashes_at(("training", 3)), options={})
    assert program(tmp_path, options={}) == expected


def test_a_running_trainer_can_be_pickled_for_spawned_workers(trainings, tmp_path):
    copies = []

    def pickle_trainer(*_):
        model.point = None
        copies.append(pickle.loads(pickle.dumps(trainer)))
        model.point = pickle_trainer

    trainer, model = trainings.build("Model", tmp_path, pickle_trainer, options={}, max_steps=1, num_sanity_val_steps=0)
    trainer.fit(model)
    assert copies


@pytest.mark.usefixtures("saves_every_step")
def test_the_state_of_a_data_module_is_restored(trainings, tmp_path):
    import lightning
    from torch.utils.data import DataLoader

    class Data(lightning.LightningDataModule):
        batches = 0

        def train_dataloader(self):
            return DataLoader(trainings.Samples(12), batch_size=4)

        def on_after_batch_transfer(self, batch, _):
            self.batches += 1
            return batch

        def state_dict(self):
            return {"batches": self.batches}

        def load_state_dict(self, state):
            self.batches = state["batches"]

    def train(*point):
        trainer, model = trainings.build("Model", tmp_path, *point, options={}, limit_val_batches=0)
        trainer.fit(model, datamodule=Data())
        return trainer.datamodule.batches

    with pytest.raises(trainings.CrashError):
        train(trainings.crashes_at(("training", 4)))
    assert train() == 6


@pytest.mark.matrix
def test_only_the_pretrained_weights_of_a_trained_peft_model_are_left_out(trainings, tmp_path):
    import peft
    import torch
    from torch.distributed.checkpoint import FileSystemReader
    from transformers import BertConfig, BertForMaskedLM, BertModel

    pytest.importorskip("transformers", minversion="5")  # Earlier releases don't flag the weights that they load.
    config = BertConfig(vocab_size=20, hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8)
    BertForMaskedLM(config).save_pretrained(tmp_path / "base")
    for max_epochs in (1, 2):
        trainer, model = trainings.build("Model", tmp_path, options={"keep": 1}, max_epochs=max_epochs)
        torch.manual_seed(max_epochs)  # The files lack the pooler, so each job draws other weights.
        model.student = peft.get_peft_model(BertModel.from_pretrained(tmp_path / "base"), peft.LoraConfig())
        model.teacher = peft.get_peft_model(BertModel.from_pretrained(tmp_path / "base"), peft.LoraConfig())
        model.teacher.requires_grad_(False)
        trainer.fit(model)

    keys = FileSystemReader(max(tmp_path.rglob(".metadata")).parent).read_metadata().state_dict_metadata
    for part in ("base_layer", "word_embeddings"):
        assert {key.split(".")[1] for key in keys if key.startswith("model.") and part in key} == {"teacher"}

    def change_base(*_):
        model.student.get_input_embeddings().weight.add_(1)

    model.on_train_batch_end = change_base
    trainer, _ = trainings.build("Model", tmp_path / "default", options={}, max_steps=1)
    with pytest.raises(raylaunch.StateError, match=r"skip_frozen=\[\]"):
        trainer.fit(model)
    trainer, _ = trainings.build("Model", tmp_path / "advised", options={"skip_frozen": []}, max_steps=1)
    trainer.fit(model)


@pytest.mark.usefixtures("saves_every_step")
def test_a_compiled_module_resumes(trainings, tmp_path):
    import torch

    def train(folder, *point, options):
        trainer, model = trainings.build("Compilable", folder, *point, options=options, limit_val_batches=0)
        trainer.fit(torch.compile(model, backend="eager"))
        return trainings.outcome(trainer, model)

    expected = train(tmp_path / "plain", options=None)
    with pytest.raises(trainings.CrashError):
        train(tmp_path, trainings.crashes_at(("training", 3)), options={})
    assert train(tmp_path, options={}) == expected


def test_the_package_pytorch_lightning_works_too(tmp_path):
    import pytorch_lightning
    import torch
    from pytorch_lightning.demos.boring_classes import BoringModel

    from raylaunch.integrations.lightning import Snapshots

    def train():
        _calls.outcomes_by_path.clear()
        callback = pickle.loads(pickle.dumps(Snapshots(tmp_path / "state")))
        trainer = pytorch_lightning.Trainer(
            accelerator="cpu", max_steps=2, limit_val_batches=0, default_root_dir=tmp_path, callbacks=[callback]
        )
        model = BoringModel()
        trainer.fit(model, torch.utils.data.DataLoader(torch.ones(4, 32)))
        return model.layer.weight.tolist()

    assert train() == train()


@pytest.mark.usefixtures("saves_every_step")
def test_each_fold_is_a_training_of_its_own(trainings, tmp_path, caplog):
    """The first fold raises, the second finishes, and the third is interrupted. Each fold draws its data."""
    import lightning
    import torch

    def program(*, plain=False, interrupted_at=None, seed=0):
        _calls.outcomes_by_path.clear()
        torch.manual_seed(seed)
        weights = []
        for failing_step in (1, None, interrupted_at):
            model = trainings.Model(tmp_path, trainings.crashes_at(("training", failing_step)))
            split, _ = torch.utils.data.random_split(list(enumerate(torch.randn(10, 4))), [8, 2])
            loader = torch.utils.data.DataLoader(split, batch_size=4)
            callbacks = [] if plain else [trainings.Snapshots(tmp_path / "state")]
            trainer = lightning.Trainer(max_epochs=2, logger=False, enable_checkpointing=False, callbacks=callbacks)
            with contextlib.suppress(trainings.CrashError):
                trainer.fit(model, loader)
            weights.append(model.head.weight.tolist())
        return weights

    expected = program(plain=True)
    assert program(interrupted_at=3)[:2] == expected[:2]
    assert program() == expected
    assert "data has changed" not in caplog.text
    with pytest.raises(StateError, match="other data"):
        program(seed=1)


def test_a_restart_that_skips_a_finished_fold_is_refused(trainings, tmp_path, monkeypatch):
    import lightning
    import torch

    def fit(fold):
        _calls.outcomes_by_path.clear()
        loader = torch.utils.data.DataLoader(list(enumerate(torch.full([4, 4], fold))), batch_size=4)
        callbacks = [trainings.Snapshots(tmp_path / "state")]
        trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False, callbacks=callbacks)
        trainer.fit(trainings.Model(tmp_path, trainings.crashes_at()), loader)

    fit(0.0)
    monkeypatch.setattr("raylaunch.state._run.run_link.is_restart", lambda: True)
    fit(0.0)
    with pytest.raises(StateError, match=r"other data.*after the restart"):
        fit(1.0)


def test_a_retry_that_a_restart_omits_is_not_taken_for_the_next_fold(tmp_path):
    _calls.record_call(tmp_path / "retried", error=OSError(), has_trained=True)
    _calls.record_call(tmp_path / "restarted", error=None, has_trained=True)
    assert _calls.call_suffix(tmp_path / "retried") != _calls.call_suffix(tmp_path / "restarted")


@pytest.mark.usefixtures("saves_every_step")
def test_a_finished_schedule_is_extended_only_on_request(trainings, tmp_path):
    def rates(folder, options, *, crash_at=None):
        def point(kind, step):
            if kind == "training":
                found[step] = trainer.optimizers[0].param_groups[0]["lr"]
                trainings.crashes_at((kind, crash_at))(kind, step)

        found = {}
        trainer, model = trainings.build("Usual", folder, point, options=options)
        with contextlib.suppress(trainings.CrashError):
            trainer.fit(model)
        return found

    expected = rates(tmp_path / "plain", None)
    trainings.train("Usual", tmp_path, options={}, max_epochs=1)
    with pytest.raises(raylaunch.StateError, match=r'total_steps.*hyperparameter_policy="program"'):
        rates(tmp_path, {})
    extended = rates(tmp_path, {"hyperparameter_policy": "program"}, crash_at=4) | rates(tmp_path, {})
    assert extended == pytest.approx({step: expected[step] for step in (3, 4, 5)})


@pytest.mark.usefixtures("saves_every_step")
@pytest.mark.parametrize("name", ["Model", "Streaming"], ids=["state", "fallback"])
def test_a_scheduler_without_a_state(trainings, tmp_path, monkeypatch, name):
    import torch

    class Halving:
        def __init__(self, optimizer):
            self.optimizer = optimizer

        state_dict = load_state_dict = lambda *_: None

    def configure_optimizers(model):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.08)
        return [optimizer], [Halving(optimizer)]

    def lr_scheduler_step(_model, scheduler, _metric):
        scheduler.optimizer.param_groups[0]["lr"] /= 2

    monkeypatch.setattr(trainings.Model, "configure_optimizers", configure_optimizers)
    monkeypatch.setattr(trainings.Model, "lr_scheduler_step", lr_scheduler_step)
    trainings.train(name, tmp_path, options={}, max_epochs=1)
    assert trainings.train(name, tmp_path, options={}, max_epochs=2)["rates"] == [0.02]


def test_a_rate_that_a_hook_sets_is_no_changed_hyperparameter(trainings, tmp_path, monkeypatch):
    def warm_up(model):
        model.trainer.optimizers[0].param_groups[0]["lr"] = 0.01 * (1 + model.current_epoch)

    monkeypatch.setattr(trainings.Model, "on_train_epoch_start", warm_up)
    trainings.train("Model", tmp_path, options={}, max_epochs=1)
    assert trainings.train("Model", tmp_path, options={})["rates"] == [0.02]


@pytest.mark.parametrize("restores_late", [False, True], ids=["like-ddp", "like-deepspeed"])
@pytest.mark.parametrize("remedy", ["saved", "ckpt_path"])
def test_the_fallback_refuses_other_values_and_the_advice_works(
    trainings, tmp_path, monkeypatch, remedy, restores_late
):
    import torch
    from lightning.pytorch.strategies import Strategy

    def configure(*, rate, milestone):
        def configure_optimizers(model):
            optimizer = torch.optim.SGD(model.parameters(), lr=rate, momentum=0.9)
            return [optimizer], [torch.optim.lr_scheduler.MultiStepLR(optimizer, milestones=[milestone])]

        monkeypatch.setattr(trainings.Model, "configure_optimizers", configure_optimizers)

    # The fallback restores neither the random generators nor a position within an epoch.
    monkeypatch.setattr(trainings.Model, "is_random", False)
    monkeypatch.setattr(trainings.Streaming, "arguments", lambda _: {"max_epochs": 4})
    monkeypatch.setattr(Strategy, "restore_checkpoint_after_setup", restores_late)
    configure(rate=0.05, milestone=3)
    expected = trainings.train("Streaming", tmp_path / "plain", options=None)
    trainings.train("Streaming", tmp_path, options={}, max_epochs=1)
    assert resumed_steps(trainings, "Streaming", tmp_path, max_epochs=2) == [3, 4, 5]

    configure(rate=0.1, milestone=3)
    with pytest.raises(
        raylaunch.StateError, match=r'lr is 0.1 in the program, but was 0.05.*hyperparameter_policy="saved"'
    ):
        trainings.train("Streaming", tmp_path, options={})
    if remedy == "saved":
        arguments = {"options": {"hyperparameter_policy": "saved"}}
    else:
        arguments = {"options": {}, "ckpt_path": tmp_path / "state" / "lightning" / "final-6.ckpt"}
    crash(trainings, "Streaming", tmp_path, 10, **arguments)
    assert trainings.train("Streaming", tmp_path, **arguments)["weights"] == expected["weights"]

    configure(rate=0.05, milestone=2)
    with pytest.raises(raylaunch.StateError, match=r"changed: scheduler0\.milestones"):
        trainings.train("Streaming", tmp_path, options={"hyperparameter_policy": "program"})


@pytest.mark.parametrize("falls_back", [False, True])
def test_checkpoints_leave_room_for_the_program(trainings, tmp_path, monkeypatch, caplog, *, falls_back):
    if falls_back:
        monkeypatch.setattr(
            "raylaunch.integrations.lightning._support.trainer_fallback_reason", lambda _: "of the test"
        )
    expected = trainings.train("Model", tmp_path / "plain", options=None)
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=100))
    outcome = trainings.train("Model", tmp_path / "full", options={})

    assert outcome["weights"] == expected["weights"]
    assert "too little space" in caplog.text
    assert files(tmp_path / "full") == files(tmp_path / "plain")
    assert list(tmp_path.rglob("*.distcp")) == []


@pytest.mark.parametrize("falls_back", [False, True])
def test_the_last_checkpoint_reaches_a_mounted_bucket_after_an_outage(
    trainings, tmp_path, monkeypatch, caplog, *, falls_back
):
    if falls_back:
        monkeypatch.setattr(
            "raylaunch.integrations.lightning._support.trainer_fallback_reason", lambda _: "of the test"
        )
    outage = [errno.EIO]
    open_file = LocalFileSystem._open

    def open_in_outage(self, path, *args, **options):
        if outage and path.endswith((".distcp", ".ckpt")) and ("final" in path or not falls_back):
            raise OSError(outage.pop(), "Input/output error")
        return open_file(self, path, *args, **options)

    def refuse(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(LocalFileSystem, "_open", open_in_outage)
    monkeypatch.setattr("os.rename", refuse)
    monkeypatch.setattr("os.replace", refuse)
    assert resumed_steps(trainings, "Model", tmp_path)
    assert "again for up to" in caplog.text
    assert resumed_steps(trainings, "Model", tmp_path) == []


@pytest.mark.parametrize("method", ["info", "cat_file"])
def test_an_outage_does_not_make_the_same_checkpoint_look_like_a_new_choice(tmp_path, monkeypatch, method):
    from raylaunch.integrations.lightning._files import identify_request

    def fail(*_, **__):
        raise OSError(errno.EIO, "Input/output error")

    checkpoint = tmp_path / "start.ckpt"
    checkpoint.write_bytes(b"weights")
    assert "digest" in identify_request(checkpoint, step=3)
    for path in (tmp_path, tmp_path / "missing.ckpt", "plugin://start.ckpt"):
        assert identify_request(path, step=3) == f"step 3 in {path}"
    monkeypatch.setattr(LocalFileSystem, method, fail)
    with pytest.raises(OSError, match="Input/output error"):
        identify_request(checkpoint, step=3)


def test_progress_from_an_early_checkpoint_is_read():
    """An added parameter group with a tensor as its rate is pickled with the earlier name of `_format.py`."""
    import torch

    from raylaunch.integrations.lightning._resume import FitProgress
    from raylaunch.state._format import SmallTensor

    fields = dict.fromkeys(FitProgress.__dataclass_fields__) | {"structure": {"lr": SmallTensor(torch.tensor(0.5))}}
    data = pickle.dumps(fields, protocol=2).replace(b"raylaunch.state._format", b"raylaunch.state.format")
    assert FitProgress.unpickle(data).structure["lr"].values == [0.5]
