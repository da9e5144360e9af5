"""CUDA tensors in a return value or an exception reach a driver without a GPU, as CPU tensors."""

from __future__ import annotations

import pytest
import torch

from tests.helpers.harness import light_forks

pytestmark = pytest.mark.nightly


def results():
    from torch.distributed.tensor import DTensor, Shard, init_device_mesh

    model = torch.nn.Linear(1, 1)
    model.load_state_dict({"weight": torch.tensor([[2.0]]), "bias": torch.tensor([3.0])})
    model.cuda()
    model.tied = model.weight
    leaf = torch.tensor([1.5, 2.5], device="cuda", requires_grad=True)
    leaf.note = torch.tensor(7, device="cuda")
    return {
        "model": model,
        "state": model.state_dict(),
        "nested": [(leaf,)],
        "loss": leaf[1],
        "closure": lambda: leaf,
        "float8": torch.tensor([0.5]).to(torch.float8_e4m3fn).cuda(),
        "shard": DTensor.from_local(leaf.detach(), init_device_mesh("cuda", (1,)), [Shard(0)]),
        "cpu": torch.arange(3),
    }


def test_returned_tensors_arrive_on_the_cpu(start):
    assert not torch.cuda.is_available()
    (value,) = start(results).result()
    model, ((leaf,),), loss = value["model"], value["nested"], value["loss"]
    assert model(torch.tensor([1.0])).item() == 5
    assert isinstance(model.weight, torch.nn.Parameter)
    assert model.tied is model.weight
    assert value["state"]["bias"].tolist() == [3]
    assert (leaf.tolist(), leaf.requires_grad, leaf.note.item()) == ([1.5, 2.5], True, 7)
    assert (loss.item(), loss.requires_grad) == (2.5, True)
    assert value["closure"]() is leaf
    assert value["float8"].float().tolist() == [0.5]
    assert (value["shard"].device.type, value["shard"].to_local().tolist()) == ("cpu", [1.5, 2.5])
    assert value["cpu"].tolist() == [0, 1, 2]


def test_a_raised_tensor_arrives_on_the_cpu(start):
    def train():
        error = FloatingPointError("the loss has diverged")
        error.loss = torch.tensor(1.5, device="cuda")
        raise error

    assert start(train, **light_forks()).error().__cause__.loss.item() == 1.5
