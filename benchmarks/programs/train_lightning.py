"""Lightning, with its progress bar, a logger and checkpoints."""

from __future__ import annotations

import argparse
import os

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from benchmarks.programs.first_step import record_first_step
from benchmarks.programs.model import GPT, load_blocks


class LanguageModel(lightning.LightningModule):  # type: ignore[misc]
    def __init__(self, learning_rate: float) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.learning_rate = learning_rate
        self.model = GPT()

    def training_step(self, batch: torch.Tensor, _index: int) -> torch.Tensor:
        loss = self.model(batch)
        self.log("train_loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=self.learning_rate)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output_dir", required=True)
    parser.add_argument("--max_steps", type=int, default=100_000)
    parser.add_argument("--save_steps", type=int, default=50)
    parser.add_argument("--batch_size", type=int, default=8)
    parser.add_argument("--learning_rate", type=float, default=6e-4)
    args = parser.parse_args()
    record_first_step(args.output_dir)

    lightning.seed_everything(1337)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        strategy="ddp",
        max_steps=args.max_steps,
        gradient_clip_val=1.0,
        logger=CSVLogger(args.output_dir),
        callbacks=[ModelCheckpoint(args.output_dir, every_n_train_steps=args.save_steps, save_last=True)],
    )
    loader = DataLoader(load_blocks(), batch_size=args.batch_size, shuffle=True)
    trainer.fit(LanguageModel(args.learning_rate), loader, ckpt_path="last")


if __name__ == "__main__":
    main()
