"""With Accelerate, the steps of State's loader have the gradient of the whole global batch, or are refused."""

from __future__ import annotations

import contextlib

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

import raylaunch
from raylaunch.state._checks.entries import resizes

pytestmark = pytest.mark.frameworks


@pytest.fixture
def accelerator_class():
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState, GradientState

    yield Accelerator
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


def train(accelerator, *, factor=1, is_endless=False, **options):
    """Return the ratio of each step's gradient to that of the whole global batch."""
    torch.manual_seed(0)
    features = torch.randn(8, 4)
    targets = features.sum(dim=1, keepdim=True)
    model = torch.nn.Linear(4, 1)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.05))
    ratios = []
    with raylaunch.State({"model": model, "optimizer": optimizer}, **options) as state:
        steps = state.loader(TensorDataset(features, targets), global_batch_size=8, micro_batch_size=2).steps()
        endless_steps = steps.endless()
        for _ in state.steps(3) if is_endless else state.epochs(3):
            for _, batches in [(0, next(endless_steps))] if is_endless else steps:
                for (inputs, labels), weight in batches:
                    accelerator.backward(mse_loss(model(inputs), labels) * weight * factor)
                (expected,) = torch.autograd.grad(mse_loss(model(features), targets), model.weight)
                ratios.append((model.weight.grad.norm() / expected.norm()).item())
                optimizer.step()
                optimizer.zero_grad()
    return ratios


def test_the_loaders_accumulation_has_the_whole_gradient(accelerator_class):
    assert train(accelerator_class(cpu=True)) == pytest.approx([1] * 3, rel=1e-4)


def test_a_program_may_undo_the_division(accelerator_class):
    accelerator = accelerator_class(cpu=True, gradient_accumulation_steps=4)
    assert train(accelerator, factor=4, ignore_warnings=["gradients"]) == pytest.approx([1] * 3, rel=1e-4)


@pytest.mark.parametrize("is_endless", [False, True])
@pytest.mark.parametrize("source", ["argument", "variable", "attribute"])
def test_accelerates_own_accumulation_is_refused(accelerator_class, monkeypatch, tmp_path, source, is_endless):
    if source == "variable":
        monkeypatch.setenv("ACCELERATE_GRADIENT_ACCUMULATION_STEPS", "4")
    accelerator = accelerator_class(cpu=True, gradient_accumulation_steps=4 if source == "argument" else 1)
    if source == "attribute":
        accelerator.gradient_accumulation_steps = 4
    with pytest.raises(raylaunch.StateError, match=r"gradient_accumulation_steps=4.*micro_batch_size"):
        train(accelerator, is_endless=is_endless, path=tmp_path)
    assert raylaunch.State.checkpoints(tmp_path) == []


@pytest.mark.parametrize(
    ("sizes", "options", "is_refused"),
    [([1, 2], {}, True), ([1], {}, False), ([1, 2], {"step_scheduler_with_optimizer": False}, False)],
)
def test_an_elastic_run_refuses_a_scheduler_that_advances_for_each_rank(
    accelerator_class, monkeypatch, sizes, options, is_refused
):
    monkeypatch.setattr(resizes, "can_resize", lambda: len(sizes) > 1)
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2)
    optimizer, scheduler = accelerator_class(cpu=True, **options).prepare(optimizer, scheduler)
    refusal = pytest.raises(raylaunch.StateError, match="Leave it out of prepare")
    with refusal if is_refused else contextlib.nullcontext(), raylaunch.State({"scheduler": scheduler}) as state:
        assert list(state.steps(1)) == [0]
