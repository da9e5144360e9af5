"""What State does when a rank runs out of GPU memory. tests/gpu has the test with a run and with torch's allocator."""

from __future__ import annotations

import os

import pytest
import torch

import raylaunch
from raylaunch._internal.core.protocol.events import StateAction
from raylaunch._internal.core.system import env
from raylaunch.state._saving import micro_batch_limit


def fill_gpu(*_):
    raise torch.OutOfMemoryError("CUDA out of memory")


def train(path, *, fits=99, size="auto", fails_in=None, batch=20, in_epochs=True, **options):
    """Return the weights, and the largest micro-batch."""
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1, dtype=torch.float64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    data = torch.randn(3 * batch, 3, dtype=torch.float64)
    sizes = [0]

    def reach(place):
        if place == fails_in:
            fill_gpu()

    def take_step(batches):
        if state.step:
            reach("beginning of a step")
        for samples, weight in batches:
            sizes.append(len(samples))
            if len(samples) > fits:
                fill_gpu()
            (model(samples).square().mean() * weight).backward()
        if fails_in == "evaluate":
            raylaunch.state.evaluate(data, fill_gpu, batch_size=4)
        reach("update")
        optimizer.step()
        optimizer.zero_grad()
        reach("validation")

    with raylaunch.State({"model": model, "optimizer": optimizer}, path=path, **options) as state:
        reach("set-up")
        steps = state.loader(data, batch, micro_batch_size=size, seed=0).steps()
        if in_epochs:
            for _ in state.epochs(2):
                for _, batches in steps:
                    take_step(batches)
        else:
            for _, batches in zip(state.steps(6), steps.endless(), strict=False):
                take_step(batches)
    return model.weight.tolist()[0], max(sizes)


def error_of(path, **arguments):
    with pytest.raises(torch.OutOfMemoryError, match="CUDA out of memory") as error:
        train(path, **arguments)
    return str(error.value)


def limits_in(path):
    return sorted(file.name for file in path.glob(".micro-batch-*"))


@pytest.mark.parametrize("in_epochs", [True, False])
def test_each_start_without_the_launcher_takes_half_until_a_step_fits(tmp_path, caplog, in_epochs):
    arguments = {"fits": 4, "in_epochs": in_epochs}
    for size, half in ((20, 10), (10, 5), (5, 3)):
        message = error_of(tmp_path / "run", **arguments)
        assert f"of {size} samples doesn't fit, so the next start on this path takes {half}" in message
    weights, size = train(tmp_path / "run", **arguments)
    assert size == 3
    assert weights == pytest.approx(train(tmp_path / "whole", in_epochs=in_epochs)[0], abs=1e-14)
    assert f"delete {tmp_path}/run/.micro-batch-*" in caplog.text


def test_a_number_wins_over_the_saved_size(tmp_path):
    error_of(tmp_path, fits=4)
    assert train(tmp_path, size=20)[1] == 20


def test_the_size_is_forgotten_if_no_size_fits(tmp_path):
    for _ in range(2):
        error_of(tmp_path, fits=0, batch=4)
    assert limits_in(tmp_path) == [".micro-batch-1", ".micro-batch-2"]
    assert "even a micro-batch of one sample" in error_of(tmp_path, fits=0, batch=4)
    assert train(tmp_path, batch=4)[1] == 4


def test_without_a_path_the_error_suggests_a_size():
    assert "so try 10" in error_of(None, fits=4)


@pytest.mark.parametrize("in_epochs", [True, False])
@pytest.mark.parametrize("place", ["set-up", "evaluate", "validation", "beginning of a step"])
def test_an_error_outside_a_step_halves_nothing(tmp_path, place, in_epochs):
    assert "a smaller micro-batch wouldn't help" in error_of(tmp_path, fails_in=place, in_epochs=in_epochs)
    assert limits_in(tmp_path) == []


def test_the_update_belongs_to_the_step(tmp_path):
    error_of(tmp_path, fails_in="update")
    assert limits_in(tmp_path) == [".micro-batch-10"]


@pytest.mark.parametrize(("size", "has_remedy"), [(None, True), (8, True), (1, False)])
def test_the_error_of_a_fixed_size_names_the_remedy(tmp_path, size, has_remedy):
    assert ('micro_batch_size to state.loader, or "auto"' in error_of(tmp_path, size=size, fits=0)) == has_remedy
    assert limits_in(tmp_path) == []


def iterate(state):
    loader = state.loader(range(8), 4, micro_batch_size="auto")
    return [list(loader) for _ in state.epochs(1)]


def give_the_second_loader_its_own_size(state):
    state.loader(range(8), 4)
    state.loader(range(8), 4, micro_batch_size="auto")


@pytest.mark.parametrize(
    ("use", "advice"),
    [
        (iterate, r"loader\.steps"),
        (lambda state: state.loader(range(8), 4, micro_batch_size="auto").endless(), r"loader\.steps"),
        (give_the_second_loader_its_own_size, "the first loader"),
    ],
)
def test_a_loader_that_could_not_be_halved_is_refused(use, advice):
    with pytest.raises(raylaunch.StateError, match=advice), raylaunch.State({}) as state:
        use(state)


def test_a_state_that_could_not_see_the_error_is_refused():
    state = raylaunch.State({})
    state.loader(range(8), 4, micro_batch_size="auto")
    with pytest.raises(raylaunch.StateError, match="`with` block"):
        next(state.steps(1))


def in_a_run(function, *args, limit=None, **arguments):
    micro_batch_limit._RESTART_SECONDS = 0
    os.environ.update({} if limit is None else {env.MICRO_BATCH_LIMIT: str(limit)})
    return function(*args, **arguments)


def test_any_rank_tells_the_run_its_size_and_a_later_job_keeps_the_limit_at_another_size(cluster, tmp_path):
    def fail_on_rank_1():
        try:
            train(tmp_path / "run", fits=4 if torch.distributed.get_rank() == 1 else 99)
        finally:
            os._exit(1)

    cluster.run("ab", in_a_run, fail_on_rank_1)
    assert [event.micro_batch_size for event in cluster.events if event.action is StateAction.OUT_OF_GPU_MEMORY] == [10]
    assert cluster.run("a", train, tmp_path / "run", agents=False)[0][1] == 5


def test_the_start_after_a_halving_still_refuses_a_mistake_of_the_first_steps(cluster):
    def forget_the_optimizer(fits):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.Adam(model.parameters())
        with raylaunch.State({"model": model}) as state:
            steps = state.loader(torch.ones(64, 1), 4, micro_batch_size="auto").steps().endless()
            for _ in state.steps(8):
                for batch, weight in next(steps):
                    if len(batch) > fits:
                        fill_gpu()
                    (model(batch).mean() * weight).backward()
                optimizer.step()
                optimizer.zero_grad()

    assert isinstance(cluster.run("a", in_a_run, forget_the_optimizer, 2)[0], torch.OutOfMemoryError)
    assert isinstance(cluster.run("a", in_a_run, forget_the_optimizer, 2, limit=2)[0], raylaunch.StateError)
