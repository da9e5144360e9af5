"""Checkpoints rely on the seeds of samplers, the names of places and the keys of generators, so these never change."""

import random
from types import SimpleNamespace

import numpy as np
import torch

import raylaunch
from raylaunch.state._entries.places import find_places
from raylaunch.state._loop.replay.entries import get_entry_generators
from tests.unit.state.entries import Holder


class NestedSampler:
    """Has generators on both sides of each bound of the search, and records one number from each of them per epoch."""

    def __init__(self, dataset):
        shared = SimpleNamespace(generator=random.Random(1))
        self.first = {"scalar": 0, "inner": (None, random.Random(2)), "shared": shared}
        self.torch = torch.Generator().manual_seed(3)
        self.numpy = [np.random.default_rng(4), np.random.RandomState(5)]
        self.again = shared
        self.itself = self
        self.deep = [[[[random.Random(6), [random.Random(7)]]]]]
        self.longest = [*range(31), random.Random(8)]
        self.too_long = [*range(32), random.Random(9)]
        self.dataset = dataset
        self.draws = []

    def __iter__(self):
        deep = self.deep[0][0][0]
        others = [self.first["inner"][1], self.again.generator, *self.numpy, deep[0], deep[1][0]]
        others += [self.longest[-1], self.too_long[-1], self.dataset.generator, random]
        own = torch.randint(1000, (), generator=self.torch).item()
        self.draws.append([own, *(int(1000 * generator.random()) for generator in others)])
        return iter([0, 1])


class Rows(list):
    def __init__(self):
        super().__init__([0, 1])
        self.generator = random.Random(10)


def draws_of_two_epochs():
    dataset = Rows()
    sampler = NestedSampler(dataset)
    with raylaunch.State({}, path=None) as state:
        loader = state.loader(dataset, 2, sampler=sampler, seed=11)
        for _ in state.epochs(2):
            list(loader)
    return sampler.draws


def test_a_sampler_draws_the_numbers_that_it_drew_in_45fab7c2():
    assert draws_of_two_epochs() == [
        [794, 995, 997, 851, 439, 181, 323, 266, 463, 994, 115],
        [794, 995, 997, 851, 439, 181, 150, 266, 373, 994, 115],
        [116, 782, 807, 429, 473, 649, 650, 631, 138, 575, 73],
    ]


def nested_entries():
    shared = {"generator": random.Random(0)}
    return {
        "generator": random.Random(1),
        "nested": {"deep": [0, shared], "shallow": shared, 7: SimpleNamespace(generator=torch.Generator())},
        "rows": [[], *range(10), random.Random(2)],
        "long": [[], *range(20_000), {"generator": random.Random(3)}],
        "holder": Holder(generator=random.Random(4), plain=SimpleNamespace(items=[])),
        "model": torch.nn.Sequential(torch.nn.Linear(1, 1)),
    }


def test_the_generators_of_entries_keep_their_keys():
    assert list(get_entry_generators(nested_entries())) == [
        "generator",
        "nested.shallow.generator",
        "nested.7.generator",
        "rows.11",
        "long.20001.generator",
    ]


def test_places_keep_their_names():
    assert list(find_places(nested_entries())) == [
        "generator",
        "nested",
        "nested.7",
        "nested.shallow",
        "nested.deep",
        "nested.7.generator",
        "nested.shallow.generator",
        "nested.deep.-1",
        "nested.deep.-1.generator",
        "rows",
        "rows.-1",
        "rows.0",
        "long",
        "long.-1",
        "long.-1.generator",
        "holder.generator",
        "holder.plain.items",
        "model.0.weight",
        "model.0.bias",
    ]
