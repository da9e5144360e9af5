"""Trains one epoch of 40 samples, in which rank 1 is killed once: `lightning_samples.py FOLDER STRATEGY`.

Without `Snapshots`, the loader begins again at its first batch after the restart, and 16 samples are never trained.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

from raylaunch.integrations.lightning import Snapshots


class Model(lightning.LightningModule):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.folder = folder

    def training_step(self, batch: torch.Tensor, _: int) -> torch.Tensor:
        if self.global_rank == 1 and self.global_step == 4 and not (self.folder / "killed").exists():
            (self.folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        (self.folder / f"samples-{self.global_step}-{self.global_rank}").write_text(" ".join(map(str, batch.tolist())))
        return self.layer(batch.float()[:, None]).mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.01)


def main(folder: Path, strategy: str) -> None:
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=strategy,
        max_epochs=1,
        callbacks=[ModelCheckpoint(folder, every_n_train_steps=4, save_last=True), Snapshots(folder / "state")],
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Model(folder), torch.utils.data.DataLoader(range(40), batch_size=2, shuffle=True), ckpt_path="last")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
