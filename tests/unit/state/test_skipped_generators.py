"""Below a skipped loop, the program draws the numbers of its undisturbed run, also at another world size."""

import contextlib
import random

import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch.state._run import run_link


def draws_between_stages(first_path, second_path, *, pauses):
    """Return a number from a generator that all ranks have seeded alike, and one from a generator of this rank."""
    torch.manual_seed(0)
    random.seed(dist.get_rank() if dist.is_initialized() else 0)
    with raylaunch.State({}, path=first_path) as state:
        for _ in state.steps(3):
            torch.rand(1)
            random.random()
    draws = torch.rand(1).item(), random.random()
    with contextlib.suppress(raylaunch.PlannedExit), raylaunch.State({}, path=second_path) as state:
        for step in state.steps(9):
            torch.rand(1)
            if step == 5 and pauses:
                state.pause()
    return draws


@pytest.mark.parametrize("second_name", ["second", pytest.param("first", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("ranks", ["aaa", pytest.param("a", marks=pytest.mark.nightly)])
def test_a_resize_in_the_second_stage_keeps_each_ranks_draws(cluster, tmp_path, ranks, second_name):
    paths = tmp_path / "first", tmp_path / second_name
    expected = cluster.run("aa", draws_between_stages, *paths, pauses=True)
    draws = cluster.run(ranks, draws_between_stages, *paths, pauses=False)
    assert draws[:2] == expected[: len(ranks)]
    assert len({shared for shared, _ in draws}) == 1
    assert len({own for _, own in draws}) == len(ranks)


def test_an_earlier_stage_on_the_same_path_leaves_its_own_generators(tmp_path, monkeypatch):
    expected = draws_between_stages(tmp_path, tmp_path, pauses=True)
    monkeypatch.setattr(run_link, "_totals_by_path", {})  # The next job is a new process.
    assert draws_between_stages(tmp_path, tmp_path, pauses=False) == expected
