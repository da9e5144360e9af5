"""A restarted set-up draws the same random numbers, and must open the same path."""

from __future__ import annotations

import contextlib
import os
import random
import signal

import numpy as np
import pytest
import torch

import raylaunch
from raylaunch._internal.core.coordinator.run import Run
from raylaunch._internal.core.rank import seeds
from raylaunch._internal.core.system.env import SEED
from raylaunch.integrations._calls import call_suffix, record_call
from raylaunch.state._run.run_link import RunLink
from tests.unit.state.loops import epochs_with_evaluation
from tests.unit.state.observations import error_of


@pytest.fixture
def one_run(cluster):
    cluster.coordinated_run = Run()
    return cluster


def train(*paths, dies=False):
    """Train in one path after another, and perhaps die in the second epoch of the last path."""

    def point(state):
        if dies and path == paths[-1] and state.step == 5:
            os.kill(os.getpid(), signal.SIGKILL)

    for path in paths:
        result = epochs_with_evaluation(point, path=path, overhead="every_step")
    return result


def draw():
    return random.random(), np.random.rand(), torch.rand(()).item()  # noqa: NPY002


def test_an_unseeded_set_up_is_repeated_after_a_lost_node(one_run, tmp_path):
    def set_up_and_train(path, *, dies=False):
        return draw(), train(tmp_path / path, dies=dies)

    without_state = one_run.run("ab", draw)
    expected = one_run.run("ab", set_up_and_train, "undisturbed")
    assert len({*without_state[0], *expected[0][0], *expected[1][0]}) == 9
    assert one_run.run("ab", set_up_and_train, "run", dies=True) == [None, None]
    one_run.lose("a")
    assert one_run.run("cb", set_up_and_train, "run") == expected


def test_the_seeds_of_a_preloaded_module_win(cluster):
    def draw_after_preload(rank_seed):
        seeds.seed_spare()
        for seed_generator in (random.seed, np.random.seed, torch.manual_seed):
            seed_generator(0)
        os.environ[SEED] = rank_seed
        seeds.seed_rank()
        return draw()

    assert cluster.run("a", draw_after_preload, "1-0") == cluster.run("a", draw_after_preload, "2-0")


def test_the_run_never_learns_the_password_of_a_path(one_run):
    one_run.run("a", lambda: RunLink("sftp://me:secret@host/run").open())
    assert [event.path for event in one_run.events] == ["sftp://me:***@host/run"]


def test_the_absolute_path_identifies_a_training(cluster, tmp_path):
    def first_step(directory, path):
        (tmp_path / directory).mkdir()
        os.chdir(tmp_path / directory)
        with contextlib.suppress(InterruptedError), raylaunch.State({}, path=path, overhead="every_step") as state:
            loaded_step = state.step
            for step in state.steps(9):
                if step == 3:
                    raise InterruptedError
        return loaded_step

    def sweep():
        return [first_step("one", "run"), first_step("two", "run"), first_step("three", "../one/run/")]

    assert cluster.run("a", sweep) == [[0, 0, 3]]


def test_a_complete_training_frees_its_snapshots_if_it_has_a_checkpoint(cluster, tmp_path):
    cluster.run("ab", train, tmp_path / "run", dies=True)
    expected = cluster.run("ab", train, tmp_path / "run")
    assert not any(node.parts() for node in cluster.nodes.values())
    assert cluster.run("ab", train, tmp_path / "run") == expected
    assert not any(node.parts() for node in cluster.nodes.values())
    cluster.run("ab", train, None)
    assert all(node.parts() for node in cluster.nodes.values())


def test_the_runs_id_is_a_stable_path(one_run, tmp_path):
    def train_under_run_id(*, dies=False):
        return train(tmp_path / raylaunch.get_context().run_id, dies=dies)

    expected = one_run.run("a", train, tmp_path / "undisturbed")
    one_run.run("a", train_under_run_id, dies=True)
    assert one_run.run("a", train_under_run_id) == expected
    (message,) = one_run.messages
    assert "continuing from" in message


def test_a_new_loop_replaces_the_interrupted_one_only_on_purpose(one_run, tmp_path):
    def gives_up():
        raylaunch.State.peek(tmp_path / "version_0")
        return train(tmp_path / "version_2")

    expected = one_run.run("a", train, tmp_path / "undisturbed")
    one_run.run("a", train, tmp_path / "version_0", dies=True)
    for _ in range(2):  # A program that wraps the error is restarted again.
        assert "version_0" in error_of(one_run.run("a", train, tmp_path / "version_1"))
    assert one_run.run("a", gives_up) == expected


def test_finished_phases_may_be_repeated_or_skipped(one_run, tmp_path):
    phases = [tmp_path / f"phase-{number}" for number in range(4)]
    expected = one_run.run("a", train, phases[0])
    assert one_run.run("a", train, phases[1], dies=True) == [None]
    assert one_run.run("a", train, *phases[:3], dies=True) == [None]
    assert one_run.run("a", train, *phases[2:]) == expected


@pytest.mark.parametrize("subdirectory", ["", "/fit"])
def test_a_caught_error_need_not_recur(one_run, tmp_path, subdirectory):
    def second_call(first_error):
        path = tmp_path / "run"
        record_call(path, error=first_error, has_trained=True)
        return train(f"{path}{subdirectory}{call_suffix(path)}", dies=first_error is not None)

    expected = one_run.run("a", train, tmp_path / "undisturbed")
    assert one_run.run("a", second_call, MemoryError()) == [None]
    assert one_run.run("a", second_call, None) == expected
