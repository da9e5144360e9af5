"""`evaluate` counts each sample once, and leaves the training alone."""

from __future__ import annotations

import dataclasses
import random

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from raylaunch import StateError
from raylaunch.state import evaluate


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(1, 3), nn.BatchNorm1d(3)).double()


def totals(model, length):
    def measure(batch):
        outputs = model(batch.double().view(-1, 1))
        return {
            "loss": outputs.square().sum(),
            "columns": outputs.sum(0),
            "samples": len(batch),
            "ids": list(batch),
            "noise": [random.random(), torch.rand(1).item()],
        }

    model.eval()
    result = evaluate(range(length), measure, batch_size=2)
    model.train()
    return result | {"columns": result["columns"].tolist(), "ids": [int(number) for number in result["ids"]]}


def train(model, *, evaluates):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.manual_seed(dist.get_rank())
    for _ in range(3):
        model(torch.rand(4, 1).double()).pow(3).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if evaluates:
            totals(model, 3)
    return model(torch.rand(4, 1).double()).tolist()


def test_ranks_get_the_totals_of_one_process_and_train_as_before(cluster):
    lengths = (1, 7, 12)

    def on_ranks():
        mesh = init_device_mesh("cpu", (3,))
        wrappers = (nn.parallel.DistributedDataParallel, lambda model: fully_shard(model, mesh=mesh))
        for wrap in wrappers:
            assert train(wrap(build()), evaluates=True) == train(wrap(build()), evaluates=False)
        with pytest.raises(StateError, match="whole data set"):
            totals(build(), 5 + dist.get_rank())
        return [[totals(wrap(build()), length) for length in lengths] for wrap in wrappers]

    for by_wrapper in cluster.run("aaa", on_ranks, agents=False):
        assert isinstance(by_wrapper, list), by_wrapper
        for results in by_wrapper:
            for length, result in zip(lengths, results, strict=True):
                assert (result["ids"], result["samples"]) == (list(range(length)), length)
                for name, value in totals(build(), length).items():
                    assert result[name] == pytest.approx(value, rel=1e-12)


def test_sums_have_64_bits_and_the_generators_keep_their_states():
    def measure(batch):
        return {"half": torch.tensor(60000).half(), "float": 0.1, "count": 2**53 + 1, "noise": torch.rand(())}

    states = random.getstate(), torch.get_rng_state().tolist()
    result = evaluate(range(3), measure, 1)
    assert (random.getstate(), torch.get_rng_state().tolist()) == states
    assert (result["half"], result["float"], result["count"]) == (180000, 0.1 + 0.1 + 0.1, 3 * (2**53 + 1))


@pytest.mark.parametrize(
    ("dataset", "measure", "options", "message"),
    [
        (DataLoader(range(3)), dict, {}, "not a DataLoader"),
        ([], dict, {}, r"len\(dataset\)"),
        (range(3), dict, {"drop_last": True}, "doesn't take drop_last"),
        (range(3), torch.sum, {}, "returned a Tensor. Return a dict"),
        (range(3), lambda batch: {"name": "text"}, {}, "a str as 'name'"),
        (range(3), lambda batch: {"predictions": batch}, {}, "shape of 'predictions'"),
    ],
)
def test_mistakes_are_named(dataset, measure, options, message):
    with pytest.raises(StateError, match=message):
        evaluate(dataset, measure, 2, **options)


@dataclasses.dataclass
class Detection:
    boxes: dict


def test_a_tensor_in_a_row_is_copied_without_its_batch_and_a_complex_sum_stays_whole():
    def measure(batch):
        return {"rows": [Detection({"box": row}) for row in batch], "sum": batch.sum() * 1j, "count": 0.1 + 1j}

    result = evaluate(torch.ones(6, 5), measure, batch_size=3)
    assert [row.boxes["box"].untyped_storage().nbytes() for row in result["rows"]] == [5 * 4] * 6
    assert (result["sum"], result["count"]) == (30j, 0.2 + 2j)
