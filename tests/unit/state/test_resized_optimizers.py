"""Runs the code of the guide "Resize a divided optimizer" as printed, at changing world sizes."""

from __future__ import annotations

import contextlib
import functools
import math
import re
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn

import raylaunch
from raylaunch._client import StateAction
from tests.helpers.divided_optimizer import DividedMomentum
from tests.helpers.documentation import DOCS, text_of
from tests.helpers.trainings import InjectedError
from tests.unit.state.observations import error_of

GUIDE = DOCS / "how-to/divided-optimizers.md"
#: The length of both of the guide's loops.
TOTAL_STEPS = 9


def block(marker):
    (code,) = [code for code in re.findall(r"```python\n(.*?)```", text_of(GUIDE), re.DOTALL) if marker in code]
    return code


def run_block(marker, names):
    exec(block(marker), names)


class SlicedMomentum(torch.optim.Optimizer):
    """Slices its state, which it creates at its first step. The kind "muon" slices a stack of the group's matrices."""

    def __init__(self, groups, *, is_padded):
        super().__init__(groups, {"lr": 0.05})
        self.is_padded = is_padded

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            if group["kind"] == "muon":
                gradients = torch.stack([weight.grad for weight in group["params"]])
                updates = self.sliced_update(self.state[group["params"][0]], gradients)
            else:
                updates = [self.update_of(weight) for weight in group["params"]]
            for weight, update in zip(group["params"], updates, strict=True):
                weight.sub_(update, alpha=group["lr"])

    def update_of(self, weight):
        if weight.numel() >= 1024:
            return self.sliced_update(self.state[weight], weight.grad)
        return self.state[weight].setdefault("momentum", torch.zeros_like(weight)).lerp_(weight.grad, 0.1)

    def sliced_update(self, state, gradient):
        length = math.ceil(len(gradient) / dist.get_world_size())
        own = slice(dist.get_rank() * length, (dist.get_rank() + 1) * length)
        rows = len(gradient[own])
        if not state:
            # torch's own loading would cast this tensor to the parameter's dtype.
            momentum = torch.zeros(length if self.is_padded else rows, *gradient.shape[1:], dtype=torch.float64)
            state.update(momentum=momentum, step=0, decay=torch.tensor(1.0))
        assert (len(state["momentum"]), state["momentum"].dtype) == (length if self.is_padded else rows, torch.float64)
        state["step"] += 1
        state["decay"] *= 0.9
        state["momentum"][:rows].lerp_(gradient[own].double(), 0.1)
        update = torch.zeros_like(gradient)
        update[own] = state["momentum"][:rows] / (1 - state["decay"]) / state["step"]
        dist.all_reduce(update)
        return update


def make_model():
    """The large matrices have 12 and 5 rows, and two small ones share a shape, so some ranks get nothing of them."""
    torch.manual_seed(0)
    sizes = [(1, 210), (210, 12), (12, 210), (210, 5), (5, 5), (5, 5)]
    model = nn.Sequential(*(module for size in sizes for module in (nn.Linear(*size), nn.Tanh())))
    # As with `channels_last`, this weight and its state aren't contiguous.
    model[4].weight = nn.Parameter(model[4].weight.detach().T.contiguous().T)
    return model


def set_up(kind):
    """Return the names that the guide's loops take for granted."""
    model = make_model()
    names = {"raylaunch": SimpleNamespace(State=functools.partial(raylaunch.State, overhead="every_step"))}
    for marker in ("class OptimizerEntry", "class Sliced", "class Owned"):
        run_block(marker, names)
    if kind == "muon":
        names["optimizer"] = DividedMomentum(model.parameters())
        run_block('"momentum"', names)
    elif kind == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        names["optimizer"] = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01, eps=1e-4)
        run_block("_param_to_rank", names)
    else:
        stack = [model[8].weight, model[10].weight]
        others = [weight for weight in model.parameters() if weight.shape != (5, 5)]
        groups = [{"kind": "muon", "params": stack}, {"kind": "adamw", "params": others}]
        names["optimizer"] = SlicedMomentum(groups, is_padded=kind == "padded")
        run_block("def count_rows", names)
        if kind == "uneven":
            names["entry"] = names["Sliced"](names["optimizer"], names["count_rows"], is_padded=False)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(names["optimizer"], gamma=0.9)
    names.update(model=nn.parallel.DistributedDataParallel(model), scheduler=scheduler)
    return names


def loss_of(model, batch):
    inputs = batch.float().view(-1, 1)
    return (model(inputs.sin()) - inputs.cos()).square().mean()


def weights_of(model):
    return torch.cat([weight.flatten() for weight in model.parameters()]).tolist()


def train(kind, *, path=None, stops_at=None, edit=None):
    """Run the guide's loop. Return the steps that this process has taken, and the weights."""
    names = set_up(kind)
    steps = []

    def compute_loss(model, batch):
        step = names["state"].step
        if step == stops_at:
            raise InjectedError
        if step + 1 == stops_at and path is not None:
            names["state"].save()
        steps.append(step)
        return loss_of(model, batch)

    names.update(path=path, dataset=range(36), compute_loss=compute_loss)
    if edit is not None:
        edit(names)
    with contextlib.suppress(InjectedError):
        run_block("state.epochs(3)", names)
    return steps, weights_of(names["model"])


def without_entry(names):
    names["entry"] = names["optimizer"]


def begin_another_job(cluster):
    cluster.generation = 0
    for file in cluster.folder.glob("store-*"):
        file.unlink()


def nightly(*values):
    return pytest.param(*values, marks=pytest.mark.nightly)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("kind", "source"),
    [
        ("padded", "storage"),
        ("muon", "memory"),
        *(nightly(kind, "memory") for kind in ("padded", "uneven", "zero")),
        *(nightly(kind, "storage") for kind in ("uneven", "muon", "zero")),
    ],
)
def test_an_elastic_run_has_the_weights_of_an_undisturbed_run(cluster, tmp_path, kind, source):
    cluster.elastic = True
    path = tmp_path / "run" if source == "storage" else None
    for ranks, first, stop in [("aab", 0, 2), ("ab", 2, 5), ("aabb", 5, TOTAL_STEPS)]:
        if source == "storage":
            cluster.lose("".join(cluster.nodes))
        results = cluster.run(ranks, train, kind, path=path, stops_at=stop)
        assert [steps for steps, _ in results] == [list(range(first, stop))] * len(ranks)
        assert StateAction.NEEDS_FIXED_SIZE not in [event.action for event in cluster.events]
        assert [message for message in cluster.messages if "continuing from" not in message] == []

    ((_, expected),) = cluster.run("a", train, kind, agents=False)
    assert results[-1][1] == pytest.approx(expected, abs=1e-5)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["padded", "uneven", "muon", "zero"])
def test_a_resume_at_the_same_size_is_exact_and_one_rank_is_a_size_too(cluster, tmp_path, kind):
    (_, expected), _ = cluster.run("ab", train, kind, agents=False)
    cluster.run("ab", train, kind, stops_at=4)
    cluster.lose("b")
    assert cluster.run("ac", train, kind) == [([4, 5, 6, 7, 8], expected)] * 2
    assert [message for message in cluster.messages if "continuing from" not in message] == []

    for ranks, stop in [("a", 2), ("abc", 5), ("a", None)]:
        steps, weights = cluster.run(ranks, train, kind, path=tmp_path / "run", stops_at=stop, agents=False)[0]
    assert steps == [5, 6, 7, 8]
    assert weights == pytest.approx(expected, abs=1e-5)


def with_other_owners(names):
    owners = dict.fromkeys(names["owners"], 0)
    names["entry"] = names["Owned"](names["optimizer"], owners=owners, new_state=names["new_state"])


def with_other_state(names):
    names["entry"].new_state = lambda parameter: {"buffer": torch.zeros_like(parameter)}


def with_other_rows(names):
    names["entry"].count_rows = lambda _group, parameter: len(parameter)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "mistake", "word"),
    [
        ("muon", with_other_owners, "owners"),
        ("muon", with_other_state, "momentum"),
        ("padded", with_other_rows, "rows"),
    ],
)
def test_a_wrong_description_fails_in_the_first_steps(cluster, kind, mistake, word):
    assert word in error_of(cluster.run("aa", train, kind, edit=mistake, stops_at=3), ValueError)


@pytest.mark.nightly
def test_the_entry_keeps_the_check_of_the_hyperparameters(cluster, tmp_path):
    def with_other_decay(names):
        names["optimizer"].param_groups[0]["weight_decay"] = 0.5

    options = {"path": tmp_path / "run", "agents": False}
    cluster.run("a", train, "zero", stops_at=2, **options)
    begin_another_job(cluster)
    assert "weight_decay" in error_of(cluster.run("a", train, "zero", edit=with_other_decay, **options))


@pytest.mark.nightly
def test_the_messages_about_a_fixed_size_name_the_guide(cluster, tmp_path):
    title = text_of(GUIDE).partition("\n")[0].removeprefix("# ")
    options = {"edit": without_entry, "stops_at": 2, "path": tmp_path / "run"}
    cluster.elastic = True
    assert title in error_of(cluster.run("aa", train, "muon", edit=without_entry))
    cluster.run("bb", train, "muon", **options)
    assert title in " ".join(cluster.messages)
    assert title in error_of(cluster.run("b", train, "muon", **options))


def train_by_steps(kind, *, total, old_path=None, path=None):
    """With both paths, run the guide's conversion. Otherwise, run the program before or after the conversion."""
    names = set_up(kind)
    steps = []

    def train_step(step):
        if step == total:
            raise InjectedError
        if step + 1 == total:
            names["state"].save()
        steps.append(step)
        names["optimizer"].param_groups[0]["weight_decay"] = step / 100
        loss_of(names["model"], torch.arange(step, step + 12)).backward()
        names["optimizer"].step()
        names["optimizer"].zero_grad()
        names["scheduler"].step()

    names.update(train_step=train_step, old_path=old_path, path=path)
    entries = {"model": names["model"], "scheduler": names["scheduler"]}
    conversion = block("old_path")
    options = {}
    if old_path is None:
        entries["optimizer"] = names["entry"]
        options["hyperparameter_policy"] = "saved"
    elif kind == "zero":
        options["per_rank"] = {"optimizer": names["optimizer"]}
        conversion = conversion.replace('"optimizer": optimizer, ', "")
        conversion = conversion.replace("path=old_path", 'path=old_path, per_rank={"optimizer": optimizer}')
    else:
        entries["optimizer"] = names["optimizer"]

    with contextlib.suppress(InjectedError):
        if old_path and path:
            exec(conversion, names)
        else:
            with raylaunch.State(entries, path=old_path or path, **options) as names["state"]:
                for step in names["state"].steps(TOTAL_STEPS):
                    train_step(step)
    return steps, weights_of(names["model"])


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["padded", "muon", "zero"])
def test_a_converted_checkpoint_continues_at_another_size(cluster, tmp_path, kind):
    def run(ranks, total, **paths):
        begin_another_job(cluster)
        return cluster.run(ranks, train_by_steps, kind, total=total, agents=False, **paths)[0]

    _, expected = run("a", TOTAL_STEPS, old_path=tmp_path / "undisturbed")
    run("aaa", 2, old_path=tmp_path / "old")
    assert run("aaa", 4, old_path=tmp_path / "old", path=tmp_path / "new")[0] == [2, 3]
    steps, weights = run("aa", TOTAL_STEPS, path=tmp_path / "new")
    assert steps == [4, 5, 6, 7, 8]
    assert weights == pytest.approx(expected, abs=1e-5)
