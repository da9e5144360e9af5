"""The loop may replace a stateful entry, as long as a new process has an object that can take its state."""

import contextlib
import copy

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR

import raylaunch
from raylaunch import StateError
from tests.unit.state.observations import said


def warm_up(optimizer):
    return LinearLR(optimizer, 0.1)


def cosine(optimizer):
    return CosineAnnealingLR(optimizer, 12)


def train(path, *, first, switches_in, pause_at=None, **options):
    torch.manual_seed(0)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    entries = {"model": model, "optimizer": optimizer}
    with (
        contextlib.suppress(raylaunch.PlannedExit),
        raylaunch.State(dict(entries, best=copy.deepcopy(model)), path=path, **options) as state,
    ):
        loader = state.loader(torch.ones(4, 1), 1)
        state["scheduler"] = first(optimizer)
        for epoch in state.epochs(3):
            if epoch in switches_in:
                state["scheduler"] = cosine(optimizer)
            for _, batch in loader:
                model(batch).square().sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                state["scheduler"].step()
                if state.step == pause_at:
                    state.pause()
            state["best"] = copy.deepcopy(model)
        return model.weight.item()


def test_replaced_objects_cause_no_message(tmp_path, caplog):
    assert train(tmp_path, first=cosine, switches_in=[0, 1, 2]) is not None
    assert said(caplog) == []


def test_a_switch_of_the_class_is_refused_once_no_resume_would_repeat_it_and_the_advice_works(tmp_path):
    for _ in ("switch", "resume"):
        with pytest.raises(StateError, match="create a CosineAnnealingLR before the loop"):
            train(tmp_path, first=warm_up, switches_in=[1])
        assert raylaunch.State.checkpoints(tmp_path)[-1].step in (9, 10)
    resumed = train(tmp_path, first=cosine, switches_in=[1])
    assert resumed == train(None, first=warm_up, switches_in=[1], ignore_warnings=["scheduler"])


def test_a_switch_that_each_epoch_repeats_resumes_exactly(tmp_path):
    train(tmp_path, first=warm_up, switches_in=[1, 2], pause_at=9)
    assert train(tmp_path, first=warm_up, switches_in=[1, 2]) == train(None, first=warm_up, switches_in=[1, 2])


def test_an_object_that_the_set_up_lacks_is_refused_when_it_is_assigned(tmp_path):
    with raylaunch.State({"best": None}, path=tmp_path) as state:
        for _ in state.steps(1):
            with pytest.raises(StateError, match="best is a Linear that was added during training"):
                state["best"] = nn.Linear(1, 1)
