"""Samplers, several loaders, and data that changes. test_recipes.py runs the guide's examples of them."""

from __future__ import annotations

import contextlib
import itertools
import random

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DistributedSampler, Subset, WeightedRandomSampler

import raylaunch
from raylaunch import StateError
from raylaunch.state._data import sampling
from tests.helpers.trainings import InjectedError
from tests.unit.state.loops import IGNORE_LOOP_WARNINGS, Noisy
from tests.unit.state.observations import said

pytestmark = IGNORE_LOOP_WARNINGS


class Buckets:
    """A batch sampler without a length, whose batches vary in size and number. It uses every kind of generator."""

    def __init__(self):
        self.generators = [random.Random(0), np.random.default_rng(0), np.random.RandomState(0)]

    def set_epoch(self, epoch):
        self.count = 3 + epoch

    def __iter__(self):
        indices = torch.randperm(9).tolist()
        for number in range(self.count):
            for generator in (*self.generators, random, np.random):
                generator.shuffle(indices)
            yield indices[: number + 1]


class Infinite:
    def __iter__(self):
        while True:
            yield from torch.randperm(9)


class InPlace(list):
    def __iter__(self):
        random.shuffle(self)
        return super().__iter__()


SAMPLERS = {
    "weighted": lambda: {
        "global_batch_size": 3,
        "sampler": WeightedRandomSampler(range(1, 10), 10, generator=torch.Generator()),
    },
    "infinite": lambda: {"global_batch_size": 3, "sampler": Infinite()},
    "buckets": lambda: {"batch_sampler": Buckets()},
}


def read(path, dataset, *, loop="epochs", fails_at=None, change=lambda _: None, **options):
    """Return the batches that this attempt has read. `change` is called with the current epoch."""
    seen = []

    def step(batch):
        if state.step == fails_at:
            raise InjectedError
        seen.append(batch.tolist())
        if state.step + 1 == fails_at:
            state.save()

    with contextlib.suppress(InjectedError), raylaunch.State({}, path=path) as state:
        loader = state.loader(dataset, **options)
        if loop == "steps":
            for _ in state.steps(9):
                change(state.epoch)
                step(next(loader.endless()))
        else:
            for epoch in state.epochs(3):
                change(epoch)
                for index, batch in loader:
                    step(batch)
                    if index == 9:
                        break
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["epochs", "steps"])
@pytest.mark.parametrize("name", SAMPLERS)
def test_a_sampler_resumes_exactly(tmp_path, monkeypatch, caplog, name, loop):
    monkeypatch.setattr(sampling, "BLOCK_SIZE", 4)
    monkeypatch.setattr(sampling, "BATCHES_PER_BLOCK", 2)
    seen = []
    for fails_at in (3, 5, None):
        seen += read(tmp_path, Noisy(9), loop=loop, fails_at=fails_at, **SAMPLERS[name]())
    assert said(caplog) == []
    assert seen == read(None, Noisy(9), loop=loop, **SAMPLERS[name]())


def test_a_batch_sampler_gives_the_batches_of_a_plain_loader():
    sampler = BatchSampler(DistributedSampler(range(9), num_replicas=1, rank=0), batch_size=2, drop_last=False)

    def change(epoch):
        sampler.batch_size = 2 + epoch

    seen = read(None, range(9), batch_sampler=sampler, change=change)
    expected = []
    for epoch in range(3):
        change(epoch)
        sampler.sampler.set_epoch(epoch)
        expected += sampler
    assert seen == expected


def test_the_length_is_that_of_the_current_epoch_but_a_resumed_set_up_sees_the_first(tmp_path):
    class SizedBuckets(Buckets):
        count = 3

        def __len__(self):
            return self.count

    read(tmp_path, range(9), batch_sampler=SizedBuckets(), fails_at=4)
    with raylaunch.State({}, path=tmp_path) as state:
        loader = state.loader(range(9), batch_sampler=SizedBuckets())
        assert len(loader) == 3
        assert [(len(loader), len(list(loader))) for _ in state.epochs(3)] == [(4, 3), (5, 5)]


def test_a_sampler_that_depends_on_earlier_epochs_is_refused_at_once():
    with pytest.raises(StateError, match="shuffle a copy"):
        read(None, range(9), global_batch_size=3, sampler=InPlace(range(9)), fails_at=0)


class SeededInfinite:
    def __init__(self):
        self.generator = random.Random(0)

    def __iter__(self):
        while True:
            yield self.generator.randrange(9)


class Lazy:
    def set_epoch(self, epoch):
        self.indices = range(epoch, 9)

    def __iter__(self):
        return iter(self.indices)


@pytest.mark.parametrize("sampler_class", [SeededInfinite, Lazy])
def test_a_stateful_loader_with_a_repeatable_sampler_is_left_alone(sampler_class):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def first_indices(sampler):
        sampling.set_sampler_epoch(sampler, epoch=1)
        return list(itertools.islice(sampler, 5))

    loader = StatefulDataLoader(range(9), sampler=sampler_class())
    raylaunch.State({}, per_rank={"loader": loader}).close()
    assert first_indices(loader.sampler) == first_indices(sampler_class())


def test_a_batch_sampler_that_hides_the_state_of_a_random_sampler_is_refused():
    from torchdata.stateful_dataloader import StatefulDataLoader, sampler

    def create_state(batch_sampler_class):
        batches = batch_sampler_class(sampler.RandomSampler(range(8)), batch_size=2, drop_last=False)
        raylaunch.State({}, per_rank={"loader": StatefulDataLoader(range(8), batch_sampler=batches)}).close()

    create_state(sampler.BatchSampler)
    with pytest.raises(raylaunch.StateError, match="random sampler"):
        create_state(torch.utils.data.BatchSampler)


def test_ranks_divide_the_batches_of_one_sampler_and_resume_at_another_size(cluster, tmp_path):
    def on_ranks():
        torch.manual_seed(7 + dist.get_rank())
        with pytest.raises(StateError, match="num_replicas=1"):
            read(None, range(9), global_batch_size=2, sampler=DistributedSampler(range(9)))
        growing = list(range(9))
        with pytest.raises(StateError, match="length"):
            read(None, growing, global_batch_size=2, change=lambda _: growing.extend([0] * dist.get_rank()))
        return read(tmp_path / "run", range(9), batch_sampler=Buckets(), fails_at=5)

    first, second = cluster.run("aa", on_ranks, agents=False)
    torch.manual_seed(7)
    expected = read(None, range(9), batch_sampler=Buckets())
    torch.seed()
    assert first == [batch[::2] for batch in expected[:5]]
    assert second == [batch[1::2] or batch for batch in expected[:5]]
    assert read(tmp_path / "run", range(9), batch_sampler=Buckets()) == expected[5:]


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["epochs", "steps"])
def test_workers_follow_a_data_set_that_grows_and_shrinks(loop):
    epochs = [range(6), range(10, 18), range(20, 24)]
    subset = Subset(range(30), range(30))

    def change(epoch):
        subset.indices = epochs[epoch]

    seen = read(None, subset, loop=loop, change=change, global_batch_size=2, shuffle=False, num_workers=1)
    assert list(itertools.chain(*seen)) == list(itertools.chain(*epochs))


@pytest.mark.slow
def test_workers_see_a_change_after_a_batch_that_spans_two_epochs(tmp_path):
    def attempt(path, **options):
        subset = Subset(range(99), range(11))

        def change(epoch):
            subset.indices = range(20 * epoch, 21 * epoch + 11)

        return read(path, subset, loop="steps", change=change, global_batch_size=2, **options)

    assert attempt(tmp_path, fails_at=8, num_workers=1) + attempt(tmp_path) == attempt(None)


def test_endless_refuses_data_that_shrinks_in_an_epoch_or_is_empty():
    data = list(range(9))
    with pytest.raises(StateError, match="shrunk"):
        read(None, data, loop="steps", global_batch_size=2, change=lambda _: data.pop())
    with pytest.raises(StateError, match="no samples"):
        read(None, data, loop="steps", global_batch_size=2, sampler=[])


@pytest.mark.parametrize(
    "combine",
    [
        lambda first, second: zip(second.endless(), first, strict=False),
        lambda first, second: zip(first, itertools.cycle(second), strict=False),
        lambda first, second: (next(iter(second)) for _ in first),
        lambda first, second: zip(first, second, second.endless(), strict=False),
    ],
    ids=["read first", "cycle", "iterated twice", "mixed"],
)
def test_a_use_of_a_further_loader_that_cannot_resume_is_refused(combine):
    with raylaunch.State({}) as state:
        first = state.loader(range(4), 1)
        second = state.loader(range(2), 1)
        for _ in state.epochs(1):
            with pytest.raises(StateError):
                list(combine(first, second))
            break


def test_two_loaders_shuffle_independently():
    with raylaunch.State({}) as state:
        first = state.loader(range(9), 9).endless()
        second = state.loader(range(9), 9).endless()
        for _ in state.steps(1):
            assert not next(first).equal(next(second))


@pytest.mark.slow
@pytest.mark.parametrize("convert", [lambda indices: indices, list, np.array, torch.tensor])
def test_another_split_in_a_new_run_is_refused(tmp_path, convert):
    first, second = (Subset(Subset(range(10), convert(range(start, start + 9))), range(9)) for start in (0, 1))
    read(tmp_path, first, global_batch_size=3, fails_at=2)
    with pytest.raises(StateError, match="seed the split"):
        read(tmp_path, second, global_batch_size=3)


def test_only_the_samples_of_the_batches_are_read(tmp_path):
    cursor = itertools.count()

    class Records(Noisy):
        def __getitem__(self, _index):
            return next(cursor)

    assert read(tmp_path, Records(3), global_batch_size=1) == [[number] for number in range(9)]


@pytest.mark.parametrize("seeds_late", [False, True])
def test_the_seed_of_torch_gives_the_order_and_the_augmentation(seeds_late):
    def columns(seed):
        torch.manual_seed(0 if seeds_late else seed)
        with raylaunch.State({}) as state:
            loaders = [state.loader(Noisy(9), 9).endless() for _ in range(2)]
            if seeds_late:
                torch.manual_seed(seed)
            return torch.cat([next(loader).T for _ in state.steps(2) for loader in loaders])

    assert columns(1).equal(columns(1))
    assert (columns(1) != columns(-1)).any(dim=1).all()


class OwnGenerator:
    def __init__(self, generator):
        self.generator = generator

    def __iter__(self):
        if isinstance(self.generator, torch.Generator):
            return iter(torch.randperm(9, generator=self.generator))
        return iter(sorted(range(9), key=lambda _: self.generator.random()))


@pytest.mark.slow
@pytest.mark.parametrize(
    "create", [random.Random, np.random.default_rng, np.random.RandomState, torch.Generator().manual_seed]
)
def test_the_generator_of_a_sampler_gives_the_order_and_the_saved_seeds_win(tmp_path, caplog, create):
    def attempt(path, dataset, *, own_seed, torch_seed, **options):
        torch.manual_seed(torch_seed)
        return read(path, dataset, global_batch_size=3, sampler=OwnGenerator(create(own_seed)), **options)

    seen = attempt(tmp_path, Noisy(9), own_seed=1, torch_seed=1, fails_at=4)
    seen += attempt(tmp_path, Noisy(9), own_seed=2, torch_seed=2)
    assert said(caplog) == []
    assert seen == attempt(None, Noisy(9), own_seed=1, torch_seed=1)

    order = attempt(None, range(9), own_seed=1, torch_seed=1)
    assert order == attempt(None, range(9), own_seed=1, torch_seed=2)
    assert order != attempt(None, range(9), own_seed=2, torch_seed=1)
