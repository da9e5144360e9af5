"""A program of LightningCLI. If the file "kill" exists, the last rank removes it and dies in its fourth step."""

import importlib
import os
import signal
from pathlib import Path

import torch

PACKAGE = os.environ.get("TEST_PACKAGE", "lightning.pytorch")
cli = importlib.import_module(f"{PACKAGE}.cli")


class Line(importlib.import_module(PACKAGE).LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.arange(32.0).unsqueeze(1) / 32, batch_size=2, shuffle=True)

    def training_step(self, batch):
        is_last_rank = self.global_rank == self.trainer.world_size - 1
        if is_last_rank and self.global_step == 3 and Path("kill").exists():
            Path("kill").unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

    def on_train_end(self):
        Path(f"weight-{self.global_rank}").write_text(repr(self.layer.weight.item()))


if __name__ == "__main__":
    cli.LightningCLI(Line)
