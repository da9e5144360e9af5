"""The ordinary training loops resume exactly. These tests need only one process.

A failure is an exception at a chosen point of the program, after which a new State continues from the path. A call of
`save` in each step replaces the snapshots of a run. test_loops_on_ranks.py kills real ranks.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import os
import random
import sys
import threading

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Subset, get_worker_info

import raylaunch
from raylaunch import StateError
from raylaunch._internal.workers.function_rank import run_function
from tests.helpers.tiers import mostly_nightly
from tests.helpers.trainings import InjectedError
from tests.unit.state.loops import IGNORE_LOOP_WARNINGS, LOOPS, Noisy, epochs_with_evaluation
from tests.unit.state.observations import said

pytestmark = IGNORE_LOOP_WARNINGS


def fails_at(number):
    """Return a function for the points of a loop, which raises an error at the point with this number."""
    points = itertools.count()

    def point(state):
        if next(points) == number:
            raise InjectedError
        if state is not None:
            state.save()

    return point


@pytest.mark.slow
@pytest.mark.parametrize("loop", mostly_nightly(LOOPS), ids=lambda loop: loop.__name__)
def test_a_loop_that_fails_again_and_again_equals_the_undisturbed_one(tmp_path, caplog, loop):
    """Each attempt fails at another distance from its start, until an attempt reaches the end."""
    expected = loop(lambda _: None, path=tmp_path / "undisturbed")
    for number in itertools.cycle(range(8)):
        with contextlib.suppress(InjectedError):
            assert loop(fails_at(number), path=tmp_path / "disturbed") == expected
            break
    assert all("already complete" in message or "save()" in message for message in said(caplog))


@pytest.mark.slow
def test_a_complete_loop_is_skipped_with_a_message_unless_its_total_has_changed(tmp_path, caplog):
    def run(path, epochs):
        return epochs_with_evaluation(lambda _: None, path=tmp_path / path, epochs=epochs)

    assert run("extended", 2) == run("extended", 2)
    assert len(said(caplog)) == 1
    assert run("extended", 3) == run("undisturbed", 3)


@pytest.mark.slow
@pytest.mark.parametrize("breaks", ["before the step", "after the step"])
def test_a_training_continues_exactly_after_a_break_and_a_new_total(tmp_path, breaks):
    def run(path, total, stop=None):
        weight = nn.Parameter(torch.zeros(()))
        optimizer = torch.optim.SGD([weight], lr=1.0)
        with raylaunch.State({"weight": weight, "optimizer": optimizer}, path=tmp_path / path) as state:
            for step, batch in zip(state.steps(total), state.loader(range(9), 1).endless(), strict=False):
                if step == stop and breaks == "before the step":
                    break
                weight.grad = batch.sum() * (step + 1.0)
                optimizer.step()
                if step == stop:
                    break
        return state.step, weight.item()

    assert run("stopped", 5, stop=2) == run("stopped", 5)
    assert run("stopped", 6) == run("undisturbed", 6)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["close", "save"])
def test_an_early_stop_in_a_shortened_epoch_is_final_and_can_be_extended(tmp_path, ending):
    def run(path, total, *, stops):
        weight = nn.Parameter(torch.zeros(()))
        optimizer = torch.optim.SGD([weight], lr=1.0)
        state = raylaunch.State({"weight": weight, "optimizer": optimizer, "steps": []}, path=tmp_path / path)
        loader = state.loader(range(9), 1)
        for epoch in state.epochs(total):
            iter(loader)  # tqdm.auto does this.
            for index, batch in loader:
                weight.grad = batch.sum().float()
                optimizer.step()
                if index == 2:
                    break
            state["steps"].append(state.step)
            if stops and epoch == 0:
                break
        getattr(state, ending)()
        return state["steps"], weight.item()

    assert run("stopped", 2, stops=True) == run("stopped", 2, stops=False)
    assert run("stopped", 3, stops=False) == run("undisturbed", 3, stops=False)
    assert run("stopped", 3, stops=False)[0] == [3, 6, 9]


def saved_step(path) -> int:
    with raylaunch.State({}, path=path) as state:
        return state.step


def test_a_loop_that_ends_by_itself_is_saved_without_close(tmp_path):
    assert list(raylaunch.State({}, path=tmp_path).steps(3)) == [0, 1, 2]
    assert saved_step(tmp_path) == 3


def test_a_break_without_close_costs_only_repeated_steps(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("raylaunch._context._context", raylaunch.Context())  # A rank's context outlives its States.

    def train():
        torch.manual_seed(0)
        state = raylaunch.State({"sum": 0.0}, path=tmp_path)
        first_step = state.step
        for step in state.steps(9):
            state["sum"] += torch.rand(()).item()
            if step == 2:
                state.save()
            if step == 5:
                break
        return first_step, state["sum"]

    _, result = train()
    assert train() == (3, result)
    gc.collect()
    assert caplog.text.count("state.close()") == 2


@pytest.mark.parametrize("has_handler", [False, True], ids=["uncaught", "handled with an exit"])
def test_a_failed_function_gets_no_advice_about_break(tmp_path, caplog, monkeypatch, has_handler):
    def train():
        state = raylaunch.State({"number": 0}, path=tmp_path)
        for _ in state.steps(9):
            raise InjectedError

    def train_and_exit():
        try:
            train()
        except InjectedError:
            sys.exit(1)

    monkeypatch.setattr(sys, "last_type", None, raising=False)  # This restores the name after the test.
    del sys.last_type
    run_function(train_and_exit if has_handler else train, no_restart_on=(), dumps=lambda _: b"")
    gc.collect()
    assert "close()" not in caplog.text


@pytest.mark.slow
def test_a_failed_script_gets_no_advice_about_break(tmp_path, python):
    script = """
import sys, raylaunch

def main():
    state = raylaunch.State({"number": 0}, path=sys.argv[1])
    for _ in state.steps(9):
        raise KeyError

main()
"""
    _, errors = python(script, str(tmp_path)).communicate()
    assert "KeyError" in errors
    assert "close()" not in errors


def test_data_that_runs_out_is_saved_by_close_and_reported_without(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("raylaunch._context._context", raylaunch.Context())  # A rank's context outlives its States.
    state = raylaunch.State({}, path=tmp_path)
    assert len(list(zip(state.steps(9), range(5), strict=False))) == 5
    del state
    gc.collect()
    assert "close()" in said(caplog)[0]
    assert saved_step(tmp_path) == 0

    state = raylaunch.State({}, path=tmp_path)
    assert len(list(zip(state.steps(9), range(5), strict=False))) == 5
    state.close()
    assert saved_step(tmp_path) == 5


@pytest.mark.parametrize("method", ["close", "save"])
def test_half_a_step_is_not_saved_from_a_finally_clause(tmp_path, method):
    def run():
        with raylaunch.State({}, path=tmp_path) as state:
            try:
                for step in state.steps(9):
                    if step == 2:
                        raise InjectedError
            finally:
                getattr(state, method)()

    with pytest.raises(InjectedError):
        run()
    assert saved_step(tmp_path) == 0


def test_save_writes_at_the_end_of_the_step_and_after_the_loop(tmp_path):
    with raylaunch.State({}, path=tmp_path, keep=9) as state:
        for step in state.steps(5):
            if step == 1:
                state.save()
            if step == 2:
                assert [folder.name.split("-")[1] for folder in tmp_path.glob("step-*")] == ["000000002"]
        state["accuracy"] = 0.9
        state.save()
    with raylaunch.State({}, path=tmp_path) as state:
        assert state["accuracy"] == 0.9


def test_persistent_workers_are_replaced_only_when_the_subset_changes():
    subset = Subset(range(99), [0, 1])
    seen = []
    with raylaunch.State({}) as state:
        options = {"num_workers": 1, "persistent_workers": True, "collate_fn": lambda rows: (sorted(rows), os.getpid())}
        loader = state.loader(subset, global_batch_size=2, **options)
        for epoch in state.epochs(3):
            subset.indices[:] = [5, 6] if epoch else [0, 1]
            seen += [batch for _, batch in loader]
    rows, workers = zip(*seen, strict=True)
    assert rows == ([0, 1], [5, 6], [5, 6])
    assert workers[0] != workers[1] == workers[2]


def test_close_ends_the_threads_and_the_workers(tmp_path):
    import multiprocessing

    from tests.helpers.harness import eventually

    threads = set(threading.enumerate())
    children = set(multiprocessing.active_children())
    with raylaunch.State({}, path=tmp_path) as state:
        batches = state.loader(range(9), 1, num_workers=1).endless()
        for _ in state.steps(2):
            next(batches)
    eventually(lambda: set(threading.enumerate()) <= threads, "the threads end")
    eventually(lambda: set(multiprocessing.active_children()) <= children, "the worker ends")


# -- the loader ------------------------------------------------------------------------------------------------------


def batches_of(dataset, **options):
    with raylaunch.State({}) as state:
        loader = state.loader(dataset, 3, **options)
        return [batch for _ in state.epochs(2) for _, batch in loader]


def test_augmentation_differs_by_batch_but_not_by_the_number_of_workers():
    expected = torch.cat(batches_of(Noisy(9)))
    assert len(expected[:, 1:].unique()) == 18 * 3
    assert torch.equal(torch.cat(batches_of(Noisy(9), num_workers=2, persistent_workers=True)), expected)


def test_the_loader_leaves_the_generators_of_the_training_alone():
    def draws(*, loads):
        for seed in (random.seed, np.random.seed, torch.manual_seed):
            seed(0)
        if loads:
            batches_of(Noisy(9))
        return random.random(), np.random.rand(), torch.rand(1).item()  # noqa: NPY002

    assert draws(loads=True) == draws(loads=False)


class Batched:
    offset = 0

    def __len__(self):
        return 3

    def __getitems__(self, indices):
        return [index + self.offset for index in indices]


def set_offset(_worker):
    get_worker_info().dataset.offset += 10


@pytest.mark.slow
@pytest.mark.parametrize("context", ["fork", "spawn"])
def test_the_arguments_of_a_data_loader_work(context):
    options = {"num_workers": 1, "worker_init_fn": set_offset, "persistent_workers": True, "collate_fn": tuple}
    assert batches_of(Batched(), shuffle=False, multiprocessing_context=context, **options) == [(10, 11, 12)] * 2


def test_an_epoch_drops_its_incomplete_step_and_the_index_continues_after_a_resume(tmp_path):
    def indices(fails_at=None):
        seen = []
        with contextlib.suppress(InjectedError), raylaunch.State({}, path=tmp_path) as state:
            loader = state.loader(range(15), 4, micro_batch_size=2)
            assert len(loader) == 6
            for epoch in state.epochs(2):
                for index, _ in loader:
                    if index == fails_at:
                        raise InjectedError
                    seen.append((epoch, state.step, index))
                    state.save()
        return seen

    assert indices(fails_at=3) == [(0, 0, 0), (0, 0, 1), (0, 1, 2)]
    assert indices()[:5] == [(0, 1, 2), (0, 1, 3), (0, 2, 4), (0, 2, 5), (1, 3, 0)]


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"dataset": range(21)}, {"seed": 4321}, {"global_batch_size": 4}])
def test_a_changed_loader_is_refused_unless_it_is_accepted(tmp_path, caplog, change):
    def samples(total, ignore_warnings=(), **change):
        with raylaunch.State({}, path=tmp_path, ignore_warnings=ignore_warnings) as state:
            batches = state.loader(**{"dataset": range(20), "global_batch_size": 2, **change}).endless()
            return [sample for _ in state.steps(total) for sample in next(batches).tolist()]

    seen = samples(2) + samples(4)
    assert said(caplog) == []
    with pytest.raises(StateError, match="choose another path"):
        samples(7, **change)
    seen += samples(7, ignore_warnings=["data"], **change)
    (message,) = said(caplog)
    assert next(iter(change)).replace("dataset", "length") in message
    if "global_batch_size" in change:
        assert sorted(seen) == list(range(20))


# -- what is reported or refused -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("has_scaler", "steps_per_update", "is_reported"), [(False, 4, True), (True, 4, True), (False, 1, False)]
)
def test_accumulated_gradients_are_reported_once(tmp_path, caplog, has_scaler, steps_per_update, is_reported):
    """The update calls no optimizer's hook, and each step ends with gradients, as under a CUDA graph."""
    model = nn.Linear(1, 1, bias=False)
    scaler = torch.amp.GradScaler("cpu", enabled=has_scaler)
    with raylaunch.State({"model": model, "scaler": scaler}, path=tmp_path) as state:
        for step in state.steps(8):
            if step % steps_per_update == 0:
                model.zero_grad(set_to_none=False)
            model(torch.ones(1)).backward()
            if (step + 1) % steps_per_update == 0:
                model.weight.data.sub_(model.weight.grad)
    assert ["batches_per_step" in message for message in said(caplog)] == [True] * is_reported


def test_a_gradient_is_reported_if_a_later_step_trains_only_other_parameters(tmp_path, caplog):
    heads = nn.ModuleList([nn.Linear(1, 1), nn.Linear(1, 1)])
    optimizer = torch.optim.SGD(heads.parameters(), lr=0.1)
    with raylaunch.State({"heads": heads, "optimizer": optimizer}, path=tmp_path) as state:
        for step in state.steps(4):
            heads[step % 2](torch.ones(1)).backward()
            if step % 2:
                optimizer.step()
                optimizer.zero_grad()
    assert ["left gradients" in message for message in said(caplog)] == [True]


def test_without_an_optimizer_hook_the_gradients_are_read_only_in_the_first_steps_that_have_them(monkeypatch):
    """A CUDA graph updates the weights and zeroes the gradients without calling Python."""
    model = nn.Linear(1, 1, bias=False)
    state = raylaunch.State({"model": model, "optimizer": torch.optim.SGD(model.parameters())})
    reading_steps = []

    def observe_any(tensor):
        if tensor.data_ptr() == model.weight.grad.data_ptr():
            reading_steps.append(state.step)
        return torch.any(tensor)

    for step in state.steps(30):
        if step == 10:
            model.weight.grad = torch.zeros(1, 1)
            monkeypatch.setattr(torch.Tensor, "any", observe_any)
    assert reading_steps == [10, 11, 12]


@pytest.mark.parametrize("batches_in_a_step", [2, 4])
def test_a_step_must_take_whole_global_batches(batches_in_a_step):
    def samples(count):
        with raylaunch.State({}) as state:
            batches = state.loader(range(10), global_batch_size=4, micro_batch_size=2, shuffle=False).endless()
            return torch.cat([next(batches) for _ in state.steps(8 // count) for _ in range(count)]).tolist()

    assert sorted(samples(batches_in_a_step)) == sorted([*range(10), *range(6)])
    with pytest.raises(StateError, match="batches_per_step"):
        samples(1)


@pytest.mark.parametrize("micro_batch_size", [12, 6])
def test_a_second_loader_keeps_its_samples_per_step_at_any_accumulation(tmp_path, caplog, micro_batch_size):
    counts = [0] * 4
    with raylaunch.State({}, path=tmp_path) as state:
        first = state.loader(range(48), 12, micro_batch_size=micro_batch_size)
        second = state.loader(range(16), 4)
        for _ in state.epochs(1):
            for _, (_, batch) in zip(first, second, strict=False):
                counts[state.step] += len(batch)
    assert (counts, said(caplog)) == ([4] * 4, [])


def test_a_batch_sampler_has_no_micro_batches():
    with raylaunch.State({}) as state, pytest.raises(raylaunch.StateError, match="micro_batch_size"):
        state.loader(range(4), batch_sampler=[[0, 1], [2, 3]], micro_batch_size=1)


@pytest.mark.parametrize("period", [1, 2])
def test_an_optimizer_step_before_the_last_batch_of_a_step_is_refused(tmp_path, period):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train():
        with raylaunch.State({"model": model, "optimizer": optimizer}, path=tmp_path) as state:
            loader = state.loader(range(40), 2, micro_batch_size=1)
            for _ in state.epochs(1):
                for index, _ in loader:
                    model(torch.ones(1)).backward()
                    if index % period == 0:
                        optimizer.step()
                        optimizer.zero_grad()

    with pytest.raises(StateError, match="batches_per_step"):
        train()
    assert raylaunch.State.peek(tmp_path) is None


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(4))


def loader_of(state, **options):
    return state.loader(range(8), 2, **options)


def in_epochs(state, body, **options):
    loader = loader_of(state, **options)
    for _ in state.epochs(2):
        body(loader)


MISUSES = {
    "two loops": lambda state: [state.steps(1), state.steps(2)],
    "steps inside of epochs": lambda state: in_epochs(state, lambda _: state.steps(1)),
    "another data set": lambda state: setattr(loader_of(state), "dataset", range(4)),
    "a loader inside of the loop": lambda state: [loader_of(state) for _ in state.steps(1)],
    "the loader outside of the loop": lambda state: list(loader_of(state)),
    "the loader with steps": lambda state: list(zip(state.steps(1), loader_of(state), strict=False)),
    "a batch before the loop": lambda state: next(loader_of(state).endless()),
    "endless with epochs": lambda state: in_epochs(state, lambda loader: next(loader.endless())),
    "the loader twice in an epoch": lambda state: in_epochs(state, lambda loader: [list(loader), list(loader)]),
    "an epoch without the loader": lambda state: in_epochs(state, lambda _: None),
    "epochs without a loader": lambda state: next(state.epochs(1)),
    "too few samples": lambda state: [list(loader) for loader in [state.loader(range(3), 4)] for _ in state.epochs(1)],
    "iterable data": lambda state: state.loader(Stream(), 2),
    "a DataLoader": lambda state: state.loader(DataLoader(range(8)), 2),
    "batch_size": lambda state: loader_of(state, batch_size=2),
    "a sampler with shuffle": lambda state: loader_of(state, sampler=range(8), shuffle=True),
    "a batch sampler with a batch size": lambda state: loader_of(state, batch_sampler=[[0]]),
    "no batch size": lambda state: state.loader(range(8)),
    "drop_last": lambda state: [list(each) for each in [loader_of(state, drop_last=False)] for _ in state.epochs(1)],
    "an unknown argument": lambda state: loader_of(state, workers=2),
    "a loop after close": lambda state: [state.close(), state.steps(1)],
}


@pytest.mark.parametrize("misuse", MISUSES)
def test_misuse_is_refused_at_once(misuse):
    with pytest.raises(StateError), raylaunch.State({}) as state:
        MISUSES[misuse](state)


def test_another_kind_of_loop_than_the_saved_one_is_refused(tmp_path):
    list(raylaunch.State({}, path=tmp_path).steps(1))
    with pytest.raises(StateError, match=r"state\.steps"), raylaunch.State({}, path=tmp_path) as state:
        in_epochs(state, list)
