"""A CUDA graph keeps the addresses of its tensors, so a resume must load into the tensors that the set-up has created.

A closure that holds these tensors imitates the graph. `tests/gpu/test_habits.py` captures real graphs.
"""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

import raylaunch
from raylaunch.state._run import run_link
from tests.unit.state.observations import said

RATE = 2**-6  # A tensor of float32 holds this number exactly.


def capture(optimizer):
    """Return a step of SGD with momentum that, like a graph, knows only the optimizer's present tensors."""
    (group,) = optimizer.param_groups
    rate = group["lr"]
    tensors = [(weight.data, weight.grad, optimizer.state[weight]["momentum_buffer"]) for weight in group["params"]]

    def replay():
        for weight, gradient, momentum in tensors:
            gradient.copy_(2 * (weight - 1))
            weight.sub_(momentum.mul_(0.5).add_(gradient) * rate)

    return replay


def train(path, total, *, uses_graph, order=("first", "second")):
    model = nn.ParameterDict({"first": torch.zeros(2), "second": torch.full([2], 3.0)})
    rate = torch.tensor(RATE) if uses_graph else RATE
    optimizer = torch.optim.SGD([model[name] for name in order], lr=rate, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)

    def step():
        optimizer.zero_grad()
        sum((weight - 1).square().sum() for weight in model.values()).backward()
        optimizer.step()

    if uses_graph:
        step()
        step = capture(optimizer)

    with raylaunch.State({"model": model, "optimizer": optimizer, "scheduler": scheduler}, path=path) as state:
        for _ in state.steps(total):
            step()
            scheduler.step()
    return torch.cat([torch.cat([weight, optimizer.state[weight]["momentum_buffer"]]) for weight in model.values()])


@pytest.mark.slow
@pytest.mark.parametrize("order", [("first", "second"), ("second", "first")])
@pytest.mark.parametrize("began_with_graph", [False, True])
def test_a_graph_continues_with_the_saved_momentum_and_rate(tmp_path, caplog, began_with_graph, order):
    expected = train(tmp_path / "whole", 8, uses_graph=began_with_graph)

    train(tmp_path / "resumed", 3, uses_graph=began_with_graph)
    train(tmp_path / "resumed", 5, uses_graph=True, order=order)
    result = train(tmp_path / "resumed", 8, uses_graph=True)

    torch.testing.assert_close(result, expected)
    assert [message for message in said(caplog) if "continuing from" not in message] == []


def train_with_capture_below(path, total, *, uses_graph):
    """Each start warms up on the restored values, and the first start then returns to its initial values."""
    run_link._totals_by_path.clear()
    weight = nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([weight], lr=RATE, momentum=0.5)

    def step():
        optimizer.zero_grad()
        (weight - 1).square().sum().backward()
        optimizer.step()

    with raylaunch.State({"weight": weight, "optimizer": optimizer}, path=path) as state:
        scheduler = state["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)
        if uses_graph:
            optimizer.param_groups[0]["lr"] = torch.tensor(float(optimizer.param_groups[0]["lr"]))
            step()
            optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))  # This replaces all its tensors.
            step = capture(optimizer)
            weight.data.zero_()
            optimizer.state[weight]["momentum_buffer"].zero_()
        for _ in state.steps(total):
            step()
            scheduler.step()
    return torch.cat([weight, optimizer.state[weight]["momentum_buffer"]])


@pytest.mark.slow
@pytest.mark.parametrize("began_with_graph", [False, True])
def test_a_graph_may_be_captured_below_the_state(tmp_path, began_with_graph):
    expected = train_with_capture_below(tmp_path / "whole", 8, uses_graph=False)

    train_with_capture_below(tmp_path / "resumed", 3, uses_graph=began_with_graph)
    train_with_capture_below(tmp_path / "resumed", 5, uses_graph=True)
    torch.testing.assert_close(train_with_capture_below(tmp_path / "resumed", 8, uses_graph=True), expected)


class Anchored(torch.optim.Optimizer):
    """Its first step moves the tensor of the set-up to another name."""

    def __init__(self, parameter):
        super().__init__([parameter], {})
        self.state[parameter]["current"] = torch.ones(2)

    def step(self):
        for state in self.state.values():
            state.setdefault("anchor", state["current"])
            state["current"] = state["current"] + 1


def test_two_saved_tensors_never_share_one_tensor_of_the_set_up(tmp_path):
    for total in (2, 4):
        weight = nn.Parameter(torch.zeros(2))
        optimizer = Anchored(weight)
        with raylaunch.State({"weight": weight, "optimizer": optimizer}, path=tmp_path) as state:
            for _ in state.steps(total):
                optimizer.step()
    assert {name: value.tolist() for name, value in optimizer.state[weight].items()} == {
        "anchor": [1, 1],
        "current": [5, 5],
    }


@pytest.mark.slow
@pytest.mark.parametrize("convert", [torch.clone, float])
def test_a_constant_of_the_program_is_not_overwritten_if_the_loop_replaces_it(tmp_path, convert):
    def train(path, total):
        weight = nn.Parameter(torch.zeros(2))
        base_rate = torch.tensor(RATE)
        anchor = torch.ones(2)
        optimizer = torch.optim.SGD([weight], lr=base_rate)
        optimizer.state[weight]["average"] = anchor
        with raylaunch.State({"weight": weight, "optimizer": optimizer}, path=path) as state:
            for step in state.steps(total):
                optimizer.param_groups[0]["lr"] = convert(base_rate / (step + 1))
                optimizer.zero_grad()
                (weight - anchor).square().sum().backward()
                optimizer.step()
                optimizer.state[weight]["average"] = optimizer.state[weight]["average"].lerp(weight.detach(), 0.5)
        return base_rate.item(), anchor.tolist(), weight.tolist(), optimizer.state[weight]["average"].tolist()

    train(tmp_path / "resumed", 3)
    assert train(tmp_path / "resumed", 6) == train(tmp_path / "whole", 6)
