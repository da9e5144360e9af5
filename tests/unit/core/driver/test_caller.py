"""Which bundles of its caller's placement group a run can use."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.driver.caller import Caller, usable_bundle_indices
from tests.helpers.specs import make_spec

CPU, GPU = {"CPU": 1.0}, {"CPU": 1.0, "GPU": 1.0}


@pytest.mark.parametrize(
    ("options", "bundles", "nodes", "places"),
    [
        ({}, [CPU, CPU], "ab", [0, 1]),
        ({}, [{"CPU": 2.5}], "a", [0, 0]),
        ({"use_gpu": True}, [CPU, GPU, {"GPU": 1.0}], "aaa", [1]),
        ({"use_gpu": True}, [{"CPU": 2.0, "GPU": 2.0}], "a", []),  # both workers would get the same GPU
        ({"use_gpu": True, "workers_per_node": 2}, [{"CPU": 2.0, "GPU": 2.0}, GPU], "ab", [0]),
        ({"workers_per_node": 1}, [CPU, CPU, CPU], "aab", [0, 2]),
        ({"placement_strategy": "STRICT_PACK"}, [CPU, CPU, CPU], "abb", [1, 2]),
    ],
)
def test_the_bundles_that_fit(options, bundles, nodes, places):
    bundles = dict(enumerate(bundles))
    assert (
        usable_bundle_indices(make_spec(num_workers=2, **options), bundles, bundles, dict(enumerate(nodes))) == places
    )


def test_a_caller_is_named_only_if_it_holds_what_is_missing():
    spec = make_spec(num_workers=2, use_gpu=True)
    assert not Caller().describe(spec, {})
    assert not Caller(CPU).describe(spec, {"CPU": 8.0})
    assert "itself holds {CPU: 1, GPU: 1}" in Caller(GPU).describe(spec, {"CPU": 8.0, "GPU": 1.0})
