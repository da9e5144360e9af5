"""State saves deeply nested entries, and refuses those beyond its limit before the first step."""

from __future__ import annotations

import sys
import types

import pytest
import torch

import raylaunch
from raylaunch import StateError
from tests.unit.state.entries import Holder


def nested(wrap, depth, value):
    for _ in range(depth):
        value = wrap(value)
    return value


KINDS = {
    "lists": lambda depth, value: nested(lambda inner: [inner], depth, value),
    "dicts": lambda depth, value: nested(lambda inner: {"inner": inner}, depth, value),
    "objects": lambda depth, value: nested(lambda inner: Holder(inner=inner), depth, value),
    "in a state dict": lambda depth, value: Holder(inner=nested(lambda inner: (inner,), depth, value)),
}


def count_until(total, path, kind, depth):
    """Count the steps in the innermost value of an entry, and return the count before the first step."""
    counter = torch.zeros(())
    with raylaunch.State({"tree": KINDS[kind](depth, counter)}, path=path) as state:
        resumed_count = counter.item()
        for _ in state.steps(total):
            counter += 1
    return resumed_count


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "depth"), [("lists", 100), ("dicts", 170)])
def test_a_deep_entry_resumes(tmp_path, kind, depth):
    assert [count_until(total, tmp_path, kind, depth) for total in (2, 3)] == [0, 2]


@pytest.mark.parametrize("kind", ["objects", "in a state dict"])
def test_a_deep_state_dict_is_saved_and_loaded(tmp_path, kind):
    count_until(2, tmp_path, kind, depth=100)
    with raylaunch.State({"tree": KINDS[kind](100, torch.zeros(()))}, path=tmp_path) as state:
        assert state.step == 2


def test_a_higher_recursion_limit_allows_a_deeper_entry(tmp_path):
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(5000)
    try:
        assert [count_until(total, tmp_path, "dicts", depth=400) for total in (2, 3)] == [0, 2]
    finally:
        sys.setrecursionlimit(limit)


def objects_that_contain_each_other():
    first = Holder()
    first.other = Holder(other=first)
    return first


def chain_of_plain_objects():
    return Holder(inner=nested(lambda inner: types.SimpleNamespace(inner=inner), 20_000, 0))


def module_that_contains_itself():
    module = torch.nn.Module()
    module.inner = module
    return module


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    "build",
    [
        *[pytest.param(lambda kind=kind: KINDS[kind](1100, torch.zeros(())), id=kind) for kind in KINDS],
        objects_that_contain_each_other,
        chain_of_plain_objects,
        module_that_contains_itself,
    ],
)
def test_an_entry_beyond_the_limit_is_refused_in_the_set_up(tmp_path, build, is_late):
    def set_up():
        with raylaunch.State({} if is_late else {"tree": build()}, path=tmp_path) as state:
            if is_late:
                state["tree"] = build()

    with pytest.raises(StateError, match=r"tree.*nested too deeply.*100 levels"):
        set_up()
