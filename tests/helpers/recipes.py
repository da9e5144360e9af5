"""Runs the recipes of the guide to State and other small programs, interrupts them, and compares the results."""

from __future__ import annotations

import contextlib
import copy
import re
from pathlib import Path
from unittest import mock

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

import raylaunch
from tests.helpers.documentation import DOCS, text_of
from tests.helpers.trainings import InjectedError

GUIDE_PAGES = (DOCS / "how-to/state.md", DOCS / "how-to/state-recipes.md")


def attempt(program, folder, *, fails_at=None, epochs=3, steps=9):
    """Run a program, with its checkpoints in `folder` and with a shorter loop. Return None if it is interrupted."""
    states = []

    class ShortState(raylaunch.State):
        def __init__(self, entries, *, path="run", **options):
            super().__init__(entries, path=folder / Path(path).name, **options)
            states.append(self)

        def epochs(self, total):
            return super().epochs(min(total, epochs))

        def steps(self, total):
            return super().steps(min(total, steps))

    def interrupt(*_):
        if states[-1].step == fails_at:
            raise InjectedError
        if states[-1].step + 1 == fails_at:
            states[-1].save()

    training = Training()
    with (
        mock.patch.object(raylaunch, "State", ShortState),
        register_optimizer_step_post_hook(interrupt),
        contextlib.suppress(InjectedError),
    ):
        result = program(training)
        return result, states[-1].step, values_of(training.model.state_dict())
    return None


def assert_resumes_exactly(program, folder, *, fails_at=(4,), **limits):
    """Most programs here have three steps in an epoch, so the default failure is in the middle of the second epoch."""
    expected = attempt(program, folder / "undisturbed", **limits)
    for step in fails_at:
        assert attempt(program, folder / "disturbed", fails_at=step, **limits) is None
    assert attempt(program, folder / "disturbed", **limits) == expected
    return expected[0]


def values_of(state_dict):
    return {name: tensor.tolist() for name, tensor in state_dict.items()}


class Training:
    """The objects that the guide takes for granted. The weights depend on every batch and every random number."""

    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential()
        self.model.module = nn.Sequential(nn.Linear(1, 4), nn.Dropout(0.2), nn.Linear(4, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.5)
        self.entries = {"model": self.model, "optimizer": self.optimizer}

    def loss(self, batch):
        return (self.model(batch.float().sin().view(-1, 1)) - 1).square().mean()

    def step(self, batch):
        self.loss(batch).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def state(self, per_rank=None, **entries):
        return raylaunch.State({**self.entries, **entries}, per_rank=per_rank)


def batches_of(state):
    loader = state.loader(range(6), 2)
    for _ in state.epochs(3):
        for _, batch in loader:
            yield batch


def recipe(heading):
    """Return the first code block under a heading of the guide."""
    guide = "\n".join(text_of(page) for page in GUIDE_PAGES)
    return re.search(rf"# {heading}\n.*?```python\n(.*?)```", guide, re.DOTALL)[1]


def run_recipe(code, training, **names):
    names = {
        **training.entries,
        "copy": copy,
        "torch": torch,
        "raylaunch": raylaunch,
        "dataset": range(3 * 512),
        "train_step": training.step,
        **names,
    }
    try:
        exec(code, names)
    finally:
        # If the garbage collector frees a loader, the loader waits 5 s for each worker.
        iterator = getattr(names.get("loader"), "_iterator", None)
        if hasattr(iterator, "_shutdown_workers"):
            iterator._shutdown_workers()
    return names
