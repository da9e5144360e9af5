"""The model of train_lightning.py, either with raylaunch's `Snapshots` or with checkpoints at the same cost."""

from __future__ import annotations

import argparse
import os
from typing import Any

import lightning
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from benchmarks.programs.model import load_blocks
from benchmarks.programs.steps import StepRecorder
from benchmarks.programs.train_lightning import LanguageModel


class RecordSteps(lightning.Callback):  # type: ignore[misc]
    def __init__(self, recorder: StepRecorder, checkpoint: str) -> None:
        self._recorder = recorder
        self._checkpoint = checkpoint

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        self._recorder.begin_step(trainer.global_step)

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        if self._recorder.end_step(trainer.global_step):
            trainer.save_checkpoint(self._checkpoint)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output_dir", required=True)
    folder = parser.parse_args().output_dir
    recorder = StepRecorder(folder)
    checkpoint = os.path.join(folder, "last.ckpt")
    callbacks = [RecordSteps(recorder, checkpoint)]
    if recorder.uses_state:
        from raylaunch.integrations.lightning import Snapshots  # torchrun's ranks don't pay for this import.

        callbacks.insert(0, Snapshots(os.path.join(folder, "checkpoints")))

    lightning.seed_everything(1337)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        strategy="ddp",
        max_steps=100_000,
        gradient_clip_val=1.0,
        logger=CSVLogger(folder),
        enable_checkpointing=False,
        callbacks=callbacks,
    )
    loader = DataLoader(load_blocks(), batch_size=8, shuffle=True)
    trainer.fit(LanguageModel(6e-4), loader, ckpt_path=checkpoint if os.path.exists(checkpoint) else None)


if __name__ == "__main__":
    main()
