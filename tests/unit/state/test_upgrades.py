"""An upgrade of torch isn't another experiment, even for a checkpoint that doesn't name its releases."""

import pytest
import torch
from torch import nn

import raylaunch
from raylaunch import StateError
from raylaunch.state._checks.experiment import rates, settings
from tests.helpers.releases import imitate_release


def train(path, total, *, dropout=0.1, activation=nn.Tanh, policy="error", **arguments):
    """Return the steps that this call has made, and the optimizer's `eps` at the end."""
    model = nn.Sequential(nn.Linear(2, 2), nn.LayerNorm(2), activation(), nn.Dropout(dropout))
    optimizer = torch.optim.Adam(model.parameters(), **{"lr": 0.1} | arguments)
    with raylaunch.State({"model": model, "optimizer": optimizer}, path=path, hyperparameter_policy=policy) as state:
        return list(state.steps(total)), optimizer.param_groups[0]["eps"]


@pytest.fixture(params=["recorded", "unrecorded"])
def old_path(request, tmp_path, monkeypatch):
    """Return the path of two steps under a release with other texts and defaults."""
    with monkeypatch.context() as patch:
        imitate_release(patch, nn.LayerNorm, eps=1e-3)
        imitate_release(patch, torch.optim.Adam, eps=1e-6, betas=(0.8, 0.9))
        patch.setattr(nn.LayerNorm, "extra_repr", lambda self: f"shape={self.normalized_shape}, eps={self.eps}")
        patch.setattr(nn.Tanh, "extra_repr", lambda _: "fast=True")
        if request.param == "unrecorded":
            patch.setattr(settings, "update_rows", lambda saved, program: saved | program)
            patch.setattr(rates, "read_defaults", lambda _: {})
        train(tmp_path, 2)
    return tmp_path


def test_an_upgraded_training_continues_with_its_saved_values(old_path):
    assert train(old_path, 2) == ([], 1e-6)
    assert train(old_path, 3) == ([2], 1e-6)
    assert train(old_path, 4) == ([3], 1e-6)
    assert train(old_path, 5, policy="program") == ([4], 1e-8)


@pytest.mark.parametrize(
    ("edit", "message"),
    [({"dropout": 0.2}, r"p=0\.2.*p=0\.1"), ({"eps": 0.5}, r"eps is 0\.5"), ({"lr": 1e-3}, r"lr is 0\.001")],
)
def test_an_upgrade_does_not_hide_a_number_that_the_program_has_changed(old_path, edit, message):
    with pytest.raises(StateError, match=message):
        train(old_path, 3, **edit)


def test_the_texts_are_compared_again_once_the_new_release_has_saved(old_path):
    train(old_path, 3)
    with pytest.raises(StateError, match=r"GELU.*Tanh"):
        train(old_path, 4, activation=nn.GELU)


def test_a_build_of_the_same_version_may_print_one_more_default(tmp_path, monkeypatch):
    monkeypatch.setattr(nn.LayerNorm, "extra_repr", lambda _: "eps=1e-05")
    train(tmp_path, 2)
    monkeypatch.setattr(nn.LayerNorm, "extra_repr", lambda _: "eps=1e-05, bias=True")
    assert train(tmp_path, 3) == ([2], 1e-8)


def test_a_return_to_a_default_is_an_edit(tmp_path):
    train(tmp_path, 2, dropout=0.1, weight_decay=0.1)
    with pytest.raises(StateError, match=r"weight_decay is 0 "):
        train(tmp_path, 3, dropout=0.1)
    with pytest.raises(StateError, match=r"p=0\.5"):
        train(tmp_path, 3, dropout=0.5, weight_decay=0.1)


def test_a_call_that_can_not_read_the_rows_drops_those_of_the_old_release(old_path):
    with raylaunch.State({}, path=old_path) as state:
        assert state.step == 2
        model = state["model"] = nn.Sequential(nn.Linear(2, 2), nn.LayerNorm(2), nn.Tanh(), nn.Dropout(0.1))
        state["optimizer"] = torch.optim.Adam(model.parameters(), lr=0.1)
        assert list(state.steps(3)) == [2]
    assert train(old_path, 4) == ([3], 1e-6)
