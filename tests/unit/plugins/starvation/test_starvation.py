"""The warning at the start of a run whose workers could take the CPUs that Ray Data needs."""

from __future__ import annotations

import pytest

from raylaunch._internal.plugins.starvation.driver import no_cpu_warning
from tests.helpers.advice import keyword_in
from tests.helpers.specs import make_spec


def warning(cpus: float, capacity: int, **options) -> str:
    return no_cpu_warning(make_spec(**options), cpus=cpus, capacity=capacity)


@pytest.mark.parametrize(
    ("cpus", "capacity", "options", "advised"),
    [
        (8, 8, {"num_workers": (2, 64)}, (2, 7)),
        (4, 4, {"num_workers": 4}, 3),
        (16, 2, {"num_workers": (1, 2), "resources_per_worker": {"CPU": 8}}, 1),
        (16, 4, {"num_workers": (4, 16), "workers_per_node": 4}, (4, 12)),
        (2, 20, {"num_workers": (1, 11), "resources_per_worker": {"CPU": 0.1}}, (1, 10)),
    ],
)
def test_the_advised_maximum_leaves_a_cpu(cpus, capacity, options, advised):
    advice = keyword_in(warning(cpus, capacity, **options), "num_workers")
    assert advice == {"num_workers": advised}
    assert not warning(cpus, capacity, **options | advice)


def test_no_maximum_is_advised_if_none_leaves_a_cpu():
    assert warning(1, 1, num_workers=1)
    assert "num_workers" not in warning(1, 1, num_workers=1)


def test_there_is_no_warning_if_the_workers_cannot_take_all_cpus():
    assert not warning(32, 8, num_workers=(1, 64)), "another resource limits the run"
    assert not warning(0, 0, num_workers=2), "the run's nodes have yet to join"
    assert not warning(1, 2, num_workers=2, resources_per_worker={"CPU": 0, "seat": 1})
