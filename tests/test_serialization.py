"""The driver knows from pickling a call whether its ranks will import Ray."""

from __future__ import annotations

import json

import pytest
import ray
from ray.util.placement_group import PlacementGroup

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
