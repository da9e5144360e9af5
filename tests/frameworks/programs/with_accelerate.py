"""A training program with Hugging Face Accelerate."""

from __future__ import annotations

from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed

import raylaunch
from tests.frameworks.programs.training import BATCH, Samples, as_script, in_step, summary


def train(folder: str) -> dict[str, Any]:
    accelerator = Accelerator()
    set_seed(0)
    data = Samples(ranks=2)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.9)
    model, optimizer = accelerator.prepare(model, optimizer)

    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    with raylaunch.State(entries, path=f"{folder}/state") as state:
        resumed_from = state.step
        loader = state.loader(data, global_batch_size=2 * BATCH, micro_batch_size=BATCH // 2)
        for _ in state.epochs(1):
            for _, batches in loader.steps():
                in_step(state.step + 1, folder)
                for (inputs, targets), weight in batches:
                    outputs = model(inputs.to(accelerator.device))
                    loss = torch.nn.functional.mse_loss(outputs, targets.to(accelerator.device))
                    accelerator.backward(loss * weight)
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
    accelerator.end_training()
    assert scheduler.last_epoch == state.step
    return summary(accelerator.num_processes, resumed_from, state.step, accelerator.unwrap_model(model), data)


if __name__ == "__main__":
    as_script(train)
