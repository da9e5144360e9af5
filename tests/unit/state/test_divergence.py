"""A NaN fails the training, and a restart after an exception writes the last good state as a checkpoint."""

from __future__ import annotations

import math
import shutil
import threading
import time

import pytest
import torch
import torch.distributed as dist
from torch import nn

import raylaunch
from raylaunch._internal.core.coordinator.repeated_errors import ErrorHistory
from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.failures.endings import Failure
from raylaunch._internal.failures.errors import NotFiniteError
from raylaunch.state._entries.tensors import local_shard
from raylaunch.state._saving.checkpoints.storage import CheckpointStore
from tests.helpers.trainings import AppState, train
from tests.unit.state.observations import error_of, steps_in


def diverges_at(bad_step):
    """Return a `during` function that puts a NaN into rank 1's weights."""

    def during(step, model):
        if (step, dist.get_rank()) == (bad_step, 1):
            local_shard(model[0].weight.data).fill_(math.nan)

    return during


def divergence_of(outcomes):
    errors = [outcome for outcome in outcomes if outcome is not None]
    assert errors
    assert all(isinstance(error, NotFiniteError) for error in errors), outcomes
    return errors[0]


@pytest.mark.nightly
def test_a_nan_in_one_shard_is_undone_or_leaves_a_finite_checkpoint(cluster, tmp_path):
    path = tmp_path / "run"
    history = ErrorHistory()
    has_returned = []
    for generation in (1, 2):
        error = divergence_of(cluster.run("ab", train, "fsdp", during=diverges_at(3), path=path))
        assert "model.0.weight has NaN or infinity after 4 steps" in str(error)
        history.record_suspect_steps(cluster.events[-1])
        failure = Failure(ending_of(error), generation=generation)
        has_returned.append(history.record(failure, next_generation=generation + 1))
        cluster.follows_exception = history.has_unresolved_exception
    assert has_returned == [False, True]
    assert history.last_suspect_step == 3

    cluster.lose("ab")
    resumed, _ = cluster.run("ab", train, "fsdp", path=path)
    undisturbed, _ = cluster.run("ab", train, "fsdp", agents=False)
    assert min(resumed.samples) == 3
    assert resumed.weights == undisturbed.weights


def test_a_nan_that_returns_is_found_in_its_own_step(cluster):
    for cluster.last_suspect_step, steps in ((None, "8 steps, from step 0"), (7, "4 steps, from step 3")):
        assert steps in str(
            divergence_of(cluster.run("ab", train, "fsdp", during=diverges_at(3), overhead="no_regular_snapshots"))
        )


@pytest.mark.parametrize("bad_step", [0, 3, 7], ids=["full check", "spot check", "last step"])
def test_a_nan_in_one_replica_is_a_divergence_and_not_a_mismatch(cluster, bad_step):
    def train_replicas():
        weight = nn.Parameter(torch.ones(2))
        state = raylaunch.State({"weight": weight}, overhead="every_step")
        for step in state.steps(8):
            if (step, dist.get_rank()) == (bad_step, 1):  # Rank 0 copies this tensor into the snapshots.
                weight.data.fill_(math.nan)

    divergence_of(cluster.run("aa", train_replicas))


def test_a_restart_writes_no_checkpoint_twice_and_none_without_an_exception(cluster, tmp_path):
    def has_typo(step, _model):
        if step == 3:
            raise NameError

    counts = []
    for cluster.follows_exception in (False, False, True, True):
        cluster.run("a", train, "plain", during=has_typo, path=tmp_path / "run")
        counts.append(len(list(tmp_path.glob("run/step-*"))))
    assert counts == [0, 0, 1, 1]


def test_after_a_transient_error_training_goes_on_while_the_loaded_step_is_written(cluster, tmp_path):
    path = tmp_path / "run"

    def loses_a_file(step, _model):
        if step == 3:
            raise OSError

    def train_with_slow_storage():
        has_trained = threading.Event()
        write = CheckpointStore.write

        def slow_write(*arguments):
            assert has_trained.wait(60)
            write(*arguments)

        CheckpointStore.write = slow_write
        return train("fsdp", during=lambda step, _: step == 6 and has_trained.set(), path=path)

    cluster.run("ab", train, "fsdp", during=loses_a_file, path=path)
    cluster.follows_exception = True
    cluster.may_save_in_background = True
    restarted, _ = cluster.run("ab", train_with_slow_storage)
    assert steps_in(path) == [3, 8]

    shutil.rmtree(max(path.glob("step-*")))
    resumed, _ = cluster.run("ab", train, "fsdp", path=path, agents=False)
    assert min(resumed.samples) == 3
    assert resumed.weights == restarted.weights


def test_the_checkpoint_is_written_even_if_the_restart_never_reaches_its_loop(cluster, tmp_path):
    def evaluates_after_loading():
        with raylaunch.State({"count": 0}, path=tmp_path / "run", overhead="every_step") as state:
            if state.step > 0:
                raise NameError
            for step in state.steps(8):
                if step == 3:
                    raise NameError

    for cluster.follows_exception in (False, True):
        cluster.run("a", evaluates_after_loading)
    assert raylaunch.State.peek(tmp_path / "run").step == 3


@pytest.mark.parametrize("value", [math.nan, math.inf])
@pytest.mark.parametrize("has_path", [False, True])
def test_a_plain_process_does_not_finish_with_a_diverged_optimizer(tmp_path, has_path, value):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    state = raylaunch.State({"model": model, "optimizer": optimizer}, path=tmp_path if has_path else None)
    steps = state.steps(1)
    next(steps)
    optimizer.state[model.weight]["momentum_buffer"] = torch.full((1, 1), value)
    with pytest.raises(NotFiniteError, match="momentum_buffer"):
        next(steps)


def test_a_nan_is_found_in_a_module_inside_another_object():
    model = nn.Linear(1, 1)
    steps = raylaunch.State({"app": AppState(model)}).steps(1)
    next(steps)
    model.weight.data.fill_(math.nan)
    with pytest.raises(NotFiniteError, match=r"app\.model\.weight"):
        next(steps)


def test_a_background_checkpoint_finds_the_nan_without_snapshots(tmp_path):
    weight = nn.Parameter(torch.ones(1))
    state = raylaunch.State({"weight": weight}, path=tmp_path, save_interval_seconds=0)

    def train_forever():
        for _ in state.steps(10**9):
            weight.data.fill_(math.nan)
            time.sleep(0.01)

    with pytest.raises(NotFiniteError):
        train_forever()


def test_skipped_steps_and_deliberate_infinities_are_not_failures(tmp_path):
    def train_masked(total, *, mask_value=-math.inf):
        model = nn.Linear(2, 1)
        model.register_buffer("minimum", torch.tensor(math.inf))
        model.transitions = nn.Parameter(torch.zeros(2))
        optimizer = torch.optim.Adam(model.parameters())
        scaler = torch.amp.GradScaler("cpu")
        entries = {"model": model, "optimizer": optimizer, "scaler": scaler, "best_loss": torch.tensor(math.inf)}
        with raylaunch.State(entries, path=tmp_path) as state:
            if state.step == 0:
                model.transitions.data[0] = -math.inf
            for step in state.steps(total):
                loss = model(torch.full((2,), math.inf if step == 1 else 1.0)).sum()
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                model.transitions.data[0] = mask_value
        return state.step

    assert [train_masked(total) for total in (2, 2, 3)] == [2, 2, 3]
    with pytest.raises(NotFiniteError, match="transitions"):
        train_masked(4, mask_value=math.nan)


@pytest.mark.parametrize(
    ("bad_step", "ranks"),
    [
        pytest.param(0, "ab", id="full check"),
        pytest.param(2, "aa", id="spot check"),
        pytest.param(2, "aabb", id="pipeline", marks=pytest.mark.nightly),
    ],
)
def test_the_error_about_one_differing_bit_names_a_way_to_accept_it(cluster, tmp_path, bad_step, ranks):
    def train_replicas(**options):
        weight = nn.Parameter(torch.ones(1))
        options |= {"path": tmp_path / "run", "overhead": "every_step", "pipeline_stage": dist.get_rank() // 2}
        for step in raylaunch.State({"weight": weight}, **options).steps(5):
            weight.data *= 2
            if (step, dist.get_rank()) == (bad_step, 1):
                weight.data.view(torch.int32).add_(1)
        return weight.item()

    assert "check_replicas=False" in error_of(cluster.run(ranks, train_replicas))
    cluster.lose("".join(set(ranks)))
    trained = cluster.run(ranks, train_replicas, check_replicas=False)
    assert trained[0] != trained[1]
    loaded = cluster.run(ranks, train_replicas, check_replicas=False)
    assert loaded[0] == loaded[1] == pytest.approx(32)
