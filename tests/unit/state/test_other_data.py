"""A new run refuses a saved training run that had other data, and accepts unchanged data."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

import raylaunch
from raylaunch import StateError


class Transformed(Dataset):
    def __init__(self, samples):
        self.samples = samples

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return -self.samples[index]


def train(path, dataset, *, total=2, batch_size=2, entries=None, **options):
    with raylaunch.State(entries or {}, path=path, **options) as state:
        batches = state.loader(dataset, batch_size).endless()
        for _ in state.steps(total):
            next(batches)
            if entries:
                entries["weights"] += 1
    return state.step


@pytest.mark.parametrize(("value", "rows", "batch_size"), [(2, 8, 2), (1, 9, 2), (1, 8, 4)])
def test_another_experiment_is_refused_unless_it_is_accepted(tmp_path, value, rows, batch_size):
    train(tmp_path, TensorDataset(torch.full([8], 1)))
    other = TensorDataset(torch.full([rows], value))
    with pytest.raises(StateError, match="another path"):
        train(tmp_path, other, batch_size=batch_size)
    assert train(tmp_path, other, total=3, batch_size=batch_size, ignore_warnings=["data"]) == 3
    assert train(tmp_path, other, total=4, batch_size=batch_size) == 4


def test_data_that_is_an_entry_may_change(tmp_path):
    for total in (2, 3, 4):
        weights = torch.zeros(8)
        assert train(tmp_path, TensorDataset(weights), total=total, entries={"weights": weights}) == total


@pytest.mark.nightly
@pytest.mark.parametrize("wrap", [lambda subset: subset, lambda subset: ConcatDataset([Transformed(subset)])])
def test_the_subsets_of_the_ranks_may_be_shards_but_not_other_splits(cluster, wrap):
    def run(shift):
        first = shift * dist.get_rank()
        return train(None, wrap(Subset(range(16), range(first, first + 8))))

    assert "different Subsets" in str(cluster.run("aa", run, 1))
    cluster.generation = 0  # The next call is a new run.
    (cluster.folder / "store-1").unlink(missing_ok=True)
    assert cluster.run("aa", run, 8) == [2, 2]
