"""Programs that train through the integration for Lightning."""

from __future__ import annotations

import os
import random

import lightning
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset, random_split

from raylaunch.integrations.lightning import Snapshots
from tests.unit.state.correct_programs import files, parts


class Regressor(lightning.LightningModule):
    def __init__(self, rate=0.02, output_dir=None):
        super().__init__()
        self.save_hyperparameters()
        self.layers = parts.network()

    def training_step(self, batch, batch_idx):
        return parts.regression_loss(self.layers, batch)

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", parts.regression_loss(self.layers, batch), sync_dist=True)

    def test_step(self, batch, batch_idx):
        self.log("test_loss", parts.regression_loss(self.layers, batch), sync_dist=True)

    def configure_optimizers(self):
        trained = [parameter for parameter in self.parameters() if parameter.requires_grad]
        optimizer = torch.optim.AdamW(trained, lr=self.hparams.rate)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


def make_trainer(job, *, path=None, callbacks=(), **changes):
    defaults = {
        "accelerator": "cpu",
        "devices": int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
        "num_nodes": int(os.environ.get("GROUP_WORLD_SIZE", "1")),
        "strategy": "ddp",
        "max_epochs": 3,
        "accumulate_grad_batches": 2,
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    snapshots = Snapshots(path or job.checkpoints, overhead=job.overhead)
    return lightning.Trainer(callbacks=[*callbacks, snapshots], **(defaults | changes))


def shuffled(dataset):
    return DataLoader(dataset, batch_size=4, shuffle=True)


class FilesModule(lightning.LightningDataModule):
    def __init__(self, root, started):
        super().__init__()
        self.save_hyperparameters()

    def setup(self, stage):
        dataset = files.Files(sorted(self.hparams.root.rglob("*.npy")))
        self.training_set, self.held_out = random_split(dataset, [40, 8], torch.Generator().manual_seed(42))

    def train_dataloader(self):
        return shuffled(self.training_set)

    def val_dataloader(self):
        return DataLoader(self.held_out, batch_size=4)

    def test_dataloader(self):
        return self.val_dataloader()


def lightning_with_a_data_module(job):
    """The hyperparameters hold a time and an output directory, and a test follows the training."""
    lightning.seed_everything(0)
    model = Regressor(output_dir=os.path.abspath(f"outputs/{job.now:%d-%H%M}"))
    data = FilesModule(parts.download(job.shared / "data"), started=job.now.isoformat())
    trainer = make_trainer(job, default_root_dir=model.hparams.output_dir, gradient_clip_val=0.5)
    trainer.fit(model, datamodule=data)
    [metrics] = trainer.test(model, datamodule=data, verbose=False)
    return {**model.state_dict(), "test_loss": torch.tensor(metrics["test_loss"])}


def lightning_that_stops_early(job):
    lightning.seed_everything(0)
    inputs, targets = parts.table(16, seed=1)
    best = ModelCheckpoint(job.checkpoints / "best", monitor="val_loss")
    callbacks = [EarlyStopping("val_loss", patience=2), best]
    trainer = make_trainer(
        job, path=job.checkpoints / "state", callbacks=callbacks, max_epochs=20, enable_checkpointing=True
    )
    model = Regressor()
    trainer.fit(model, shuffled(parts.samples()), DataLoader(TensorDataset(inputs, -targets), batch_size=4))
    return {**Regressor.load_from_checkpoint(best.best_model_path).state_dict(prefix="best."), **model.state_dict()}


def lightning_with_a_drawn_seed(job):
    seeds = [random.randint(1, 10_000)]
    dist.broadcast_object_list(seeds)
    lightning.seed_everything(seeds[0], workers=True)
    model = Regressor()
    make_trainer(job).fit(model, shuffled(parts.samples()))
    return model.state_dict()


def lightning_frozen_then_unfrozen(job):
    lightning.seed_everything(0)
    model = Regressor()
    for stage, rate in [("head", 0.05), ("all_layers", 0.005)]:
        model.layers[0].requires_grad_(stage == "all_layers")
        model.hparams.rate = rate
        make_trainer(job, path=job.checkpoints / stage, max_epochs=2).fit(model, shuffled(parts.samples()))
    return model.state_dict()


class SkippingRegressor(Regressor):
    def on_before_optimizer_step(self, optimizer):
        if not all(parameter.grad.isfinite().all() for parameter in self.parameters()):
            optimizer.zero_grad()


def lightning_that_drops_nan_gradients(job):
    lightning.seed_everything(0)
    inputs, targets = parts.table()
    targets[5] = float("nan")
    model = SkippingRegressor()
    trainer = make_trainer(job, accumulate_grad_batches=2 // dist.get_world_size())
    trainer.fit(model, shuffled(TensorDataset(inputs, targets)))
    return model.state_dict()


class Gan(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.generator = parts.network(inputs=2, outputs=4)
        self.critic = parts.network()

    def training_step(self, batch, batch_idx):
        real, _ = batch
        generator_optimizer, critic_optimizer = self.optimizers()
        noise = torch.randn(len(real), 2)
        with self.toggled_optimizer(generator_optimizer):
            self.update(generator_optimizer, -self.critic(self.generator(noise)))
        with self.toggled_optimizer(critic_optimizer):
            self.update(critic_optimizer, torch.cat([-self.critic(real), self.critic(self.generator(noise))]))

    def update(self, optimizer, scores):
        self.manual_backward(torch.nn.functional.softplus(scores).mean())
        optimizer.step()
        optimizer.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), lr=0.01) for part in (self.generator, self.critic)]


def lightning_gan(job):
    lightning.seed_everything(0)
    model = Gan()
    trainer = make_trainer(job, accumulate_grad_batches=1, strategy="ddp_find_unused_parameters_true")
    trainer.fit(model, shuffled(parts.samples(24)))
    return model.state_dict()
