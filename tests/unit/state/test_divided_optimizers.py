"""Optimizers that divide their state among the ranks, and the mistakes that must not pass for such an optimizer."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch import nn

import raylaunch
from tests.helpers.divided_optimizer import DividedMomentum
from tests.unit.state.entries import whole
from tests.unit.state.observations import error_of, steps_in


class Optimizers:
    """A wrapper that doesn't derive from torch's class."""

    def __init__(self, *optimizers):
        self.optimizers = optimizers

    def state_dict(self):
        return {"states": [optimizer.state_dict() for optimizer in self.optimizers]}

    def load_state_dict(self, saved):
        for optimizer, state in zip(self.optimizers, saved["states"], strict=True):
            optimizer.load_state_dict(state)


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(3)))


def train(total, *, unused="nothing", first_update=0, is_wrapped=False, is_pipeline=False, **options):
    model = make_model()
    group = None
    if is_pipeline:
        group, _ = dist.new_subgroups(dist.get_world_size() // 2)
        options["pipeline_stage"] = dist.get_rank() // group.size()
        model = nn.ModuleDict({f"stage{options['pipeline_stage']}": model})
    optimizer = DividedMomentum(model.parameters(), unused=unused, group=group)
    entries = {"model": model, "optimizer": Optimizers(optimizer) if is_wrapped else optimizer}
    with raylaunch.State(entries, overhead="every_step", **{"ignore_warnings": ["total"], **options}) as state:
        first_step = state.step
        for step in state.steps(total):
            if step >= first_update:
                sum((weight - step).square().sum() for weight in model.parameters()).backward()
                optimizer.step()
                optimizer.zero_grad()
    return first_step, whole(model.state_dict())


def nightly(name, *values):
    return pytest.param(*values, id=name, marks=pytest.mark.nightly)


@pytest.mark.parametrize(
    ("ranks", "agents", "options"),
    [
        pytest.param("ab", True, {}, id="memory"),
        pytest.param("ab", False, {"unused": "zeros"}, id="zeros in storage"),
        nightly("storage", "ab", False, {}),
        nightly("unchecked zeros", "ab", True, {"unused": "zeros", "check_replicas": False}),
        nightly("skipped updates", "ab", True, {"unused": "zeros", "first_update": 2}),
        nightly("wrapper", "ab", True, {"is_wrapped": True}),
        nightly("rank without state", "aabb", True, {}),
        nightly("pipeline", "aabb", False, {"is_pipeline": True, "unused": "zeros"}),
    ],
)
def test_a_divided_optimizer_resumes_exactly_and_refuses_another_size(cluster, tmp_path, ranks, agents, options):
    expected = cluster.run(ranks, train, 6, agents=False, **options)
    assert isinstance(expected[0], tuple), expected
    options = {**options, "agents": agents, "path": None if agents else tmp_path / "run"}
    cluster.run(ranks, train, 4, **options)
    assert len([message for message in cluster.messages if "fixed size" in message]) == int(agents)

    assert f"{len(ranks)} ranks" in error_of(cluster.run(ranks[::2], train, 6, **options))
    assert cluster.run(ranks, train, 6, **options) == [(4, weights) for _, weights in expected]


@pytest.mark.parametrize("check_replicas", [True, nightly("unchecked", False)])
def test_the_outdated_copies_after_a_growth_from_one_rank_are_harmless(cluster, tmp_path, caplog, check_replicas):
    path = tmp_path / "run"
    ((_, expected),) = cluster.run("a", train, 6, agents=False)
    cluster.run("a", train, 2, path=path)
    cluster.run("ab", train, 4, path=path, check_replicas=check_replicas)
    assert "2 ranks" in error_of(cluster.run("a", train, 6, path=path))
    assert cluster.run("ab", train, 6, path=path) == [(4, expected)] * 2

    model = make_model()
    raylaunch.State.load(path, {"model": model})
    assert whole(model.state_dict()) == expected
    assert "rank 0" not in caplog.text
    raylaunch.State.load(path, {"model": model, "optimizer": DividedMomentum(model.parameters())})
    assert "rank 0" in caplog.text


def test_a_buffer_in_a_parameter_group_may_be_uninitialized_and_keeps_its_views(tmp_path):
    """Some versions of Muon gather the updates into such a buffer, and read them through the views."""
    for total in (1, 2):
        model = make_model()
        buffer = torch.full((2, 4), torch.nan)
        optimizer = torch.optim.SGD([{"params": model.parameters(), "buffer": buffer, "views": list(buffer)}])
        (group,) = optimizer.param_groups
        for _ in raylaunch.State({"model": model, "optimizer": optimizer}, path=tmp_path).steps(total):
            group["buffer"][0] = total
    assert group["views"][0].tolist() == [2.0] * 4


def train_with_adam(total, mistake, **options):
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0 if mistake == "rounding in a warm-up" else 1e-3)
    with raylaunch.State(
        {"model": model, "optimizer": optimizer}, overhead="every_step", **{"ignore_warnings": ["total"], **options}
    ) as state:
        for step in state.steps(total):
            shift = dist.get_rank() if mistake == "unsynchronized" else 0
            model(torch.arange(4.0) - shift).square().sum().backward()
            if (mistake, dist.get_rank()) == ("unused layer", 1):
                model[0].weight.grad = None
            if (mistake, dist.get_rank()) == ("rounding in a warm-up", 1):
                model[0].weight.grad *= 1 + 2e-7
            optimizer.step()
            optimizer.zero_grad()
            if (mistake, step, dist.get_rank()) == ("damaged", 4, 1):
                optimizer.state[model[0].weight]["exp_avg"] += 1
    return state.step


@pytest.mark.parametrize(
    ("mistake", "key"), [("unsynchronized", "model"), ("unused layer", "model"), ("damaged", "exp_avg")]
)
def test_replicas_that_differ_by_mistake_are_still_refused(cluster, tmp_path, mistake, key):
    assert key in error_of(cluster.run("aa", train_with_adam, 5, mistake, path=tmp_path / "run"))
    assert steps_in(tmp_path / "run") == []


@pytest.mark.parametrize("cause", ["rounding in a warm-up", nightly("unsynchronized", "unsynchronized")])
def test_accepted_differences_of_the_replicas_do_not_prevent_a_resize(cluster, cause):
    assert cluster.run("aa", train_with_adam, 2, cause, check_replicas=False) == [2, 2]
    assert cluster.run("a", train_with_adam, 3, cause, check_replicas=False) == [3]
