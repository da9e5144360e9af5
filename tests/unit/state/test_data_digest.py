"""The digest with which the integrations notice other data."""

from __future__ import annotations

import collections
import dataclasses
import types
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from raylaunch.integrations._starting_point import check_same_data
from raylaunch.state._data.samples import data_digest, without_changed_parts

LABELS = [number % 7 for number in range(1000)]


class Holder(Dataset):
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __len__(self):
        return len(LABELS)

    def __getitem__(self, index):
        pytest.fail("the digest has loaded a sample")


@dataclasses.dataclass
class Row:
    label: int


@pytest.fixture
def is_reported(caplog):
    """Return whether the check warns about a saved digest and a current data set."""

    def check(saved, dataset):
        caplog.clear()
        check_same_data(saved, data_digest(dataset), path=object(), is_finished=False, accepts_change=True)
        return "data has changed" in caplog.text

    return check


def arrow(**columns):
    return pytest.importorskip("datasets").Dataset.from_dict(columns)


FORMS = {
    "rows": lambda labels: [{"x": torch.zeros(3), "label": label} for label in labels],
    "dataclasses": lambda labels: [Row(label) for label in labels],
    "tensors": lambda labels: TensorDataset(torch.zeros(1000, 4), torch.tensor(labels, dtype=torch.bfloat16)),
    "array": lambda labels: Holder(labels=np.repeat(labels, 100)),
    "objects": lambda labels: Holder(labels=np.array([str(label) for label in labels], dtype=object)),
    "encodings": lambda labels: Holder(encodings=collections.UserDict(ids=[[label, 0] for label in labels])),
    "mapping": lambda labels: Holder(labels={f"{number}.png": label for number, label in enumerate(labels)}),
    "nested": lambda labels: Subset(ConcatDataset([Holder(), Holder(labels=labels)]), range(1500)),
}
LIBRARY_FORMS = {
    "pandas": lambda labels: Holder(frame=pytest.importorskip("pandas").DataFrame({"text": "a", "label": labels})),
    "arrow": lambda labels: arrow(ids=[[1, 2]] * 1000, label=labels).select(range(999, -1, -1)),
}


@pytest.mark.parametrize(
    "create",
    [*FORMS.values(), *(pytest.param(form, marks=pytest.mark.frameworks) for form in LIBRARY_FORMS.values())],
    ids=[*FORMS, *LIBRARY_FORMS],
)
def test_one_corrected_label_is_noticed(is_reported, create):
    saved = data_digest(create(LABELS))
    assert not is_reported(saved, create(list(LABELS)))
    assert is_reported(saved, create([*LABELS[:500], 9, *LABELS[501:]]))


@pytest.mark.frameworks
def test_an_arrow_table_is_identified_by_its_rows(is_reported):
    table = arrow(ids=[[number] for number in range(30)], turns=[[{"text": "a"}]] * 30)
    fold = table.select([*range(10), *range(20, 30)])
    assert is_reported(data_digest(table.select(range(10, 30))), fold)
    assert data_digest(fold) == data_digest(fold.flatten_indices())


def test_huge_data_is_sampled(is_reported):
    def create(value):
        return Holder(tensor=torch.tensor(value).expand(10**6, 10**6), array=np.broadcast_to(value, (10**6, 10**6)))

    assert len(data_digest(create(1)).items() - data_digest(create(2)).items()) == 2
    assert is_reported(data_digest(Holder(ids=range(10**12))), Holder(ids=range(1, 10**12 + 1)))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(0, 5, id="counter"),
        pytest.param({"directory": "a"}, {"directory": "b"}, id="settings"),
        pytest.param(["/a/1.png", Path("/a/2.png")], ["/b/1.png", Path("/b/2.png")], id="temporary-directory"),
        pytest.param({}, dict(enumerate(LABELS)), id="growing-cache"),
        pytest.param([None, None], [None, torch.ones(2)], id="cache-with-gaps"),
        pytest.param(dict(enumerate(LABELS)), dict(reversed(list(enumerate(LABELS)))), id="order-of-keys"),
        pytest.param([(object(), {"a"})], [(object(), {"a"})], id="addresses"),
        pytest.param(types.SimpleNamespace(buffer=[1]), types.SimpleNamespace(buffer=[2]), id="hidden"),
    ],
)
def test_attributes_that_differ_after_a_restart_are_ignored(is_reported, first, second):
    assert not is_reported(data_digest(Holder(labels=LABELS, other=first)), Holder(labels=LABELS, other=second))


@pytest.mark.parametrize("value_after_restart", [0.0, 1.0], ids=["changed-by-training", "changed-by-the-program"])
def test_a_change_since_an_earlier_call_is_ignored(is_reported, value_after_restart):
    dataset = Holder(weights=torch.zeros(4))
    data_digest(Subset(dataset, [0]))
    dataset.weights += 1
    restarted_dataset = Holder(weights=torch.full([4], value_after_restart))
    assert not is_reported(data_digest(Subset(dataset, [1])), Subset(restarted_dataset, [1]))


@pytest.mark.parametrize("zeros", [np.zeros, torch.zeros])
def test_a_cache_that_folds_share_is_ignored(is_reported, zeros):
    cache = zeros(4)
    data_digest(Holder(cache=cache))
    cache += 1
    assert not is_reported(data_digest(Holder(cache=cache)), Holder(cache=zeros(4)))


@pytest.mark.parametrize("weight_after_restart", [0, 1], ids=["reset", "restored"])
def test_only_the_parts_that_training_has_changed_are_ignored(is_reported, caplog, weight_after_restart):
    dataset = {"weights": [0], "labels": [1]}
    digest = data_digest(dataset)
    dataset["weights"][0] = 1
    saved = without_changed_parts(digest, dataset)
    assert not is_reported(saved, {"weights": [weight_after_restart], "labels": [1]})
    assert is_reported(saved, {"weights": [weight_after_restart], "labels": [2]})
    assert "data.labels" in caplog.text


@pytest.mark.nightly
def test_unreadable_attributes_do_not_hide_the_others(is_reported):
    def create(labels):
        cycle = []
        cycle += [cycle] * 100
        dataset = Holder(sparse=torch.eye(2).to_sparse(), meta=torch.empty(2, device="meta"), cycle=cycle)
        vars(dataset).update(itself=dataset, scalar=torch.tensor(1), labels=labels)
        return dataset

    assert not is_reported(data_digest(create([1])), create([1]))
    assert is_reported(data_digest(create([1])), create([2]))
