"""A new run refuses a saved training run that had other data, and accepts unchanged data."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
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


class Cached(Dataset):
    """Fills a cache whose first contents are `garbage`, as they may be with `torch.empty`."""

    def __init__(self, samples, *, garbage, full=torch.full, width=1):
        self.samples = samples
        self.cache = full([len(samples), width], garbage)
        self.loaded = set()

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        if index not in self.loaded:
            self.cache[index] = self.samples[index]
            self.loaded.add(index)
        return self.cache[index][0]


class Files(Transformed):
    def __getitem__(self, index):
        path, label = self.samples[index]
        return Path(path).read_text(), label


def train(path, dataset, *, total=2, batch_size=2, entries=None, **options):
    with raylaunch.State(entries or {}, path=path, **options) as state:
        batches = state.loader(dataset, batch_size).endless()
        for _ in state.steps(total):
            next(batches)
            if entries:
                entries["weights"] += 1
    return state.step


@pytest.mark.slow
@pytest.mark.parametrize(("value", "rows", "batch_size"), [(2, 8, 2), (1, 9, 2), (1, 8, 4)])
def test_another_experiment_is_refused_unless_it_is_accepted(tmp_path, value, rows, batch_size):
    train(tmp_path, TensorDataset(torch.full([8], 1)))
    other = TensorDataset(torch.full([rows], value))
    with pytest.raises(StateError, match="another path"):
        train(tmp_path, other, batch_size=batch_size)
    assert train(tmp_path, other, total=3, batch_size=batch_size, ignore_warnings=["data"]) == 3
    assert train(tmp_path, other, total=4, batch_size=batch_size) == 4


@pytest.mark.slow
@pytest.mark.parametrize(("full", "width"), [(torch.full, 1), (np.full, 1), (np.full, 1100)])
def test_an_uninitialized_cache_is_not_other_data(tmp_path, full, width):
    def create(*, garbage, first=0):
        return Subset(Cached(range(first, first + 2000), garbage=garbage, full=full, width=width), range(8))

    train(tmp_path, create(garbage=-1))
    with pytest.raises(StateError, match="field 0 of sample"):
        train(tmp_path, create(garbage=-2, first=9))
    assert train(tmp_path, create(garbage=-2), total=3) == 3
    assert train(tmp_path, create(garbage=-3), total=4) == 4


@pytest.mark.slow
@pytest.mark.parametrize("moved", ["copy/images", "{}/my images", "{}/images"])
def test_the_same_files_in_another_directory_are_not_other_data(tmp_path, monkeypatch, moved):
    def list_files(directory):
        return [(str(path), 0) for path in sorted(Path(directory).glob("*/*"))]

    monkeypatch.chdir(tmp_path)
    moved = moved.format(tmp_path)
    for number in range(40):
        path = Path(f"data/{number % 2}/{number}.txt")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(chr(40 + 2 * number))
    run = tmp_path / "run"
    train(run, Files(list_files("data")))
    shutil.copytree("data", moved)

    files = list_files(moved)
    relabeled = [(path, 1) for path, _ in files]
    for other in (files[::-1], relabeled):
        with pytest.raises(StateError, match="order of the samples counts"):
            train(run, Files(other))
    assert train(run, Files(files), total=3) == 3
    for path, _ in files:
        Path(path).write_text("other contents")
    with pytest.raises(StateError, match="other data"):
        train(run, Files(files), total=3)


def test_a_cache_on_disk_that_an_earlier_run_has_filled_is_not_other_data(tmp_path):
    def create(mode):
        dataset = Cached(range(1, 9), garbage=0)
        dataset.cache = np.memmap(tmp_path / "cache", dtype=np.float32, mode=mode, shape=(8, 1))
        return dataset

    train(tmp_path / "run", create("w+"), total=4)
    assert train(tmp_path / "run", create("r+"), total=5) == 5


def test_other_tokens_in_a_memory_map_are_refused(tmp_path):
    def create(token):
        np.full(8, token, dtype=np.uint8).tofile(tmp_path / str(token))
        return Transformed(np.memmap(tmp_path / str(token), dtype=np.int8))

    train(tmp_path / "run", create(1))
    with pytest.raises(StateError, match="other data"):
        train(tmp_path / "run", create(2))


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
