"""`check_resume` finds each pattern that State cannot see, from the tables in how-to/state.md and testing.md.

The pattern with cuDNN needs a GPU. The two programs with a caught exception raise it themselves after the restart,
because `check_resume` raises none.
"""

from __future__ import annotations

import contextlib
import itertools
import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import raylaunch
from raylaunch.testing import check_resume
from tests.unit.state.rehearsals import Average, Regression


def best_loss_in_a_variable(training):
    best = math.inf
    with raylaunch.State(training.entries) as state:
        for step in state.steps(8):
            best = min(best, training.step() + 100 * step)
    return best


def own_generator(training):
    generator = np.random.default_rng(0)
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            training.step(training.data[generator.integers(64, size=8)])


def prefetched_batch(training):
    batch = torch.randn(8, 4)
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            training.step(batch)
            batch = torch.randn(8, 4)


def hidden_state(training):
    hidden = torch.zeros(8, 4)
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            hidden = hidden / 2 + torch.randn(8, 4)
            training.step(hidden)


def own_average(training):
    average = Average(training.module[0].weight)
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            training.step()
            average.update(training.module[0].weight)


def average_created_in_the_loop(training):
    average = None
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            training.step()
            average = average or Average(training.module[0].weight)
            average.update(training.module[0].weight)


def generator_of_batches(training):
    batches = (batch for batch in training.data.split(8))
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            training.step(next(batches))


def loader_with_its_own_sampler(training):
    batches = iter(DataLoader(training.data, batch_size=8, sampler=range(64)))
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            training.step(next(batches))


def plain_loader_beside_the_loader_of_state(training):
    others = iter(DataLoader(training.data, batch_size=8))
    with raylaunch.State(training.entries) as state:
        batches = state.loader(training.data, global_batch_size=8).endless()
        for _ in state.steps(8):
            training.step(next(batches) + next(others))


def plain_loader_beside_an_entry_in_per_rank(training):
    batches = iter(DataLoader(training.data, batch_size=8))
    with raylaunch.State(training.entries, per_rank={"losses": []}) as state:
        for _ in state.steps(8):
            state["losses"].append(training.step(next(batches)))


def prefetching_wrapper(training):
    with raylaunch.State(training.entries) as state:
        batches = state.loader(training.data, global_batch_size=8).endless()
        prefetched = (batch for batch, _following in itertools.pairwise(batches))
        for _ in state.steps(8):
            training.step(next(prefetched))


def islice_of_the_loader(training):
    with raylaunch.State(training.entries) as state:
        loader = state.loader(training.data, global_batch_size=8)
        for _ in state.epochs(2):
            for _, batch in itertools.islice(loader, 4):
                training.step(batch)


def enumerated_loader(training):
    with raylaunch.State(training.entries) as state:
        loader = state.loader(training.data, global_batch_size=16)
        for _ in state.epochs(2):
            for count, (_, batch) in enumerate(loader):
                training.step(batch, scale=1 / (count + 1))


def buffer_that_is_not_persistent(training):
    training.module.register_buffer("center", torch.zeros(4), persistent=False)
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            batch = torch.randn(8, 4)
            training.module.center.lerp_(batch.mean(dim=0), 0.5)
            training.step(batch - training.module.center)


def communication_hook_with_a_memory(training):
    def round_with_feedback(errors, bucket):
        exact = bucket.buffer() + errors.get(bucket.index(), 0)
        errors[bucket.index()] = exact - exact.round()
        future = torch.futures.Future()
        future.set_result(exact.round())
        return future

    training.model.register_comm_hook({}, round_with_feedback)
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            training.step()


def mode_that_is_set_once(_training):
    training = Regression(nn.Dropout())
    with raylaunch.State(training.entries) as state:
        for step in state.steps(8):
            if step == 2:
                training.model.eval()
            training.step()


class ScaledData(Dataset):
    def __init__(self, data):
        self.data = data
        self.scale = 1

    def __len__(self):
        return len(self.data)

    def __getitem__(self, index):
        return self.data[index] * self.scale


def attribute_of_a_dataset_that_is_set_once(training):
    dataset = ScaledData(training.data)
    with raylaunch.State(training.entries) as state:
        loader = state.loader(dataset, global_batch_size=32)
        for epoch in state.epochs(4):
            if epoch == 1:
                dataset.scale = 0.5
            for _, batch in loader:
                training.step(batch)


def tensors_tied_in_the_loop(training):
    tensors = {"first": torch.zeros(4), "second": torch.zeros(4)}
    with raylaunch.State({**training.entries, "tensors": tensors}) as state:
        for step in state.steps(8):
            if step == 2:
                tensors["second"].data = tensors["first"].data
            tensors["first"] += training.step()


def evaluation_with_persistent_workers(training):
    evaluation = DataLoader(training.data, batch_size=64, num_workers=1, persistent_workers=True)
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            list(evaluation)
            training.step()


def step_that_fails_after_a_restart(training):
    if raylaunch.get_context().restart_count:
        raise OSError("the storage is still away")
    return training.step()


def break_after_a_caught_exception(training):
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(8):
            try:
                step_that_fails_after_a_restart(training)
            except OSError:
                break


def comprehension_with_a_caught_exception(training):
    with raylaunch.State(training.entries) as state, contextlib.suppress(OSError):
        sum(step_that_fails_after_a_restart(training) for _ in state.steps(8))


def else_clause(training):
    with raylaunch.State(training.entries) as state:
        for step in state.steps(8):
            training.step()
            if step == 4:
                break
        else:
            return "no early stop"
    return "early stop"


#: One program for each row of the table in how-to/state.md, in the order of the rows.
COMMON = [
    best_loss_in_a_variable,
    own_generator,
    prefetched_batch,
    own_average,
    generator_of_batches,
    enumerated_loader,
]
RARE = [
    hidden_state,
    average_created_in_the_loop,
    plain_loader_beside_the_loader_of_state,
    plain_loader_beside_an_entry_in_per_rank,
    prefetching_wrapper,
    islice_of_the_loader,
    buffer_that_is_not_persistent,
    communication_hook_with_a_memory,
    mode_that_is_set_once,
    attribute_of_a_dataset_that_is_set_once,
    tensors_tied_in_the_loop,
    evaluation_with_persistent_workers,
    break_after_a_caught_exception,
    comprehension_with_a_caught_exception,
    else_clause,
]


@pytest.mark.usefixtures("forked_rehearsals")
@pytest.mark.parametrize("program", [*COMMON, *(pytest.param(program, marks=pytest.mark.nightly) for program in RARE)])
def test_the_pattern_is_found(program):
    """Step 5 is the last step of the loop with an else clause."""
    with pytest.raises(AssertionError, match="has changed the training"):
        check_resume(lambda: program(Regression()), num_workers=1, kill_at=5)


@pytest.mark.nightly
@pytest.mark.usefixtures("forked_rehearsals")
def test_a_pattern_that_state_refuses_fails_the_check():
    with pytest.raises(raylaunch.RunFailedError, match="a DataLoader whose position is in no entry"):
        check_resume(lambda: loader_with_its_own_sampler(Regression()), num_workers=1, kill_at=5)
