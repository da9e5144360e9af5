"""The loaders of litdata and Mosaic have one position for all ranks, so their streams continue at any world size.

Both libraries need torchvision, and Mosaic needs older releases of numpy and Transformers, so CI installs neither.
Their tests are skipped unless you have installed them. A stand-in shows State's own part without them.
"""

from __future__ import annotations

import importlib
import importlib.util
import itertools
import sys
import types
from unittest import mock

import pytest
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

import raylaunch
from tests.helpers.recipes import recipe

SAMPLES = 96
GLOBAL_BATCH_SIZE = 12


class Numbers(IterableDataset):
    position = 0

    def __iter__(self):
        return itertools.count(self.position + dist.get_rank(), dist.get_world_size())


class StandInLoader(DataLoader):
    def __iter__(self):
        for batch in super().__iter__():
            self.dataset.position += len(batch) * dist.get_world_size()
            yield batch

    def state_dict(self):
        return {"position": self.dataset.position}

    def load_state_dict(self, state):
        self.dataset.position = state["position"]


def library_with(dataset_class):
    library = types.SimpleNamespace(StreamingDataLoader=StandInLoader, StreamingDataset=dataset_class)
    return mock.patch.dict(sys.modules, streaming=library)


def read_numbers(total, argument, path):
    loader = StandInLoader(Numbers())
    arguments = {"entries": {}, argument: {"loader": loader}}
    with library_with(Numbers), raylaunch.State(**arguments, path=path, ignore_warnings=["total"]) as state:
        return [batch.item() for _, batch in zip(state.steps(total), loader, strict=False)]


@pytest.mark.parametrize("argument", ["entries", "per_rank"])
def test_a_stream_with_one_position_continues_after_a_resize(cluster, tmp_path, argument):
    cluster.elastic = True
    assert cluster.run("aa", read_numbers, 2, argument, tmp_path / "run") == [[0, 2], [1, 3]]
    assert any("per_rank to the entries" in message for message in cluster.messages) == (argument == "per_rank")
    assert cluster.run("a", read_numbers, 4, argument, tmp_path / "run") == [[4, 5]]


def test_the_same_loader_with_another_kind_of_data_set_belongs_in_per_rank():
    with library_with(type("Other", (), {})), pytest.raises(raylaunch.StateError, match="per_rank"):
        raylaunch.State({"loader": StandInLoader(Numbers())})


def write_samples(library, folder):
    if library == "litdata":
        folder.mkdir()
        cache = importlib.import_module("litdata.streaming").Cache(str(folder), chunk_size=8)
        for number in range(SAMPLES):
            cache[number] = {"id": number}
        cache.done()
        cache.merge()
    else:
        with importlib.import_module(library).MDSWriter(out=str(folder), columns={"id": "int"}) as writer:
            for number in range(SAMPLES):
                writer.write({"id": number})


def follow_the_recipe(library, folder, *, total, workers):
    """Return the samples that this rank has trained."""
    module = importlib.import_module(library)
    world_size = dist.get_world_size()
    if library == "litdata":
        stream = module.StreamingDataset(str(folder / "data"), shuffle=True, drop_last=True)
    else:
        batch_size = GLOBAL_BATCH_SIZE // world_size
        stream = module.StreamingDataset(local=str(folder / "data"), shuffle=True, batch_size=batch_size)
    code = recipe("Stream with litdata or Mosaic")
    code = code.replace("512", str(GLOBAL_BATCH_SIZE)).replace("100_000", str(total))
    code = code.replace("num_workers=4", f"num_workers={workers}").replace("s3://bucket", str(folder))
    samples = []
    names = {
        "raylaunch": raylaunch,
        "StreamingDataLoader": module.StreamingDataLoader,
        "stream": stream,
        "world_size": world_size,
        "model": None,
        "optimizer": None,
        "train_step": lambda batch: samples.extend(batch["id"].tolist()),
    }
    exec(code, names)
    return samples


@pytest.mark.nightly
@pytest.mark.frameworks
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("library", "workers"), [("litdata", 0), ("litdata", 2), ("streaming", 2)])
@pytest.mark.matrix
def test_stream_with_litdata_or_mosaic(cluster, tmp_path, library, workers):
    """An epoch has 8 steps. The run shrinks, resumes at the same size, grows, and shrinks at the end of the epoch."""
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} isn't installed")
    write_samples(library, tmp_path / "data")
    samples = []
    for ranks, total in [("aa", 2), ("a", 4), ("a", 6), ("aa", 8), ("a", 16)]:
        for rank_samples in cluster.run(ranks, follow_the_recipe, library, tmp_path, total=total, workers=workers):
            samples += rank_samples
    assert sorted(samples[:SAMPLES]) == sorted(samples[SAMPLES:]) == list(range(SAMPLES))
    assert samples[:SAMPLES] != samples[SAMPLES:]


@pytest.mark.nightly
@pytest.mark.frameworks
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("library", ["litdata", "streaming"])
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.matrix
def test_a_stream_resumes_twice_in_a_later_epoch(cluster, tmp_path, library, workers):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} isn't installed")
    write_samples(library, tmp_path / "data")
    samples = []
    for total in (10, 13, 24):
        samples += cluster.run("a", follow_the_recipe, library, tmp_path, total=total, workers=workers)[0]
    epochs = [samples[start : start + SAMPLES] for start in range(0, len(samples), SAMPLES)]
    assert [sorted(epoch) for epoch in epochs] == [list(range(SAMPLES))] * 3
    assert epochs[0] != epochs[1] != epochs[2]
