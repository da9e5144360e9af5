"""`check_resume` rehearses a resize, and tells other random numbers from a wrong scale."""

from __future__ import annotations

import dataclasses
import os

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import raylaunch
from raylaunch.testing import check_resume
from tests.unit.state.rehearsals import Regression

pytestmark = pytest.mark.usefixtures("forked_rehearsals")
nightly = pytest.mark.nightly


class Augmented(torch.utils.data.Dataset):
    def __init__(self, data):
        self.data = data

    def __len__(self):
        return len(self.data)

    def __getitem__(self, index):
        return self.data[index] + 0.1 * torch.randn(4)


def train(*features):
    size = dist.get_world_size()
    layers = {"dropout": nn.Dropout(0.3), "batch norm": nn.BatchNorm1d(16)}
    training = Regression(
        *(layers[name] for name in features if name in layers),
        optimizer=torch.optim.Adam if "adam" in features else torch.optim.SGD,
        lr=0.01 * (size if "scaled initial rate" in features else 1),
    )
    if "fsdp" in features:
        training.model = fully_shard(nn.Linear(4, 1), mesh=init_device_mesh("cpu", (size,)))
        training.optimizer = torch.optim.Adam(training.model.parameters())
    loss = None
    with raylaunch.State({"model": training.model, "optimizer": training.optimizer}) as state:
        data = Augmented(training.data) if "augmentation" in features else training.data
        loader = state.loader(data, global_batch_size=8 * size if "batch per rank" in features else 16)
        for _ in state.epochs(4 // size if "budget" in features else 2):
            for _, batch in loader:
                if "rate per rank" in features:
                    training.optimizer.param_groups[0]["lr"] = 1e-6 * size
                loss = training.step(batch, scale=size if "sum" in features else 1)
    return loss


@pytest.mark.parametrize(
    ("features", "sizes"),
    [
        (["adam", "scaled initial rate"], (1, 2)),
        pytest.param(["adam"], (2, 1), marks=nightly),
        pytest.param(["fsdp"], (2, 1), marks=nightly),
        pytest.param(["dropout"], (2, 1), marks=nightly),
        pytest.param(["dropout", "adam"], (1, 2), marks=nightly),
        pytest.param(["augmentation"], (2, 1), marks=nightly),
    ],
    ids=str,
)
def test_a_correct_program_passes(features, sizes, caplog):
    check_resume(train, args=features, num_workers=sizes[0], resume_with=sizes[1])
    assert ("other random numbers" in caplog.text) == bool({"dropout", "augmentation"} & set(features))


def train_small_tensors_slowly(seed):
    """Other masks move some of these tensors by more than a resize's tolerance, and others by less."""
    torch.manual_seed(seed)
    data = torch.randn(256, 8)
    blocks = [nn.Sequential(nn.Linear(8, 8), nn.LayerNorm(8), nn.GELU(), nn.Dropout(0.1)) for _ in range(4)]
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*blocks, nn.Linear(8, 1)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    with raylaunch.State({"model": model, "optimizer": optimizer}) as state:
        loader = state.loader(data, global_batch_size=32)
        for _ in state.epochs(1):
            for _, batch in loader:
                (model(batch) - batch.sum(dim=1, keepdim=True)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()


@nightly
@pytest.mark.parametrize("seed", [0, 1])
def test_dropout_passes_although_its_effect_is_close_to_the_tolerance(seed, caplog):
    check_resume(train_small_tensors_slowly, args=(seed,), num_workers=2, resume_with=1)
    assert "other random numbers" in caplog.text


@pytest.mark.parametrize(
    ("features", "sizes", "message"),
    [
        (["sum", "dropout", "adam"], (1, 2), r"wrong scale, (1\.[89]|2\.[012])"),
        pytest.param(["sum"], (2, 1), r"wrong scale, 0\.5", marks=nightly),
        pytest.param(["budget", "dropout"], (1, 2), "total", marks=nightly),
        pytest.param(["rate per rank", "dropout"], (1, 2), r"\.lr differs.*2e-06, not 1e-06", marks=nightly),
        pytest.param(["batch per rank", "dropout"], (2, 1), "samples.*global_batch_size", marks=nightly),
        pytest.param(["batch norm"], (2, 1), "random numbers don't explain.*BatchNorm.*exact=False", marks=nightly),
    ],
    ids=str,
)
def test_the_message_says_what_a_resize_has_changed(features, sizes, message):
    with pytest.raises(AssertionError, match=f"(?s)A resize from {sizes[0]} to {sizes[1]} ranks.*{message}"):
        check_resume(train, args=features, num_workers=sizes[0], resume_with=sizes[1])


@nightly
def test_batch_norm_passes_as_the_message_advises():
    check_resume(train, args=["batch norm"], resume_with=1, exact=False)


@nightly
def test_random_steps_without_an_optimizer_do_not_pass_unchecked():
    def walk():
        torch.manual_seed(0)
        weights = torch.zeros(4)
        with raylaunch.State({"weights": weights}) as state:
            for _ in state.steps(6):
                weights += torch.randn(4)

    with pytest.raises(AssertionError, match=r"other random numbers.*exact=False"):
        check_resume(walk, num_workers=1, resume_with=2)


@nightly
def test_the_refusals_of_an_elastic_run_apply():
    def count():
        with raylaunch.State({}, per_rank={"count": 0}) as state:
            for _ in state.steps(6):
                state["count"] += 1

    with pytest.raises(raylaunch.RunFailedError, match="per_rank"):
        check_resume(count, num_workers=1, resume_with=2)


@dataclasses.dataclass
class Arguments:
    batch_size: int
    seed: str


def spend_a_budget(saves_batch_size):
    batch_size = 4 * dist.get_world_size()
    args = Arguments(batch_size=batch_size if saves_batch_size else 4, seed=os.urandom(8).hex())
    with raylaunch.State({"args": args, "samples": 0}, ignore_warnings=["total"]) as state:
        for _ in state.steps(state.step + (48 - state["samples"]) // batch_size):
            state["samples"] += batch_size


@nightly
def test_a_budget_of_samples_and_a_drawn_seed_pass():
    check_resume(spend_a_budget, args=[False], resume_with=1, exact=False)


def test_arguments_that_follow_the_size_are_found_in_a_program_that_is_not_exact():
    with pytest.raises(AssertionError, match=r"replaced args\.batch_size, .* set to 4, with the saved 8"):
        check_resume(spend_a_budget, args=[True], resume_with=1, exact=False)
