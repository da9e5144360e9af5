"""Each kind of loader continues at the right sample after two resumes within its second epoch."""

from __future__ import annotations

import contextlib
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
@pytest.mark.parametrize("kind", [*OPTIONS, "stateful"])
def test_two_resumes_in_the_second_epoch_change_nothing(tmp_path, kind, failures, workers):
    assert_resumes_change_nothing(tmp_path, kind, failures, workers)


@pytest.mark.frameworks
@pytest.mark.nightly
@pytest.mark.parametrize("failures", [(10, 13), (9, 10), (8, 16), (15, 17)], ids=str)
@pytest.mark.parametrize(
    ("kind", "workers"), [("stream", 0), ("stream", 2), ("persistent_stream", 2), ("pickled_stream", 0)]
)
def test_a_stream_resumes_without_set_epoch(tmp_path, kind, failures, workers):
    assert_resumes_change_nothing(tmp_path, kind, failures, workers)


def assert_resumes_change_nothing(tmp_path, kind, failures, workers):
    seen = []
    for fails_at in (*failures, None):
        seen += read(tmp_path, kind, workers=workers, fails_at=fails_at)
    assert len(seen) == STEPS
    assert seen == read(None, kind, workers=workers)
