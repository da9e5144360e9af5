"""The steps of programs that don't report them, with torch's real optimizers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from raylaunch._internal.core.protocol.control_page import ControlPage
from raylaunch._internal.core.rank.progress import OPTIMIZER_SWITCH_STEPS, StepCounter
from raylaunch._internal.private_apis.torch_private import hidden_from_dynamo

pytestmark = pytest.mark.matrix


@pytest.fixture
def page() -> Iterator[ControlPage]:
    page = ControlPage()
    with register_optimizer_step_post_hook(hidden_from_dynamo(StepCounter(page).after_step)):
        yield page


def create(kind: type[torch.optim.Optimizer] = torch.optim.AdamW, **options: object) -> torch.optim.Optimizer:
    return kind([torch.nn.Parameter(torch.ones(1))], **options)


def train(optimizer: torch.optim.Optimizer, steps: int) -> None:
    for _ in range(steps):
        optimizer.param_groups[0]["params"][0].grad = torch.ones(1)
        optimizer.step()


def load(optimizer: torch.optim.Optimizer, step: int) -> None:
    state = {"step": torch.tensor(float(step)), "exp_avg": torch.ones(1), "exp_avg_sq": torch.ones(1)}
    optimizer.load_state_dict({**optimizer.state_dict(), "state": {0: state}})


@pytest.mark.parametrize("steps_before_loading", [0, 1])
def test_adam_knows_the_loaded_step(page: ControlPage, steps_before_loading: int):
    optimizer = create()
    train(optimizer, steps_before_loading)
    load(optimizer, 1000)
    train(optimizer, 5)
    assert (page.first_optimizer_step, page.optimizer_steps) == (1001, 5)


def test_sgd_is_only_counted(page: ControlPage):
    train(create(torch.optim.SGD, momentum=0.9), 5)
    assert (page.first_optimizer_step, page.optimizer_steps) == (0, 5)


def test_of_several_optimizers_one_is_counted(page: ControlPage):
    generator, critic = create(), create()
    for _ in range(OPTIMIZER_SWITCH_STEPS):
        train(generator, 1)
        train(critic, 5)
    assert (page.first_optimizer_step, page.optimizer_steps) == (1, OPTIMIZER_SWITCH_STEPS)


def test_the_optimizer_of_a_second_phase_continues_the_count(page: ControlPage):
    first, second = create(), create()
    train(first, 10)
    train(second, 2 * OPTIMIZER_SWITCH_STEPS)
    assert (page.first_optimizer_step, page.optimizer_steps) == (0, 10 + 2 * OPTIMIZER_SWITCH_STEPS)


@pytest.mark.parametrize("fused", [False, True])
def test_steps_that_a_scaler_skips_are_not_counted(page: ControlPage, fused: bool):
    optimizer, scaler = create(fused=fused), torch.amp.GradScaler("cpu")
    for factor in (float("inf"), 1.0, float("inf"), 1.0, 1.0):
        optimizer.zero_grad()
        scaler.scale(optimizer.param_groups[0]["params"][0].sum() * factor).backward()
        scaler.step(optimizer)
        scaler.update()
    assert (page.first_optimizer_step, page.optimizer_steps) == (1, 3)


def test_loading_a_distributed_checkpoint_is_no_step(page: ControlPage):
    from torch.distributed.checkpoint.state_dict import get_state_dict

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    torch.optim.lr_scheduler.StepLR(optimizer, 1)  # wraps `step`
    get_state_dict(model, optimizer)
    assert optimizer.state
    assert not page.first_step_at


def test_an_unusual_state_is_only_counted(page: ControlPage):
    class Unusual(torch.optim.Optimizer):
        def step(self, closure=None):
            self.state["own"] = {"step": torch.ones(3)}

    train(create(Unusual, defaults={}), 3)
    assert (page.first_optimizer_step, page.optimizer_steps) == (0, 3)
