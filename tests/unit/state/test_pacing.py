"""Saves become rarer while a generation doesn't fail."""

from __future__ import annotations

import itertools
import types

import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch.state import pacing, saver, schedule


@pytest.mark.parametrize(
    ("duration", "age", "overhead", "seconds"),
    [(0.3, 1, 0.03, 10), (0.25, 3600, 0.03, 60), (0.25, 3600, 0.001, 250), (0.5, 3600, "every_step", 0)],
)
def test_overhead_limits_the_pace_of_snapshots(duration, age, overhead, seconds):
    assert pacing.snapshot_interval(duration, age=age, overhead=overhead) == pytest.approx(seconds)


@pytest.mark.parametrize(("duration", "age", "seconds"), [(None, 0, 600), (2, 0, 120), (200, 5400, 2400)])
def test_the_fallback_assumes_an_hour_plus_twice_the_age(duration, age, seconds):
    assert pacing.fallback_interval(duration, age=age) == pytest.approx(seconds)


def steps_of_snapshots():
    """Train on a clock on which a step takes 10 s, and a copy takes 0.5 s on rank 0 and 1 s on rank 1."""
    now = 1e6 * dist.get_rank()
    step = 0
    snapshots = []
    saver.time = schedule.time = pacing.time = types.SimpleNamespace(monotonic=lambda: now, time=lambda: now)

    class SlowEntry:
        def state_dict(self):
            nonlocal now
            now += 0.5 * (1 + dist.get_rank())
            snapshots.append(step)
            return {}

        def load_state_dict(self, _state):
            pass

    with raylaunch.State({"weight": torch.zeros(1), "slow": SlowEntry()}) as state:
        for _ in state.steps(100):
            now += 10
            step += 1
            state._loop._saver._wait_for_vote()
    return [step for step in snapshots if 5 < step < 100]


def test_all_ranks_take_ever_rarer_snapshots_at_the_pace_of_the_slowest(cluster):
    first, second = cluster.run("ab", steps_of_snapshots)
    assert first == second
    intervals = [later - earlier for earlier, later in itertools.pairwise(first)]
    assert intervals == sorted(intervals)
    assert intervals[0] == 4
    assert intervals[-1] in (6, 7)
