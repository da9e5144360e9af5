"""Each kind of loader continues at the right sample after two resumes within its second epoch."""

from __future__ import annotations

import contextlib
import inspect
import pickle

import pytest
import torch
from torch.utils.data import WeightedRandomSampler

import raylaunch
from tests.helpers.trainings import InjectedError
from tests.unit.state.loops import IGNORE_LOOP_WARNINGS

pytestmark = IGNORE_LOOP_WARNINGS

#: An epoch has 8 batches.
SAMPLES = 16
STEPS = 24
OPTIONS = {
    "shuffled": {"global_batch_size": 2},
    "sampler": {"global_batch_size": 2, "sampler": WeightedRandomSampler([1] * SAMPLES, SAMPLES)},
    "batch_sampler": {"batch_sampler": [[number, number + 8] for number in range(8)]},
}


def stateful_loader(kind, workers):
    from torchdata.stateful_dataloader import StatefulDataLoader

    if kind == "stateful":
        return StatefulDataLoader(range(SAMPLES), batch_size=2, shuffle=True, num_workers=workers)
    import datasets

    stream = datasets.Dataset.from_dict({"id": range(SAMPLES)}).to_iterable_dataset(num_shards=4)
    if kind == "pickled_stream":  # A spawned worker receives such a copy.
        with raylaunch.State({}, per_rank={"loader": StatefulDataLoader(stream)}):
            stream = pickle.loads(pickle.dumps(stream))
    return StatefulDataLoader(stream, batch_size=2, num_workers=workers, persistent_workers=kind == "persistent_stream")


def repeat(loader):
    for _ in range(STEPS):  # A loader whose epochs are empty must not hang the test.
        yield from loader


def read(path, kind, *, workers, fails_at=None):
    torch.manual_seed(0)
    per_rank = {} if kind in OPTIONS else {"loader": stateful_loader(kind, workers)}
    seen = []
    with contextlib.suppress(InjectedError), raylaunch.State({}, per_rank=per_rank, path=path) as state:
        if per_rank:
            batches = repeat(per_rank["loader"])
        else:
            batches = state.loader(range(SAMPLES), num_workers=workers, **OPTIONS[kind]).endless()
        for step in state.steps(STEPS):
            if step == fails_at:
                raise InjectedError
            batch = next(batches)
            seen.append((batch["id"] if kind.endswith("stream") else batch).tolist())
            if step + 1 == fails_at:
                state.save()
    return seen


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("failures", [(10, 13), pytest.param((9, 10), marks=pytest.mark.nightly)])
@pytest.mark.parametrize("kind", [*OPTIONS, pytest.param("stateful", marks=pytest.mark.matrix)])
def test_two_resumes_in_the_second_epoch_change_nothing(tmp_path, kind, failures, workers):
    assert_resumes_change_nothing(tmp_path, kind, failures, workers)


@pytest.mark.frameworks
@pytest.mark.nightly
@pytest.mark.parametrize(
    "failures", [(10, 13), pytest.param((9, 10), marks=pytest.mark.matrix), (8, 16), (15, 17)], ids=str
)
@pytest.mark.parametrize(
    ("kind", "workers"), [("stream", 0), ("stream", 2), ("persistent_stream", 2), ("pickled_stream", 0)]
)
def test_a_stream_resumes_without_set_epoch(tmp_path, kind, failures, workers):
    assert_resumes_change_nothing(tmp_path, kind, failures, workers)


def epochs_of_a_stream(workers):
    """Return a stream whose epochs have different orders, and its loader."""
    from torchdata.stateful_dataloader import StatefulDataLoader

    stream = stateful_loader("stream", workers).dataset
    if "max_buffer_input_shards" not in inspect.signature(stream.shuffle).parameters:
        stream = stream.shuffle(seed=0, buffer_size=1)  # In datasets 4.0, the epoch alone doesn't reorder the shards.
    return stream, StatefulDataLoader(stream, batch_size=2, num_workers=workers)


def read_epochs(path, *, workers, total):
    """Read one epoch in each step, so that each saved position is the end of an earlier epoch."""
    stream, loader = epochs_of_a_stream(workers)
    seen = []
    with raylaunch.State({}, per_rank={"loader": loader}, path=path) as state:
        for epoch in state.steps(total):
            stream.set_epoch(epoch)
            seen.append([batch["id"].tolist() for batch in loader])
    return seen


@pytest.mark.frameworks
@pytest.mark.nightly
@pytest.mark.matrix
@pytest.mark.parametrize("workers", [0, 2])
def test_a_position_of_an_earlier_epoch_does_not_undo_set_epoch(tmp_path, workers):
    stream, loader = epochs_of_a_stream(workers)
    expected = []
    for epoch in range(4):
        stream.set_epoch(epoch)
        expected.append([batch["id"].tolist() for batch in loader])

    seen = []
    for total in (1, 3, 4):
        seen += read_epochs(tmp_path, workers=workers, total=total)
    assert seen == expected
    assert expected[2] != expected[3]


@pytest.mark.frameworks
@pytest.mark.nightly
@pytest.mark.matrix
def test_a_stream_of_an_unknown_layout_is_left_alone():
    loader = stateful_loader("stream", workers=0)
    original_class = type(loader.dataset)
    loader.dataset._state_dict = {"renamed": loader.dataset._state_dict}
    with raylaunch.State({}, per_rank={"loader": loader}):
        assert type(loader.dataset) is original_class


def assert_resumes_change_nothing(tmp_path, kind, failures, workers):
    seen = []
    for fails_at in (*failures, None):
        seen += read(tmp_path, kind, workers=workers, fails_at=fails_at)
    assert len(seen) == STEPS
    assert seen == read(None, kind, workers=workers)
