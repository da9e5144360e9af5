"""The world sizes that options allow, as a rank learns them. No cluster."""

from __future__ import annotations

import pytest

from raylaunch import Context, _client
from raylaunch._internal.core.system.env import decode_world_sizes, encode_world_sizes
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.plugins.starvation.driver import no_cpu_warning
from tests.helpers.specs import make_spec


def sizes_in_a_rank(spec: RunSpec):
    return decode_world_sizes(encode_world_sizes(spec.bounds.sizes))


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ({}, (1,)),
        ({"num_workers": (2, 5)}, (2, 3, 4, 5)),
        ({"num_workers": (8, 32), "workers_per_node": 8}, (8, 16, 24, 32)),
        ({"world_sizes": [4, 2, 4]}, (2, 4)),
        ({"world_sizes": range(8, 0, -4), "workers_per_node": 4}, (4, 8)),
        ({"world_sizes": {2, 4}, "num_workers": (1, 100)}, (2, 4)),
    ],
    ids=str,
)
def test_the_sizes_of_a_run(options, sizes):
    spec = make_spec(**options)
    assert sizes_in_a_rank(spec) == sizes
    assert spec.num_workers == (sizes[0], sizes[-1])


def test_a_huge_maximum_is_not_expanded():
    sizes = sizes_in_a_rank(make_spec(num_workers=(2, 10**30), workers_per_node=2))
    assert list(sizes[:3]) == [2, 4, 6]
    assert len(sizes) > 10**12


def test_outside_of_a_run_there_is_only_the_current_size(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("raylaunch._context._context", Context(world_size=3))
    assert _client.world_sizes() == (3,)


def test_a_callers_placement_group_limits_the_sizes():
    assert sizes_in_a_rank(make_spec(world_sizes=(2, 4, 8)).limited_to(7)) == (2, 4)


def test_the_advice_for_ray_data_names_listed_sizes():
    assert "world_sizes=(2, 4)" in no_cpu_warning(make_spec(world_sizes=(2, 4, 8)), cpus=8, capacity=8)
