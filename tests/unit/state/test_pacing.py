"""Saves become rarer while a generation doesn't fail, and mirrors leave most of the network to the program."""

from __future__ import annotations

import itertools
import math
import types

import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch._client import wait_until
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._saving import checkpointer, pacing, restorer, schedule, snapshotter, staging
from raylaunch.state._saving.snapshots import memory
from tests.helpers.trainings import die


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
    clock = types.SimpleNamespace(monotonic=lambda: now, time=lambda: now)
    restorer.time = snapshotter.time = checkpointer.time = schedule.time = pacing.time = clock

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
            state._loop._saver._snapshotter.wait()
    return [step for step in snapshots if 5 < step < 100]


def test_all_ranks_take_ever_rarer_snapshots_at_the_pace_of_the_slowest(cluster):
    first, second = cluster.run("ab", steps_of_snapshots)
    assert first == second
    intervals = [later - earlier for earlier, later in itertools.pairwise(first)]
    assert intervals == sorted(intervals)
    assert intervals[0] == 4
    assert intervals[-1] in (6, 7)


def train_on_a_slow_network(mirror_seconds, *, last_step=None, **options):
    """Train on a clock on which a step takes 10 s, and the mirrors take the given times, of which the last repeats.

    Return the steps of the mirrors, and for the step of each checkpoint whether it was copied in the background.
    """
    now = 0
    mirror_ends_at = 0
    mirrors = []
    checkpoints = {}
    durations = itertools.chain(mirror_seconds, itertools.repeat(mirror_seconds[-1]))
    clock = types.SimpleNamespace(monotonic=lambda: now, time=lambda: now)
    restorer.time = snapshotter.time = checkpointer.time = schedule.time = pacing.time = memory.time = clock
    receive = PeerGroup.receive
    copy_to_host = staging.StagingMemory.copy

    def slow_receive(peers, tensor, rank, tag=0):
        nonlocal mirror_ends_at
        if tag == memory._BODY_TAG:
            mirrors.append(state.step)
            mirror_ends_at = now + next(durations)
            wait_until(lambda: now >= mirror_ends_at)
        return receive(peers, tensor, rank, tag)

    def observe_copy(host, chunks, *, snapshot):
        checkpoints[state.step] = bool(snapshot)
        return copy_to_host(host, chunks, snapshot=snapshot)

    def threads_are_idle():
        saver = state._loop._saver
        is_voting = saver._snapshotter.vote.is_running() and now >= mirror_ends_at
        return not is_voting and not saver.checkpointer.writer.is_running()

    PeerGroup.receive = slow_receive
    staging.StagingMemory.copy = observe_copy
    state = raylaunch.State({}, per_rank={"count": torch.zeros(1)}, **options)
    steps = state.steps(99)
    for step in itertools.islice(steps, 60):
        state["count"] += 1
        wait_until(threads_are_idle)
        for _ in range(2):
            now += 5
            wait_until(threads_are_idle)
        if step == last_step:
            dist.barrier()
            die()
    now = math.inf
    return mirrors, checkpoints


@pytest.mark.parametrize(
    ("mirror_seconds", "steps"),
    [
        pytest.param([5], [0, 3, 6, 9], id="shorter than a step"),
        pytest.param([30], [0, 15, 30, 45], id="longer than a step"),
        pytest.param([10, 30], [0, 5, 20, 35], id="a growing state"),
        pytest.param([10, 10, 200, 10], [0, 5, 10, 34], id="an outage"),
    ],
)
def test_mirrors_take_a_fifth_of_the_time(cluster, mirror_seconds, steps):
    for mirrors, _ in cluster.run("ab", train_on_a_slow_network, mirror_seconds):
        assert mirrors[:4] == steps


def test_frequent_checkpoints_are_copied_in_the_background_and_add_no_mirrors(cluster, tmp_path):
    options = {"path": tmp_path / "run", "save_interval_seconds": 20}
    for mirrors, checkpoints in cluster.run("ab", train_on_a_slow_network, [30], **options):
        assert mirrors == [0, 15, 30, 45]
        assert len(checkpoints) > 20
        assert all(checkpoints.values())


def test_a_checkpoint_waits_only_two_minutes_for_a_mirror(cluster, tmp_path):
    options = {"path": tmp_path / "run", "save_interval_seconds": 100}
    for _, checkpoints in cluster.run("ab", train_on_a_slow_network, [1000], **options):
        assert list(checkpoints) == [22, 44]


@pytest.mark.parametrize(("lost_node", "step"), [("", 23), ("b", 15)])
def test_a_snapshot_without_a_mirror_does_not_replace_the_mirrored_snapshot(cluster, tmp_path, lost_node, step):
    """The last mirror is that of step 15, and the checkpoints of steps 19 and 23 fall into the pause."""
    path = tmp_path / "run"

    def load():
        state = raylaunch.State({}, per_rank={"count": torch.zeros(1)}, path=path)
        return state.step, state["count"].item()

    cluster.run("ab", train_on_a_slow_network, [30], last_step=24, path=path, save_interval_seconds=40)
    path.rename(tmp_path / "hidden")
    cluster.lose(lost_node)
    assert cluster.run("ab", load) == [(step, step)] * 2
