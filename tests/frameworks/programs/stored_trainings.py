"""The trainings whose checkpoints are in `tests/stored/`. They must run with every release that has one.

All numbers are small multiples of powers of two, so the results don't depend on the machine's rounding.

To add a release's checkpoints, run `python stored_trainings.py NAME` for each name in `TRAININGS`. Do so in an empty
directory, with that release on PYTHONPATH. Copy the archives, and add the release to `test_stored_checkpoints.py`.
"""

from __future__ import annotations

import contextlib
import shutil
import sys

import torch

#: The stored checkpoints are from the middle of the second of three epochs.
STORED_STEP = 6
TOTAL_STEPS = 12
SAMPLES = [{"values": torch.tensor([float(number), float(number % 3)])} for number in range(16)]


class CrashError(Exception):
    pass


class Model(torch.nn.Module):
    """Its gradient depends on the weights, the samples and torch's generator."""

    def __init__(self, crash_step):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(2, dtype=torch.float64))
        self.crash_step = crash_step
        self.batches = []

    def forward(self, values):
        if len(self.batches) // 2 == self.crash_step:  # A step has two batches.
            raise CrashError
        self.batches.append(values[:, 0].tolist())
        noise = torch.randint(8, size=())
        return {"loss": (self.weight * (values + noise)).sum() + self.weight.square().sum() / 2}


def make_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, step_size=5, gamma=0.5)


def with_trainer(path, crash_step=None):
    """Train, and return the model and the logged losses."""
    from transformers import Trainer, TrainingArguments

    from raylaunch.integrations.transformers import train

    arguments = TrainingArguments(
        output_dir="output",
        num_train_epochs=3,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        max_grad_norm=0,
        logging_steps=4,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    model = Model(crash_step)
    trainer = Trainer(model=model, args=arguments, train_dataset=SAMPLES, optimizers=make_optimizer(model))
    train(trainer, path=path, keep=1)
    return model, [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]


def with_lightning(path, crash_step=None):
    """Train, and return the model and the last loss of each epoch."""
    import lightning

    from raylaunch.integrations.lightning import Snapshots

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model(crash_step)
            self.shift = torch.nn.Parameter(torch.zeros((), dtype=torch.float64))
            self.losses = []

        def on_train_epoch_start(self):
            if self.current_epoch == 0:  # A tensor in an added group makes the saved progress refer to State's classes.
                self.trainer.optimizers[0].add_param_group({"params": [self.shift], "lr": torch.tensor(0.125)})

        def training_step(self, batch):
            loss = self.model(**batch)["loss"] + self.shift * self.model.weight[0]
            self.log("loss", loss)
            return loss

        def on_train_epoch_end(self):
            self.losses.append(self.trainer.callback_metrics["loss"].item())

        def configure_optimizers(self):
            optimizer, scheduler = make_optimizer(self.model)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    torch.manual_seed(7)
    module = Module()
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=3,
        accumulate_grad_batches=2,
        callbacks=[Snapshots(path, keep=1)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, torch.utils.data.DataLoader(SAMPLES, batch_size=2, shuffle=True))
    return module.model, module.losses


TRAININGS = {"transformers": with_trainer, "lightning": with_lightning}

if __name__ == "__main__":
    from raylaunch.state._saving.saver import Saver

    # A periodic checkpoint is written in the background, so the crash would find it at an arbitrary step.
    Saver.save_if_due = lambda saver, *place, **_: saver.save_now(*place, must_succeed=True)
    name = sys.argv[1]
    with contextlib.suppress(CrashError):
        # Lightning's checkpoints record their absolute path. This path says nothing about the machine.
        TRAININGS[name]("/proc/self/cwd/state", crash_step=STORED_STEP)
    shutil.make_archive(name, "zip", root_dir="state")
