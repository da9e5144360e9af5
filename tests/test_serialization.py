"""The driver knows from pickling a call whether its ranks will import Ray, and whether they may train."""

from __future__ import annotations

import functools
import json
import sys
import types

import pytest
import ray
import torch
import torch.distributed as dist
from ray.util.placement_group import PlacementGroup
from torch.nn.parallel import DistributedDataParallel

import raylaunch
from raylaunch.driver.serialization import pack


def in_a_module_with_ray():
    pass


@pytest.mark.parametrize(
    ("value", "imports_ray"),
    [
        (json.dumps, False),
        (lambda: raylaunch.get_context().rank, False),  # pickled by value, without this module
        (lambda: ray.get([]), True),
        (in_a_module_with_ray, True),
        ([PlacementGroup.empty()], True),
        ({"data": ray.ObjectRef.nil()}, True),
    ],
)
def test_uses_of_ray_are_found(value, imports_ray):
    assert pack(id, (value,), None, ()).imports_ray == imports_ray


def adds_up(count=3):
    dist.all_reduce(torch.ones(1))
    return adds_up(count - 1) if count else raylaunch.get_context().rank


def optimizes(model):
    return [torch.optim.SGD(part.parameters()) for part in model]


def calls_a_helper():
    adds_up()
    optimizes([])


def imports_a_framework():
    import pluggy  # noqa: F401


def imports_a_wrapper():
    from torch.nn.parallel import DistributedDataParallel as Wrapper

    return Wrapper


def imports_a_sibling():
    from .code import main

    main()


@functools.singledispatch
def dispatches(model):
    optimizes(model)


def has_a_default(*, step=optimizes):
    step([])


class Job:
    def __call__(self):
        pass


REGISTRY = {"first": optimizes}


@pytest.mark.parametrize(
    "value",
    [adds_up, lambda: adds_up(), lambda: ray.get([]), json.dumps, torch.ones(2), {"rate": 0.1}, ray.ObjectRef.nil()],
)
def test_plain_collectives_dont_train(value):
    assert not pack(id, (value,), None, ()).may_train


@pytest.mark.parametrize(
    "value",
    [
        calls_a_helper,
        imports_a_framework,
        imports_a_wrapper,
        imports_a_sibling,
        has_a_default,
        dispatches,
        lambda stage: torch.distributed.pipelining.ScheduleGPipe(stage, 4),
        lambda model: DistributedDataParallel(model, static_graph=True),
        lambda loss: loss.backward(),
        lambda model: torch.compile(model, dynamic=True),
        lambda name: REGISTRY[name](),
        lambda name: __import__(name).main(),
        lambda: pytest.main([]),
        functools.partial(optimizes, []),
        torch.no_grad()(optimizes),
        Job(),
        torch.optim.SGD,
    ],
)
def test_training_and_unknown_code_may_train(value):
    assert pack(id, (value,), None, ()).may_train


class Proxy:
    @property
    def __class__(self):
        sys.exit("it was resolved")


class LazyModule(types.ModuleType):
    def __getattribute__(self, name):
        sys.exit("it was imported")


LAZY = None


def uses_a_lazy_global():
    return LAZY


@pytest.mark.parametrize("make", [Proxy, lambda: LazyModule("json")])
def test_lazy_globals_stay_lazy(make, monkeypatch):
    monkeypatch.setitem(globals(), "LAZY", make())
    assert pack(uses_a_lazy_global, (), None, ()).may_train


def test_much_code_isnt_inspected():
    assert pack(id, ([lambda: None for _ in range(20_000)],), None, ()).may_train
