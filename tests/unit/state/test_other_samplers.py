"""A new run refuses a sampler that selects other samples, and accepts a sampler that the loop changes."""

import contextlib

import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

import raylaunch
from raylaunch import StateError
from tests.unit.state.observations import said


class Ordered:
    """A sampler of the program, whose attributes State doesn't compare."""

    def __init__(self, indices):
        self.indices = indices

    def __iter__(self):
        return iter(self.indices)


def train(path, *, data=range(8), epochs=2, pause_at=None, entries=None, above=None, below=None, ignored=(), **options):
    """Return the batches of this call. The functions `above` and `below` run around the inner loop."""
    batches = []
    state = raylaunch.State(entries or {}, path=path, ignore_warnings=ignored)
    with contextlib.suppress(raylaunch.PlannedExit), state:
        loader = state.loader(data, None if "batch_sampler" in options else 2, **options)
        for epoch in state.epochs(epochs):
            if above:
                above(epoch)
            for _, batch in loader:
                batches.append(batch.tolist())
                if state.step == pause_at:
                    state.pause()
            if below:
                below(epoch)
    return batches


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        lambda number: {"sampler": SubsetRandomSampler(range(4 * number, 4 * number + 4))},
        lambda number: {"sampler": WeightedRandomSampler([1, 1 + number] * 4, 4)},
        lambda number: {"sampler": RandomSampler(range(8), num_samples=4 + 2 * number)},
        lambda number: {"sampler": torch.arange(4) + number},
        lambda number: {"sampler": [RandomSampler, SequentialSampler][number](range(8))},
        lambda number: {"sampler": [Ordered, SubsetRandomSampler][number](range(4))},
        lambda number: {"batch_sampler": BatchSampler(Ordered(range(8)), 2 + number, drop_last=True)},
    ],
)
def test_the_sampler_of_another_experiment_is_refused_unless_it_is_accepted(tmp_path, arguments):
    assert train(tmp_path, **arguments(0))
    assert train(tmp_path, **arguments(0)) == []
    with pytest.raises(StateError, match=r'sampler is .* but was .*another path.*\["data"\]'):
        train(tmp_path, **arguments(1))
    assert train(tmp_path, epochs=3, ignored=["data"], **arguments(1))
    assert train(tmp_path, epochs=4, **arguments(1))


def test_another_drop_last_is_refused(tmp_path):
    train(tmp_path, data=range(7))
    with pytest.raises(StateError, match=r"drop_last is 'False'.* but was 'True'"):
        train(tmp_path, data=range(7), drop_last=False)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["above", "below"])
@pytest.mark.parametrize("is_entry", [False, True])
def test_the_loop_may_change_the_weights_of_a_sampler(tmp_path, place, is_entry):
    def run(path, **options):
        torch.manual_seed(0)
        sampler = WeightedRandomSampler([1] * 8, 8)

        def change(epoch):
            sampler.weights[0] = 10 + epoch

        changes = {"above": change} if place == "above" or not is_entry else {"below": change}
        entries = {"weights": sampler.weights} if is_entry else {}
        return train(path, sampler=sampler, entries=entries, **changes, **options)

    batches = run(tmp_path, pause_at=1) + run(tmp_path, epochs=1) + run(tmp_path, pause_at=5) + run(tmp_path, epochs=3)
    assert batches == run(None, epochs=3)


def test_the_loop_may_change_the_sampler_of_a_further_loader(tmp_path):
    def run(epochs):
        sampler = WeightedRandomSampler([1] * 8, 8)
        with raylaunch.State({"weights": sampler.weights}, path=tmp_path) as state:
            loaders = state.loader(range(4), 2), state.loader(range(8), 2, sampler=sampler)
            for _ in state.epochs(epochs):
                list(zip(*loaders, strict=False))
                sampler.weights[0] += 1
        return sampler.weights[0]

    assert [run(1), run(2)] == [2, 3]


def test_a_new_run_refuses_another_order_within_an_epoch(tmp_path, caplog):
    assert train(tmp_path, sampler=Ordered(range(8)), pause_at=0) == [[0, 1]]
    reversed_order = Ordered(range(8)[::-1])
    with pytest.raises(StateError, match=r'another order.*\["data"\]'):
        train(tmp_path, sampler=reversed_order)
    assert train(tmp_path, sampler=reversed_order, ignored=["data"])[0] == [5, 4]
    assert sum("another order" in message for message in said(caplog)) == 1


def test_a_restart_continues_with_another_order(cluster, tmp_path):
    def run(indices, pause_at):
        return train(tmp_path / "run", sampler=Ordered(indices), pause_at=pause_at)[0]

    assert cluster.run("a", run, range(8), 0) == [[0, 1]]
    assert cluster.run("a", run, range(8)[::-1], None) == [[5, 4]]
    assert any("another order" in message for message in cluster.messages)


def test_a_new_run_refuses_a_data_set_that_has_lost_the_samples_that_the_loop_had_added(tmp_path):
    def run(**options):
        data = Subset(range(8), [0, 1, 2, 3])
        return train(tmp_path, data=data, below=lambda _: data.indices.extend([4, 5]), **options)

    run(pause_at=2)
    with pytest.raises(StateError, match=r'is 4, but was 6.*\["data"\]'):
        run()
    assert len(run(ignored=["data"])) == 1
