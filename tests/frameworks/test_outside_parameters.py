"""The fallbacks refuse a trained parameter that the framework's checkpoints would omit."""

from __future__ import annotations

import pytest
import torch

from raylaunch import StateError

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter([{"x": torch.ones(2)}] * 8)


def with_trainer(folder, head, *, is_attribute, **options):
    import transformers

    from raylaunch.integrations.transformers import train

    class HeadInTheLoss(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            return head(model(inputs["x"])).square().mean()

    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD([*model.parameters(), *head.parameters()], lr=0.1)
    if is_attribute:
        model.head = head
    args = transformers.TrainingArguments(str(folder), max_steps=2, use_cpu=True, remove_unused_columns=False)
    trainer = HeadInTheLoss(model, args, train_dataset=Stream(), optimizers=(optimizer, None))
    return train(trainer, **options).global_step


def with_lightning(folder, head, *, is_attribute, callbacks=(), **options):
    import lightning

    from raylaunch.integrations.lightning import Snapshots

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 2)
            self.head = head if is_attribute else None

        def training_step(self, batch):
            return head(self.layer(batch["x"])).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD([*self.layer.parameters(), *head.parameters()], lr=0.1)

    callbacks = [Snapshots(folder, **options), *callbacks]
    trainer = lightning.Trainer(max_steps=2, logger=False, enable_checkpointing=False, callbacks=callbacks)
    trainer.fit(Model(), torch.utils.data.DataLoader(Stream()))
    return trainer.global_step


def with_lightning_and_pruning(folder, head, **options):
    """Unlike a stream, this callback selects the fallback before the optimizers exist."""
    from lightning.pytorch.callbacks import ModelPruning

    return with_lightning(folder, head, callbacks=[ModelPruning("l1_unstructured", amount=0.1)], **options)


@pytest.mark.parametrize("run", [with_trainer, with_lightning, with_lightning_and_pruning])
def test_a_trained_head_outside_the_model_is_refused_before_the_first_step(run, tmp_path):
    head = torch.nn.Linear(2, 1)
    initial = head.weight.tolist()
    with pytest.raises(StateError, match=r'attribute of the model.*ignore_warnings=\["optimizer"\]'):
        run(tmp_path / "refused", head, is_attribute=False)
    assert head.weight.tolist() == initial

    assert run(tmp_path / "accepted", head, is_attribute=False, ignore_warnings=["optimizer"]) == 2
    assert run(tmp_path / "advised", head, is_attribute=True) == 2
    assert run(tmp_path / "frozen", torch.nn.Linear(2, 1).requires_grad_(False), is_attribute=False) == 2
