"""Trains with State, `Trainer` and Lightning. `make matrix` begins in its oldest row, and continues in the newest.

    python -m tests.upgraded_training FOLDER FIRST_STEP TOTAL

The program fails unless each training makes the steps from FIRST_STEP to TOTAL. It relies on the libraries' defaults.
"""

from __future__ import annotations

import dataclasses
import sys
from pathlib import Path

import lightning
import peft
import torch
import transformers
from torch import nn

import raylaunch
from raylaunch.integrations.lightning import Snapshots
from raylaunch.integrations.transformers import train

OPTIMIZERS = ("SGD", "Adam", "AdamW", "Adafactor", "Adagrad", "Adadelta", "RMSprop", "NAdam", "RAdam", "Adamax")
SCHEDULERS = {
    "LinearLR": {},
    "StepLR": {"step_size": 2},
    "CosineAnnealingLR": {"T_max": 10},
    "CosineAnnealingWarmRestarts": {"T_0": 3},
    "OneCycleLR": {"max_lr": 0.1, "total_steps": 10, "cycle_momentum": False},
    "ReduceLROnPlateau": {},
}


class Stream(torch.utils.data.IterableDataset):
    """Makes an integration use its fallback."""

    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def build_model() -> nn.Module:
    norms = (nn.BatchNorm1d(4), nn.GroupNorm(2, 4), nn.InstanceNorm1d(4), nn.LayerNorm(4), nn.RMSNorm(4))
    return nn.Sequential(nn.Conv1d(4, 4, 1), *norms, nn.GELU(), nn.TransformerEncoderLayer(4, 2, 8))


def train_with_state(path: Path, total: int) -> list[int]:
    model = build_model()
    optimizers = [getattr(torch.optim, name)(model.parameters()) for name in OPTIMIZERS]
    schedulers = [
        getattr(torch.optim.lr_scheduler, name)(optimizer, **arguments)
        for (name, arguments), optimizer in zip(SCHEDULERS.items(), optimizers, strict=False)
    ]
    steps = []
    with raylaunch.State({"model": model, "optimizers": optimizers, "schedulers": schedulers}, path=path) as state:
        for step in state.steps(total):
            model.zero_grad()
            model(torch.randn(2, 4, 4)).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
            for scheduler in schedulers[:-1]:
                scheduler.step()
            schedulers[-1].step(1.0)
            steps.append(step)
    return steps


def train_with_trainer(path: Path, total: int, *, wrap=list) -> list[int]:
    steps = []

    class Recorder(transformers.TrainerCallback):
        def on_step_begin(self, _args, state, _control, **_):
            steps.append(state.global_step)

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, **sizes))
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
    has_ratio = any(field.name == "warmup_ratio" for field in dataclasses.fields(transformers.TrainingArguments))
    warmup = {"warmup_ratio" if has_ratio else "warmup_steps": 0.25}
    args = transformers.TrainingArguments(
        str(path), use_cpu=True, max_steps=total, save_steps=1, report_to=[], disable_tqdm=True, **warmup
    )
    samples = [{"input_ids": tokens, "labels": tokens} for tokens in torch.arange(256).reshape(64, 4) % 13]
    trainer = transformers.Trainer(model, args, train_dataset=wrap(samples), callbacks=[Recorder()])
    train(trainer, skip_frozen=[])  # Another release may draw other initial weights.
    return steps


def train_with_lightning(path: Path, total: int, *, wrap=list) -> list[int]:
    steps = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = build_model()

        def training_step(self, batch):
            steps.append(self.global_step)
            return self.model(batch).square().mean()

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters())
            return [optimizer], [torch.optim.lr_scheduler.LinearLR(optimizer)]

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", max_steps=total, callbacks=[Snapshots(path)], **quiet)
    trainer.fit(Module(), torch.utils.data.DataLoader(wrap(torch.arange(256.0).reshape(16, 4, 4)), batch_size=2))
    return steps


def main(folder: Path, *, first_step: int, total: int) -> None:
    trainings = {
        "state": train_with_state,
        "trainer": train_with_trainer,
        "trainer-fallback": lambda path, total: train_with_trainer(path, total, wrap=Stream),
        "lightning": train_with_lightning,
        "lightning-fallback": lambda path, total: train_with_lightning(path, total, wrap=Stream),
    }
    for name, function in trainings.items():
        torch.manual_seed(0)
        steps = function(folder / name, total)
        if steps != list(range(first_step, total)):
            sys.exit(f"{name} has made the steps {steps}, instead of those from {first_step} to {total}.")


if __name__ == "__main__":
    main(Path(sys.argv[1]), first_step=int(sys.argv[2]), total=int(sys.argv[3]))
