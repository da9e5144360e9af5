"""`raylaunch.testing.check_resume` passes a correct training, and finds what State can't see."""

from __future__ import annotations

import os

import pytest
import torch
from torch import nn

import raylaunch
from raylaunch.testing import check_resume


def train(path, *, fault=""):
    """Like nanoGPT, the loop draws the batch of the next step in advance."""
    torch.manual_seed(os.getpid() if fault == "no seed" else 0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(50, 2))
    optimizer = torch.optim.Adam(model.parameters())
    prefetched = {"batch": torch.randn(4, 50)}
    per_rank = {} if fault == "prefetched batch" else {"prefetched": prefetched}
    with raylaunch.State({"model": model, "optimizer": optimizer}, per_rank=per_rank, path=path) as state:
        for _ in state.steps(6):
            model(prefetched["batch"]).square().sum().backward()
            prefetched["batch"] = torch.randn(4, 50)
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.usefixtures("one_node")
def test_a_correct_training_passes_and_its_path_is_not_touched(tmp_path):
    check_resume(train, args=(tmp_path / "run",), isolation="process")
    assert not (tmp_path / "run").exists()


@pytest.mark.usefixtures("one_node")
def test_a_variable_that_state_cannot_see_is_found_at_the_first_wrong_step():
    fault = {"fault": "prefetched batch"}
    with pytest.raises(AssertionError, match=r"(?s)model\.weight .* after 4 steps.*prefetched"):
        check_resume(train, args=(None,), kwargs=fault, num_workers=1, kill_at=3, isolation="process")


@pytest.mark.usefixtures("one_node")
def test_a_training_that_is_not_repeatable_is_not_blamed_on_the_failure():
    with pytest.raises(AssertionError, match="without a failure already differ"):
        check_resume(train, args=(None,), kwargs={"fault": "no seed"}, num_workers=1, isolation="process")
