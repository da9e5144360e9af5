"""What State's errors advise removes them, also with the checkpoints that the failed run has left."""

from __future__ import annotations

import multiprocessing
import os
import re
import time

import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch.state._saving.checkpoints import path_checks, storage
from tests.unit.state.observations import error_of


def counts(path, total, entries=(), per_rank=(), during=lambda *_: None):
    """Return the step at which it has begun."""
    with raylaunch.State({"weight": torch.ones(2), **dict(entries)}, per_rank=dict(per_rank), path=path) as state:
        began = state.step
        for step in state.steps(total):
            during(step, state)
    return began


@pytest.mark.nightly
def test_an_entry_that_differs_is_moved_to_per_rank(cluster, tmp_path):
    def differs(step, state):
        state["seen"].data += dist.get_rank()

    seen = {"seen": torch.zeros(1, requires_grad=True)}
    said = error_of(cluster.run("aa", counts, tmp_path / "run", 3, seen, during=differs))
    advised = {re.findall(r"move the entry to (\w+)", said)[0]: seen}
    assert cluster.run("aa", counts, tmp_path / "run", 3, during=differs, agents=False, **advised) == [0, 0]


def test_a_saved_entry_that_is_moved_needs_another_path(tmp_path):
    counts(tmp_path / "run", 2, {"seen": 0})
    with pytest.raises(raylaunch.StateError, match="another path"):
        counts(tmp_path / "run", 3, per_rank={"seen": 0})
    assert counts(tmp_path / "another", 3, per_rank={"seen": 0}) == 0


def test_per_rank_entries_continue_with_the_advised_number_of_ranks(cluster, tmp_path):
    cluster.run("aa", counts, tmp_path / "run", 2, per_rank={"position": 0}, agents=False)
    said = error_of(cluster.run("a", counts, tmp_path / "run", 3, per_rank={"position": 0}, agents=False))
    size = int(re.findall(r"Continue with (\d+) ranks", said)[0])
    assert cluster.run("a" * size, counts, tmp_path / "run", 3, per_rank={"position": 0}, agents=False) == [2, 2]


def test_ranks_with_different_folders_need_a_shared_one(cluster, tmp_path):
    def in_its_own_folder(path):
        path_checks.VISIBLE_SECONDS = 0.1
        os.makedirs(own := tmp_path / str(dist.get_rank()), exist_ok=True)
        os.chdir(own)
        return counts(path, 2)

    assert "shared storage" in error_of(cluster.run("aa", in_its_own_folder, "run", agents=False))
    assert [cluster.run("aa", in_its_own_folder, "../run", agents=False) for _ in range(2)] == [[0, 0], [2, 2]]


@pytest.mark.nightly
def test_a_slow_checkpoint_is_compared_with_the_time_of_a_stop(cluster, tmp_path):
    def saves_slowly(path, limit, step_seconds):
        os.environ["RAYLAUNCH_STOP_SECONDS"] = limit
        multiprocessing.parent_process = lambda: None  # Otherwise `between_steps` takes this fork for a loader.

        def during(step, state):
            time.sleep(step_seconds)
            if step == 3 and path is not None:
                state.save()

        write = storage.CheckpointStore.write

        def slow_write(*arguments):
            time.sleep(1)
            write(*arguments)

        storage.CheckpointStore.write = slow_write
        counts(path, 6, during=during)

    def advised_limits():
        return re.findall(r"timeouts.save=(\d+)", " ".join(cluster.messages))

    assert cluster.run("aa", saves_slowly, tmp_path / "warned", "1", 0) == [None, None]
    (limit,) = advised_limits()
    assert cluster.run("aa", saves_slowly, tmp_path / "advised", limit, 0) == [None, None]
    assert not advised_limits()

    # Without a path, a stop has nothing to save, however slow the steps are.
    assert cluster.run("a", saves_slowly, None, "0.01", 0.02) == [None]
    assert not advised_limits()
