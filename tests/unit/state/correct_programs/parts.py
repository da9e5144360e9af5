"""The tiny data, networks and steps that the programs share, so that each program shows only what is special in it."""

from __future__ import annotations

import contextlib

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import raylaunch
from raylaunch.state import evaluate

SAMPLES = 48
BATCH = 8
EPOCHS = 3
WORDS = ["ant", "bee", "cat", "dog", "eel", "fox", "gnu", "hen", "owl", "pig", "ram", "yak"]


def table(length=SAMPLES, *, seed=0):
    """Return inputs and targets that don't depend on the global generators, like those of a downloaded data set."""
    inputs = torch.randn(length, 4, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs.sum(dim=1, keepdim=True).sin()


def samples(length=SAMPLES, *, seed=0):
    return TensorDataset(*table(length, seed=seed))


def sentences():
    generator = np.random.default_rng(0)
    return [" ".join(generator.choice(WORDS, size=generator.integers(5, 9))) for _ in range(SAMPLES)]


@contextlib.contextmanager
def rank_zero_first():
    if dist.get_rank() > 0:
        dist.barrier()
    yield
    if dist.get_rank() == 0:
        dist.barrier()


def download(root):
    """Write one file for each sample, in a folder for each class, unless an earlier job has done that."""
    with rank_zero_first():
        if not root.exists():
            for number, inputs in enumerate(table()[0]):
                folder = root / WORDS[number % 3]
                folder.mkdir(parents=True, exist_ok=True)
                np.save(folder / f"{number:03}.npy", inputs.numpy())
    return root


def network(inputs=4, outputs=1):
    return nn.Sequential(nn.Linear(inputs, 8), nn.Tanh(), nn.Linear(8, outputs))


def language_model():
    return nn.Sequential(nn.Embedding(len(WORDS), 4), network(outputs=len(WORDS)))


def regression_loss(model, batch):
    inputs, targets = batch
    return nn.functional.mse_loss(model(inputs), targets)


def next_token_loss(model, tokens):
    return nn.functional.cross_entropy(model(tokens[:, :-1]).transpose(1, 2), tokens[:, 1:])


def backward(model, batches, loss=regression_loss):
    for batch, weight in batches:
        (loss(model, batch) * weight).backward()


def train_epoch(model, optimizer, loader, loss=regression_loss):
    for _, batches in loader.steps():
        backward(model, batches, loss)
        optimizer.step()
        optimizer.zero_grad()


def validation_loss(model, dataset):
    def measure(batch):
        inputs, targets = batch
        return {"loss": (model(inputs) - targets).square().sum()}

    return float(evaluate(dataset, measure, batch_size=BATCH)["loss"]) / len(dataset)


def fit(job, model, dataset, *, loss=regression_loss, rate=0.02, path=None, **loader_options):
    """Train with the loop of the guide, and return the weights."""
    wrapped = DistributedDataParallel(model)
    optimizer = torch.optim.Adam(wrapped.parameters(), lr=rate)
    entries = {"model": wrapped, "optimizer": optimizer}
    with raylaunch.State(entries, path=path or job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(dataset, **{"global_batch_size": BATCH, **loader_options})
        for _ in state.epochs(EPOCHS):
            train_epoch(wrapped, optimizer, loader, loss)
    return model.state_dict()
