"""Programs that draw or compute something in their set-up: a seed, a split, a rate, a batch size or a configuration."""

from __future__ import annotations

import copy
import dataclasses
import os
import random

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, Subset, random_split

import raylaunch
from tests.unit.state.correct_programs import parts
from tests.unit.state.correct_programs.parts import BATCH, fit, network, samples, train_epoch


def from_rank_zero(value):
    values = [value]
    dist.broadcast_object_list(values)
    return values[0]


def unseeded(job):
    return fit(job, network(), samples())


def drawn_seed(job):
    seed = from_rank_zero(random.randint(1, 10_000))
    random.seed(seed)
    np.random.seed(seed)  # noqa: NPY002
    torch.manual_seed(seed)
    return fit(job, network(), samples())


def seed_from_the_clock(job):
    torch.manual_seed(int(job.now.timestamp()))
    return fit(job, network(), samples())


def seed_for_each_rank(job):
    """A seed that follows the world size, with dropout and BatchNorm."""
    torch.manual_seed(3 * dist.get_world_size() + dist.get_rank())
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.2), nn.Linear(8, 1))
    return fit(job, model, samples())


def seeded_random_split(job):
    torch.manual_seed(0)
    training_set, _ = random_split(samples(60), [0.8, 0.2])
    return fit(job, network(), training_set)


def split_from_a_restored_number(job):
    """The first job draws the split's seed, and later jobs find it in the State."""
    torch.manual_seed(0)
    model = DistributedDataParallel(network())
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    entries = {"model": model, "optimizer": optimizer, "split_seed": from_rank_zero(random.getrandbits(31))}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        indices = np.random.default_rng(state["split_seed"]).permutation(60)[:48]
        loader = state.loader(Subset(samples(60), indices.tolist()), global_batch_size=BATCH)
        for _ in state.epochs(3):
            train_epoch(model, optimizer, loader)
    return model.module.state_dict()


class Scaled(Dataset):
    def __init__(self, scale):
        self.scale = scale
        self.samples = samples()

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        inputs, target = self.samples[index]
        return inputs * self.scale, target


def data_set_from_a_restored_number(job):
    """The difficulty rises with each epoch, so a later job builds its data set with another number."""
    torch.manual_seed(0)
    model = DistributedDataParallel(network())
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    entries = {"model": model, "optimizer": optimizer, "difficulty": 0.5}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        dataset = Scaled(state["difficulty"])
        loader = state.loader(dataset, global_batch_size=BATCH)
        for _ in state.epochs(3):
            dataset.scale = state["difficulty"]
            train_epoch(model, optimizer, loader)
            state["difficulty"] += 0.25
    return model.module.state_dict()


class Denoising(Dataset):
    def __init__(self, seed):
        self.seed = seed
        self.clean, _ = parts.table()

    def __len__(self):
        return len(self.clean)

    def __getitem__(self, index):
        noise = torch.randn(4, generator=torch.Generator().manual_seed(self.seed + index))
        return self.clean[index] + 0.1 * noise, self.clean[index]


def noise_from_a_drawn_seed(job):
    """Any noise serves the training, so nothing saves its seed."""
    torch.manual_seed(0)
    return fit(job, network(outputs=4), Denoising(random.getrandbits(31)))


def find_rate(model, dataset):
    """Train a copy with rising rates, and return a rate that follows from the losses."""
    trial = copy.deepcopy(model)
    optimizer = torch.optim.SGD(trial.parameters(), lr=0.001)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=2.5)
    rates = []
    losses = []
    for batch in DataLoader(dataset, batch_size=BATCH, shuffle=True):
        loss = parts.regression_loss(trial, batch)
        rates.append(scheduler.get_last_lr()[0])
        losses.append(loss.item())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()
    return from_rank_zero(float(np.exp(np.average(np.log(rates), weights=1 / np.array(losses)))))


def seeded_rate_finder(job):
    torch.manual_seed(0)
    model = network()
    return fit(job, model, samples(), rate=find_rate(model, samples()))


def unseeded_rate_finder(job):
    model = network()
    return fit(job, model, samples(), rate=find_rate(model, samples()))


def rate_scaled_with_the_world_size(job):
    """The guide for Slurm tells such a program to pass the policy."""
    torch.manual_seed(0)
    model = DistributedDataParallel(network())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02 * dist.get_world_size(), momentum=0.9)
    entries = {"model": model, "optimizer": optimizer}
    with raylaunch.State(entries, path=job.checkpoints, hyperparameter_policy="saved", overhead=job.overhead) as state:
        loader = state.loader(samples(), global_batch_size=BATCH)
        for _ in state.epochs(3):
            train_epoch(model, optimizer, loader)
    return model.module.state_dict()


def batch_size_for_each_rank(job):
    torch.manual_seed(0)
    return fit(job, network(), samples(), global_batch_size=4 * dist.get_world_size())


def ddp_only_with_several_ranks(job):
    """The wrapper and the loader's workers depend on the allocation."""
    torch.manual_seed(0)
    plain_model = network()
    is_distributed = dist.get_world_size() > 1
    model = DistributedDataParallel(plain_model) if is_distributed else plain_model
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    entries = {"model": model, "optimizer": optimizer}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(samples(), global_batch_size=BATCH, num_workers=0 if is_distributed else 1)
        for _ in state.epochs(3):
            train_epoch(model, optimizer, loader)
    return plain_model.state_dict()


@dataclasses.dataclass
class Configuration:
    output_dir: str
    world_size: int
    width: int = 8


class ConfiguredNetwork(nn.Module):
    """A model that prints its configuration, and a function with its address."""

    def __init__(self, configuration, activation):
        super().__init__()
        self.configuration = configuration
        self.activation = activation
        self.hidden = nn.Linear(4, configuration.width)
        self.output = nn.Linear(configuration.width, 1)

    def extra_repr(self):
        return f"configuration={self.configuration}, activation={self.activation}"

    def forward(self, inputs):
        return self.output(self.activation(self.hidden(inputs)))


def model_that_keeps_its_configuration(job):
    torch.manual_seed(0)
    configuration = Configuration(os.path.abspath(f"outputs/{job.now:%Y-%m-%d/%H-%M}"), dist.get_world_size())
    return fit(job, ConfiguredNetwork(configuration, activation=lambda inputs: inputs * inputs.sigmoid()), samples())
