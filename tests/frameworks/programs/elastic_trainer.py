"""A training run with Transformers' Trainer, in which a rank is killed and which then waits for a planned change."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

import raylaunch
from raylaunch.integrations.transformers import train
from tests.frameworks.programs.trainer_scenarios import make_trainer

ARGUMENTS = {"gradient_accumulation_steps": 2, "optim": "sgd", "eval_strategy": "steps", "eval_steps": 4}


class Disturbances(TrainerCallback):
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.context = raylaunch.get_context()

    def on_optimizer_step(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        context = self.context
        if context.rank == 0:
            with (self.folder / "steps").open("a") as file:
                file.write(f"{context.restart_count} {args.world_size} {state.global_step}\n")
        if state.global_step == 5 and args.world_size == 2:
            (self.folder / f"waits-{context.rank}").touch()
            while not context._loop.page.leaves:  # The first notice of a drain only asks for a checkpoint.
                time.sleep(0.01)

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        if (self.context.rank, self.context.restart_count) == (0, 0):
            os.kill(os.getpid(), signal.SIGKILL)


def main(folder: Path) -> dict[str, Any]:
    """Train, and compare the weights with a plain training that has the same global batch."""
    trainer = make_trainer(folder, kind="", length=40, dropout=0.0, arguments=ARGUMENTS)
    trainer.add_callback(Disturbances(folder))
    train(trainer, overhead="every_step")
    (folder / f"exported-{trainer.args.world_size}").touch()

    plain_arguments = {**ARGUMENTS, "gradient_accumulation_steps": 4}
    plain = make_trainer(folder, kind="", length=40, dropout=0.0, arguments=plain_arguments)
    plain.train()
    page = raylaunch.get_context()._loop.page
    moves_before = page.count
    trainer.evaluate()
    pairs = zip(trainer.model.parameters(), plain.model.parameters(), strict=True)
    return {
        "difference": max((own - expected).abs().max().item() for own, expected in pairs),
        "moves_in_evaluation": page.count - moves_before,
    }
