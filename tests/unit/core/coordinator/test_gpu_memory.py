"""A step that doesn't fit into a GPU restarts the run with half the micro-batch, at no cost."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from tests.unit.core.coordinator.growth import form, grown


def fill_gpu(scenario, size, generation=None):
    generation = generation or scenario.generation
    scenario.send(e.StateUsed, generation, e.StateAction.OUT_OF_GPU_MEMORY, micro_batch_size=size)


def test_each_halving_is_free_and_reaches_all_ranks():
    scenario = grown(max_restarts=0)
    for size, limit in ((5, 3), (3, 2), (2, 1)):
        fill_gpu(scenario, size)
        assert f"micro-batches of {size} samples; re-forming with at most {limit}" in scenario.logged()
        form(scenario)
        assert [scenario.assignment(rank).micro_batch_limit for rank in range(3)] == [limit] * 3
    assert scenario.succeed().restart_count == 0


def test_several_full_gpus_halve_once_and_a_failure_keeps_the_limit():
    scenario = grown(max_restarts=5)
    generation = scenario.generation
    fill_gpu(scenario, 16)
    fill_gpu(scenario, 16)
    form(scenario)
    fill_gpu(scenario, 4, generation)
    scenario.fail(0)
    form(scenario)
    assert scenario.assignment(0).micro_batch_limit == 8


@pytest.mark.parametrize("size", [1, 16])
def test_a_size_that_would_not_lower_the_limit_gets_no_free_restart(size):
    scenario = grown(max_restarts=0)
    fill_gpu(scenario, 16)
    form(scenario)
    fill_gpu(scenario, size)
    assert scenario.coordinator.phase is Phase.RUNNING
