"""`Snapshots` on several real ranks, with snapshots in memory: kills, planned changes and other world sizes."""

from __future__ import annotations

import importlib
import json
import os
import signal
from collections import defaultdict

import pytest

import raylaunch
from raylaunch._internal.core.rank.current import step_loop

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]

FORKSERVER_IMPORTS = ("raylaunch.integrations.lightning",)


def train(name, folder, *, dies_at=None, leaves_at=None, options=(("overhead", "every_step"),), **arguments):
    """Train on one rank. Return the outcome, or the step after which the rank has left for a planned change."""
    from tests.frameworks.programs import lightning_trainings

    context = raylaunch.get_context()
    if context._control_page is not None:
        step_loop(context._control_page)._is_child = False  # These ranks are started by multiprocessing.
    steps = []

    def point(kind, step):
        steps.append(step)
        if (kind, step) == dies_at and context.rank == context.world_size - 1:
            os.kill(os.getpid(), signal.SIGKILL)
        if (kind, step) == ("training", leaves_at):
            page = step_loop(context._control_page).page
            page.leaves = 1
            page.notice = 1

    try:
        return lightning_trainings.train(name, folder, point, options=options and dict(options), **arguments)
    except raylaunch.PlannedExit:
        return steps[-1]


def samples_by_step(folder):
    """Return the samples of all ranks for each step. A step that was trained at two world sizes has them twice."""
    steps = defaultdict(list)
    for file in folder.glob("notes-*"):
        for key, value in dict(line.split("=") for line in file.read_text().splitlines()).items():
            if key.startswith("samples"):
                steps[int(key.split()[1])] += json.loads(value)
    return {step: sorted(samples) for step, samples in steps.items()}


def test_kills_change_no_bit_of_ddp(cluster, tmp_path):
    """The scores aren't synchronized, so they differ between the ranks, as do BatchNorm's buffers."""
    expected = cluster.run("ab", train, "Usual", tmp_path / "plain", options=None, max_epochs=3, agents=False)
    assert isinstance(expected[0], dict), expected
    for point in (("training", 0), ("training", 2), ("training", 5)):
        assert cluster.run("ab", train, "Usual", tmp_path, dies_at=point, max_epochs=3)[1] is None
    outcomes = cluster.run("ab", train, "Usual", tmp_path, max_epochs=3)
    assert any("in memory" in message for message in cluster.messages)
    assert outcomes == expected
    assert samples_by_step(tmp_path) == samples_by_step(tmp_path / "plain")


@pytest.mark.parametrize("sizes", [("ab", "a", "a"), ("a", "ab", "a")])
def test_counts_that_follow_the_world_size_are_scaled_once(cluster, tmp_path, sizes):
    def run(ranks, folder, **options):
        factor = 2 // len(ranks)
        counts = {"limit_train_batches": 4 * factor, "val_check_interval": 2 * factor, "max_steps": 7 * factor}
        counts |= {"accumulate_grad_batches": factor, "max_epochs": 9}
        return cluster.run(ranks, train, "Resizable", folder, **counts, **options)[0]

    expected = run(sizes[0], tmp_path / "plain", options=None, agents=False)
    assert isinstance(run(sizes[0], tmp_path, leaves_at=0), int)
    assert isinstance(run(sizes[1], tmp_path, leaves_at=4), int)
    outcome = run(sizes[2], tmp_path)
    assert outcome["steps"] == expected["steps"]
    assert outcome["counts"]["validations"] == expected["counts"]["validations"]


@pytest.mark.parametrize(("interval", "validations"), [({"hours": 1}, 0), (6, 2)])
def test_a_training_that_validates_by_time_can_be_resized(cluster, tmp_path, interval, validations):
    """The program computes its accumulation for the current size, so a new number refers to that size too."""
    first = {"val_check_interval": {"hours": 1}, "accumulate_grad_batches": 1, "max_epochs": 2}
    second = {"val_check_interval": interval, "accumulate_grad_batches": 2, "max_epochs": 2}
    expected = cluster.run("ab", train, "Resizable", tmp_path / "plain", options=None, agents=False, **first)[0]
    assert isinstance(cluster.run("ab", train, "Resizable", tmp_path, leaves_at=6, **first)[0], int)
    outcome = cluster.run("a", train, "Resizable", tmp_path, **second)[0]

    assert outcome["weights"] == pytest.approx(expected["weights"], abs=1e-5)
    assert outcome["counts"]["validations"] == validations


@pytest.mark.parametrize(
    ("name", "sizes", "arguments"),
    [
        ("Resizable", ("ab", "a", "ab"), {}),
        ("Resizable", ("a", "ab", "a"), {"limit_train_batches": 12, "val_check_interval": 0.5}),
        ("Resizable", ("ab", "a", "a"), {"strategy": "ddp", "check_val_every_n_epoch": None}),
        ("Sharded", ("ab", "a", "ab"), {}),
    ],
)
def test_other_world_sizes_keep_the_steps(cluster, tmp_path, name, sizes, arguments):
    """A single rank has no DistributedSampler, so only the order of its first epoch can be kept."""
    first, second, third = sizes
    if first == "a":
        arguments = {**arguments, "max_epochs": 1}
    expected = cluster.run(first, train, name, tmp_path / "plain", options=None, agents=False, **arguments)[0]
    assert isinstance(expected, dict), expected
    assert isinstance(cluster.run(first, train, name, tmp_path, leaves_at=0, **arguments)[0], int)
    assert isinstance(
        cluster.run(second, train, name, tmp_path, leaves_at=3 if first == "a" else 4, **arguments)[0], int
    )
    outcome = cluster.run(third, train, name, tmp_path, **arguments)[0]

    assert samples_by_step(tmp_path) == samples_by_step(tmp_path / "plain")
    assert outcome["weights"] == pytest.approx(expected["weights"], abs=1e-5)
    assert outcome["steps"] == expected["steps"]
    assert outcome["counts"]["validations"] == expected["counts"]["validations"]


@pytest.mark.parametrize(("length", "drop_last"), [(22, True), (21, False)])
def test_a_checkpoint_of_lightning_continues_at_another_size(cluster, tmp_path, length, drop_last):
    """Without agents, as under torchrun, `ckpt_path` is newer than State. The samples of an epoch end unevenly."""

    def run(folder, **arguments):
        from lightning.pytorch.callbacks import ModelCheckpoint
        from torch.utils.data import DataLoader

        from tests.frameworks.programs import lightning_trainings

        loader = DataLoader(lightning_trainings.Samples(length), batch_size=2, shuffle=True, drop_last=drop_last)
        lightning_trainings.Resizable.train_dataloader = lambda _: loader
        callbacks = [ModelCheckpoint(folder, every_n_train_steps=1, save_last=True)]
        return train("Resizable", folder, callbacks=callbacks, ckpt_path="last", max_epochs=2, **arguments)

    expected = cluster.run("ab", run, tmp_path / "plain", options=None, agents=False)[0]
    cluster.run("ab", run, tmp_path, dies_at=("training", 4), agents=False)
    outcome = cluster.run("a", run, tmp_path, agents=False)[0]

    assert outcome["steps"] == expected["steps"]
    assert outcome["weights"] == pytest.approx(expected["weights"], abs=1e-5)


@pytest.mark.parametrize("agents", [True, False], ids=["snapshot", "checkpoint"])
def test_fsdp2_resumes_beside_its_own_checkpoints(cluster, tmp_path, agents):
    """This strategy reads `ckpt_path` only after `on_fit_start`."""

    def run(folder, **arguments):
        from lightning.pytorch.callbacks import ModelCheckpoint

        callbacks = [ModelCheckpoint(folder, every_n_train_steps=3, save_last=True)]
        return train("Sharded", folder, callbacks=callbacks, ckpt_path="last", max_epochs=2, **arguments)

    expected = cluster.run("ab", run, tmp_path / "plain", options=None, agents=False)[0]
    cluster.run("ab", run, tmp_path, dies_at=("training", 7), agents=agents)
    outcome = cluster.run("ab", run, tmp_path, agents=agents)[0]

    assert samples_by_step(tmp_path) == samples_by_step(tmp_path / "plain")
    assert outcome["weights"] == expected["weights"]


def test_a_batch_size_that_is_rounded_from_a_total_survives_a_resize(cluster, tmp_path):
    def run(folder, **arguments):
        from tests.frameworks.programs import lightning_trainings

        lightning_trainings.Resizable.batch_size = 5 // raylaunch.get_context().world_size
        return train("Resizable", folder, **arguments)

    expected = cluster.run("ab", run, tmp_path / "plain", options=None, agents=False)[0]
    assert isinstance(cluster.run("ab", run, tmp_path, leaves_at=2)[0], int)
    outcome = cluster.run("a", run, tmp_path)[0]

    assert samples_by_step(tmp_path) == samples_by_step(tmp_path / "plain")
    assert outcome["weights"] == pytest.approx(expected["weights"], abs=1e-5)


def test_a_new_run_accepts_a_loader_that_follows_the_world_size(cluster, tmp_path):
    def run(epochs):
        from torch.utils.data import DataLoader

        from tests.frameworks.programs import lightning_trainings

        size = raylaunch.get_context().world_size
        loader = DataLoader(lightning_trainings.Samples(16), batch_size=8 // size, drop_last=size > 1)
        lightning_trainings.Model.train_dataloader = lambda _: loader
        return train("Model", tmp_path / "run", max_epochs=epochs)["steps"]

    for ranks, epochs in (("aa", 1), ("a", 2), ("a", 2)):
        cluster.generation = 0  # The next call is a new run.
        (cluster.folder / "store-1").unlink(missing_ok=True)
        assert cluster.run(ranks, run, epochs)[0] == (2 * epochs, epochs)


def test_a_size_that_does_not_divide_a_step_is_announced_and_refused(cluster, tmp_path):
    cluster.elastic = True
    cluster.run("a", train, "Model", tmp_path, leaves_at=0)
    assert any("world_sizes=(1,)" in message for message in cluster.messages)
    error = next(filter(None, cluster.run("aa", train, "Model", tmp_path)))
    assert type(error) is raylaunch.StateError
    assert "world_sizes=(1,)" in str(error)


def test_a_program_that_sets_the_accumulation_is_refused_at_another_size(cluster, tmp_path):
    def run(**arguments):
        from lightning.pytorch.callbacks import LambdaCallback

        def set_accumulation(trainer, _):
            trainer.accumulate_grad_batches = 2

        return train(
            "Resizable", tmp_path, callbacks=[LambdaCallback(on_train_epoch_start=set_accumulation)], **arguments
        )

    cluster.run("ab", run, leaves_at=0)
    (error,) = cluster.run("a", run)
    assert type(error) is raylaunch.StateError
    assert "accumulate_grad_batches=2" in str(error)


@pytest.mark.parametrize("replaced_at", [1, 7])
def test_optimizers_that_are_replaced_late_fix_the_size(cluster, tmp_path, replaced_at):
    def run(max_steps):
        from lightning.pytorch.callbacks import LambdaCallback

        def replace_optimizers(trainer, *_):
            if trainer.global_step == replaced_at:
                trainer.strategy.setup_optimizers(trainer)

        callbacks = [LambdaCallback(on_train_batch_end=replace_optimizers)]
        return train("Resizable", tmp_path, callbacks=callbacks, max_steps=max_steps, max_epochs=9)

    cluster.elastic = True
    (outcome,) = cluster.run("a", run, 10)
    if replaced_at == 1:
        assert "fixed size" in str(outcome)
        return
    assert isinstance(outcome, dict), outcome
    assert "needs_fixed_size" in [event.action for event in cluster.events]

    cluster.generation = 0  # A requeued job keeps the fallback, and so the size.
    for file in tmp_path.glob("store-*"):
        file.unlink()
    (outcome,) = cluster.run("a", run, 12)
    assert isinstance(outcome, dict), outcome
    assert "needs_fixed_size" in [event.action for event in cluster.events]


def test_ranks_that_would_train_alone_are_refused(cluster, tmp_path):
    error = next(filter(None, cluster.run("aa", train, "Model", tmp_path, devices=1)))
    assert type(error) is raylaunch.StateError
    assert "LOCAL_WORLD_SIZE" in str(error)


def test_the_fallback_loses_no_step_to_a_planned_change(cluster, tmp_path):
    last_step = cluster.run("ab", train, "Streaming", tmp_path, leaves_at=0, callbacks=[], max_epochs=1)[0]
    assert isinstance(last_step, int)
    (tmp_path / "notes-0").unlink()
    (tmp_path / "notes-1").unlink()
    assert isinstance(cluster.run("ab", train, "Streaming", tmp_path, callbacks=[], max_epochs=1)[0], dict)
    assert min(samples_by_step(tmp_path)) == last_step + 1


def test_a_diverged_training_finishes_and_keeps_its_last_finite_state(cluster, tmp_path):
    diverging = importlib.import_module("tests.helpers.trainings").diverging
    expected = cluster.run("a", train, "Usual", tmp_path / "plain", options=None)
    (plain_outcome,) = cluster.run("a", diverging, train, "Usual", tmp_path / "diverged", options=None)
    (outcome,) = cluster.run("a", diverging, train, "Usual", tmp_path / "line")
    assert repr(outcome) == repr(plain_outcome)  # NaN isn't equal to itself.
    assert any("NaN" in message for message in cluster.messages)
    assert not list(tmp_path.glob("line/state/**/.committed"))

    (outcome,) = cluster.run("a", train, "Usual", tmp_path / "line")
    assert any("snapshot of step 2" in message for message in cluster.messages)
    assert outcome["weights"] == expected[0]["weights"]


def test_metrics_and_averages_may_differ_between_the_ranks(cluster, tmp_path):
    expected = cluster.run("ab", train, "Averages", tmp_path / "plain", options=None, agents=False)
    assert isinstance(expected[0], dict), expected
    cluster.run("ab", train, "Averages", tmp_path, dies_at=("training", 3))
    assert cluster.messages == []
    assert cluster.run("ab", train, "Averages", tmp_path) == expected
    assert len(cluster.messages) == 1
    results = {(folder / "notes-0").read_text().rpartition("result=")[2] for folder in (tmp_path, tmp_path / "plain")}
    assert len(results) == 1
    assert cluster.run("a", train, "Averages", tmp_path, agents=False)[0]["weights"] == expected[0]["weights"]


def test_trained_weights_that_differ_are_refused_without_advice_about_per_rank(cluster, tmp_path):
    def run():
        from lightning.pytorch.callbacks import LambdaCallback

        def drift(trainer, model, *_):
            model.head.bias.data += trainer.global_rank

        return train("Model", tmp_path, callbacks=[LambdaCallback(on_train_batch_end=drift)])

    message = str(next(filter(None, cluster.run("ab", run))))
    assert "head.bias" in message
    assert "per_rank" not in message


def divided_lightning(folder, after_step, *, is_protected):
    import torch
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from raylaunch.integrations.lightning import Snapshots
    from tests.helpers.divided_optimizer import DividedMomentum

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))

        def training_step(self, batch):
            return self.layers(batch).square().mean()

        def on_train_batch_end(self, *_):
            after_step(self.global_step)

        def configure_optimizers(self):
            return DividedMomentum(self.parameters())

    torch.manual_seed(0)
    module = Module()
    callbacks = [ModelCheckpoint(folder, every_n_train_steps=1, save_last=True)]
    if is_protected:
        callbacks.append(Snapshots(folder / "state", overhead="every_step"))
    context = raylaunch.get_context()
    trainer = Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=context.world_size,
        devices=1,
        max_steps=8,
        callbacks=callbacks,
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(module, torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=2), ckpt_path="last")
    return module


def divided_trainer(folder, after_step, *, is_protected):
    import torch
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from raylaunch.integrations.transformers import train as protected_train
    from tests.helpers.divided_optimizer import DividedMomentum

    class Model(torch.nn.Sequential):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    class AfterStep(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

    torch.manual_seed(0)
    model = Model(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    trainer = Trainer(
        model,
        TrainingArguments(folder, use_cpu=True, max_steps=8, save_steps=1, report_to=[], disable_tqdm=True),
        train_dataset=[{"x": x} for x in torch.randn(128, 4)],
        optimizers=(DividedMomentum(model.parameters()), None),
        callbacks=[AfterStep()],
    )
    if is_protected:
        protected_train(trainer, resume_from_checkpoint=any(folder.glob("checkpoint-*")) or None, overhead="every_step")
    else:
        trainer.train()
    return model


@pytest.mark.parametrize("agents", [True, False], ids=["snapshot", "checkpoint"])
@pytest.mark.parametrize("program", [divided_lightning, divided_trainer])
def test_both_integrations_resume_a_divided_optimizer_at_the_same_size_only(cluster, tmp_path, program, agents):
    """The framework's own checkpoints are newer than State's checkpoint, but lack the momentum of rank 1."""

    def run(folder, *, leaves_at=None, dies_at=None, is_protected=True):
        context = raylaunch.get_context()
        if context._control_page is not None:
            step_loop(context._control_page)._is_child = False
        steps = []

        def after_step(step):
            steps.append(step)
            if step == dies_at and context.rank == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            if step == leaves_at:
                page = step_loop(context._control_page).page
                page.leaves = 1
                page.notice = 1

        try:
            model = program(folder, after_step, is_protected=is_protected)
        except raylaunch.PlannedExit:
            return steps[-1]
        return steps[0], [weight.tolist() for weight in model.parameters()]

    expected = cluster.run("ab", run, tmp_path / "plain", is_protected=False, agents=False)[0]
    assert isinstance(expected, tuple), expected
    folder = tmp_path / "run"
    assert isinstance(cluster.run("ab", run, folder, leaves_at=1)[0], int)
    assert cluster.run("ab", run, folder, dies_at=7, agents=agents)[1] is None

    (error,) = cluster.run("a", run, folder, agents=agents)
    assert "2 ranks" in str(error)
    first_step, weights = cluster.run("ab", run, folder, agents=agents)[0]
    assert first_step > 1
    assert weights == expected[1]
