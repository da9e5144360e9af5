"""The ordinary training loops. Their results depend on every step, sample and random number.

Each loop calls `point(state)` wherever a test may let it fail, and `point(None)` in its export. The other arguments are
those of `State`.
"""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import raylaunch

#: The marks of the test modules that run training loops with loaders in pytest's process.
IGNORE_LOOP_WARNINGS = [
    pytest.mark.filterwarnings("ignore:TypedStorage is deprecated"),  # in torch 2.9
    pytest.mark.filterwarnings("ignore:.set_vital. is deprecated"),  # torchdata 0.11 calls it
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning"),  # Python 3.12 forks
]


class Noisy:
    """A data set whose augmentation uses all three generators."""

    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return torch.tensor([index, random.random(), np.random.rand(), torch.rand(()).item()])  # noqa: NPY002


class Trainer:
    def __init__(self):
        torch.manual_seed(0)
        random.seed(0)
        self.model = nn.Sequential(nn.Linear(4, 5), nn.Dropout(0.3), nn.Linear(5, 1))
        self.wrapped = nn.parallel.DistributedDataParallel(self.model) if dist.is_initialized() else self.model
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.05)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.evaluations = []
        self.entries = {
            "model": self.wrapped,
            "optimizer": self.optimizer,
            "scheduler": self.scheduler,
            "evaluations": self.evaluations,
        }

    def backward(self, batch, weight=1.0):
        (weight * self.wrapped(batch).square().mean()).backward()

    def update(self):
        self.optimizer.step()
        self.optimizer.zero_grad()

    def evaluate(self, epoch):
        with torch.no_grad():
            self.evaluations.append((epoch, self.model(torch.randn(2, 4)).sum().item()))

    def export(self, state, point):
        point(None)
        weights = [parameter.tolist() for parameter in self.model.parameters()]
        return state.step, weights, self.evaluations, self.scheduler.get_last_lr()


def epochs_with_evaluation(point, *, epochs=3, **options):
    trainer = Trainer()
    with raylaunch.State(trainer.entries, **options) as state:
        loader = state.loader(Noisy(13), global_batch_size=4)
        for epoch in state.epochs(epochs):
            weight = random.random()
            for index, batch in loader:
                trainer.backward(batch, weight + index)
                trainer.update()
                point(state)
            trainer.scheduler.step()
            point(state)
            trainer.evaluate(epoch)
            point(state)
    return trainer.export(state, point)


def epochs_with_accumulation_and_early_stopping(point, **options):
    trainer = Trainer()
    with raylaunch.State(trainer.entries, **options) as state:
        world_size = torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1
        loader = state.loader(Noisy(11), global_batch_size=4, micro_batch_size=2 // world_size)
        for epoch in state.epochs(9):
            for index, batch in loader:
                trainer.backward(batch)
                point(state)
                if index % 2 == 1:
                    trainer.update()
            trainer.scheduler.step()
            trainer.evaluate(epoch)
            point(state)
            if len(trainer.evaluations) == 2:
                break
    return trainer.export(state, point)


def epochs_with_a_limited_number_of_batches(point, **options):
    trainer = Trainer()
    with raylaunch.State(trainer.entries, **options) as state:
        loader = state.loader(Noisy(99), global_batch_size=2)
        for epoch in state.epochs(2):
            for index, batch in loader:
                trainer.backward(batch)
                trainer.update()
                point(state)
                if index == 2:
                    break
            trainer.evaluate(epoch)
    return trainer.export(state, point)


def steps_with_accumulation_and_workers(point, **options):
    trainer = Trainer()
    with raylaunch.State(trainer.entries, **options) as state:
        batches = state.loader(Noisy(7), global_batch_size=2, num_workers=1, multiprocessing_context="fork").endless()
        for step in state.steps(5):
            for _ in range(1 + step % 3):
                trainer.backward(next(batches))
                point(state)
            trainer.update()
    return trainer.export(state, point)


def steps_with_a_stateful_loader(point, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader
    from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

    trainer = Trainer()
    data = torch.randn(6, 4)
    place = {} if dist.is_initialized() else {"num_replicas": 1, "rank": 0}
    sampler = StatefulDistributedSampler(data, **place)
    loader = StatefulDataLoader(data, 2, sampler=sampler, num_workers=1, multiprocessing_context="fork")
    with raylaunch.State({**trainer.entries, "epoch": 0}, per_rank={"loader": loader}, **options) as state:

        def batches():
            while True:
                sampler.set_epoch(state["epoch"])
                yield from loader
                state["epoch"] += 1

        for _, batch in zip(state.steps(9), batches(), strict=False):
            trainer.backward(batch)
            trainer.update()
            point(state)
    return trainer.export(state, point)


LOOPS = [
    epochs_with_evaluation,
    epochs_with_accumulation_and_early_stopping,
    epochs_with_a_limited_number_of_batches,
    steps_with_accumulation_and_workers,
    steps_with_a_stateful_loader,
]
