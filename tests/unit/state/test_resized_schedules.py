"""After a resize, State refuses a `LambdaLR` whose function has changed, and no other scheduler."""

from __future__ import annotations

import contextlib
import functools
import itertools
import random
import types

import pytest
import torch
import torch.distributed as dist
from torch.optim.lr_scheduler import LambdaLR, SequentialLR

import raylaunch
from raylaunch import StateError


def linear(step, total):
    return 1 - step / total


def counting():
    calls = 0

    def function(step):
        nonlocal calls
        calls += 1
        return 1 / (calls + step)

    return function


class Linear:
    def __init__(self, total):
        self.total = total

    def __call__(self, step):
        return linear(step, self.total)


def phases(c, milestone, total):
    inner = [LambdaLR(c.optimizer, lambda step: (step + 1) / 9), LambdaLR(c.optimizer, lambda s: linear(s, total))]
    return SequentialLR(c.optimizer, inner, [milestone])


def of(function):
    """Build the scheduler from the function that `function` returns for the program's objects."""
    return lambda c: LambdaLR(c.optimizer, function(**vars(c)))


CHANGED = {
    "closure": of(lambda total, **_: lambda step: 1 - step / total),
    "partial": of(lambda total, **_: functools.partial(linear, total=total)),
    "loader": of(lambda loader, **_: lambda step: 1 - step / len(loader)),
    "sequential": lambda c: phases(c, 2, c.total),
}
CORRECT = {
    "fixed": of(lambda **_: lambda step: linear(step, 20)),
    "second phase": lambda c: phases(c, 2, 20),
    "first phase": lambda c: phases(c, 6, 20),
    "object": of(lambda total, **_: Linear(total)),
    "random": of(lambda **_: lambda step: random.choice([1, 1, 1, 2]) / (1 + step)),
    "counter": of(lambda **_: counting()),
    "iterator": of(
        lambda **_: functools.partial(lambda step, calls: 1 / (next(calls) + step), calls=itertools.count(1))
    ),
    "entry": of(lambda scale, **_: lambda step: scale["value"] / (1 + step)),
    "state": of(lambda state, **_: lambda step: 1 / (1 + step + state.step)),
}


def train(path, build, *, stops_at=None, edits_base=False, **options):
    """Return the scheduler's rates. The program lowers the rate in several ways after each step of the scheduler."""
    weight = torch.nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([weight], lr=1.0)
    scale = {"value": 1.0}
    entries = {"weight": weight, "optimizer": optimizer, "scale": scale}
    rates = []
    with contextlib.suppress(InterruptedError), raylaunch.State(entries, path=path, **options) as state:
        loader = state.loader(range(40), global_batch_size=2, micro_batch_size=1)
        objects = types.SimpleNamespace(optimizer=optimizer, total=len(loader), loader=loader, state=state, scale=scale)
        state["scheduler"] = scheduler = build(objects)
        batches = loader.endless()
        for step in state.steps(8):
            if step == stops_at:
                raise InterruptedError
            for _ in range(loader.batches_per_step):
                next(batches)
            optimizer.step()
            scheduler.step()
            rates += scheduler.get_last_lr()
            optimizer.param_groups[0]["lr"] /= 2
            scale["value"] /= 2
            if edits_base:
                scheduler.base_lrs[0] /= 2
            if step + 1 == stops_at:
                state.save()
    return rates


def test_only_a_changed_function_is_refused_after_a_resize(cluster, tmp_path):
    def begin():
        for name, build in (CHANGED | CORRECT).items():
            train(tmp_path / name, build, stops_at=4)
        train(tmp_path / "base", CORRECT["fixed"], stops_at=4, edits_base=True)
        return dist.get_world_size()

    assert cluster.run("aa", begin, agents=False) == [2, 2]
    for name, build in CHANGED.items():
        with pytest.raises(StateError, match=r'function of scheduler now gives.*len\(loader.steps\(\)\).*"program"'):
            train(tmp_path / name, build)
    assert train(tmp_path / "closure", CORRECT["fixed"]) == [linear(step, 20) for step in range(5, 9)]
    rates = train(tmp_path / "partial", CHANGED["partial"], hyperparameter_policy="program")
    assert rates == [linear(step, 40) for step in range(5, 9)]

    for name, build in CORRECT.items():
        assert len(train(tmp_path / name, build, hyperparameter_policy="saved")) == 4, name
    assert len(train(tmp_path / "base", CORRECT["fixed"], edits_base=True)) == 4


def test_a_function_of_a_plain_variable_is_not_refused_at_the_same_size(tmp_path):
    factor = [0.5]
    build = of(lambda **_: lambda step: factor[0] / (1 + step))
    train(tmp_path, build, stops_at=4)
    factor[0] = 1.0  # A new process has the variable's initial value.
    assert train(tmp_path, build) == [1 / (1 + step) for step in range(5, 9)]
