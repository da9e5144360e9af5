"""State refuses paths that lose checkpoints and objects that no entry saves, but accepts similar correct programs."""

from __future__ import annotations

import contextlib
import shutil

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.lr_scheduler import StepLR

import raylaunch
from raylaunch import StateError
from tests.unit.state.observations import said


def counting_run(path, *, increment):
    """Save after each step, and then let the other run proceed."""
    with raylaunch.State({"count": 0}, path=path, keep=1) as state:
        yield
        while True:
            state["count"] += increment
            state.save()
            yield


def saved_count(path):
    entries = {"count": None}
    raylaunch.State.load(path, entries)
    return entries["count"]


def test_the_later_run_ends_and_can_continue_on_its_own_path(tmp_path):
    path = tmp_path / "run"
    earlier, later = counting_run(path, increment=1), counting_run(path, increment=100)
    for run in (earlier, earlier, later, later, earlier):
        next(run)
    with pytest.raises(StateError, match="an earlier run is still writing") as error:
        next(later)
    assert saved_count(path) == 2
    next(earlier)
    assert saved_count(path) == 3

    (checkpoint,) = (directory for directory in path.iterdir() if f"move {directory.name}" in str(error.value))
    shutil.move(checkpoint, tmp_path / "own" / checkpoint.name)
    (tmp_path / "own" / checkpoint.name / ".set-aside").unlink()
    assert saved_count(tmp_path / "own") == 201


def test_the_earlier_run_counts_although_the_later_run_has_finished_at_a_higher_step(tmp_path):
    with raylaunch.State({"count": 1}, path=tmp_path) as earlier:
        steps = earlier.steps(3)
        next(steps)
        with raylaunch.State({"count": 2}, path=tmp_path) as later:
            list(later.steps(9))
        list(steps)
    assert saved_count(tmp_path) == 1


@pytest.mark.parametrize(
    "directory",
    [
        "runtime_resources/working_dir_files/code",
        "session_1/artifacts/a/working_dirs/b",
        "session_2026-03-01_12-00-00_123456_78/artifacts/experiment",
    ],
)
def test_a_path_in_rays_temporary_files_can_only_be_loaded(tmp_path, monkeypatch, directory):
    (tmp_path / directory).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / directory)
    with pytest.raises(StateError, match="Ray may delete"):
        raylaunch.State({"count": 0}, path="checkpoints")

    with raylaunch.State({"count": 7}, path=tmp_path / "shared") as state:
        state.save()
    shutil.copytree(tmp_path / "shared", "uploaded")
    assert saved_count("uploaded") == 7


def update(model, optimizer):
    optimizer.zero_grad()
    model(torch.ones(1)).sum().backward()
    optimizer.step()


@pytest.mark.parametrize("kind", ["stateless", "reset", "dropped scheduler"])
def test_an_object_with_nothing_to_save_causes_no_message(tmp_path, caplog, kind):
    model = nn.Linear(1, 1)
    optimizer = (torch.optim.SGD if kind == "stateless" else torch.optim.Adam)(model.parameters())
    entries = {"model": model}
    if kind == "dropped scheduler":
        entries["optimizer"] = optimizer
        cycle = [StepLR(optimizer, 1)]
        cycle.append(cycle)
        del cycle
    with raylaunch.State(entries, path=tmp_path) as state:
        for _ in state.steps(6):
            if kind == "reset":
                optimizer.state.clear()
            update(model, optimizer)
    assert (state.step, said(caplog)) == (6, [])


def test_the_loop_may_replace_a_scheduler_that_the_programs_dict_keeps_alive():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    entries = {"model": model, "optimizer": optimizer, "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1)}
    with raylaunch.State(entries) as state:
        for _ in state.steps(3):
            state["scheduler"] = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
            optimizer.step()
            state["scheduler"].step()
    assert optimizer.param_groups[0]["lr"] == 0.125


def test_a_state_dict_may_reach_its_optimizer_through_a_variable(tmp_path):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())

    class Configuration:
        def __getattr__(self, name):
            raise KeyError(name)

    class Saved:
        def __init__(self):
            self.configuration = Configuration()

        def state_dict(self):
            return optimizer.state_dict()

        def load_state_dict(self, state):
            optimizer.load_state_dict(state)

    with raylaunch.State({"model": model, "saved": Saved()}, path=tmp_path) as state:
        for _ in state.steps(6):
            update(model, optimizer)
    assert state.step == 6


@pytest.mark.parametrize("omitted", ["optimizer", "scheduler"])
def test_the_repaired_program_can_use_the_same_path(tmp_path, omitted):
    for is_repaired in (False, True):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        scheduler = StepLR(optimizer, 1)
        entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        if not is_repaired:
            del entries[omitted]
        expectation = contextlib.nullcontext() if is_repaired else pytest.raises(StateError, match=f"the {omitted} ")
        with expectation, raylaunch.State(entries, path=tmp_path) as state:
            for _ in state.steps(9):
                update(model, optimizer)
                scheduler.step()
    assert scheduler.last_epoch == 9


@pytest.mark.parametrize("check_replicas", [True, False])
def test_a_divided_momentum_that_begins_with_zeros_is_saved_by_each_rank(cluster, tmp_path, check_replicas):
    def train(total):
        weight = nn.Parameter(torch.zeros(4))
        optimizer = torch.optim.SGD([weight])
        momentum = optimizer.state[weight]["momentum_buffer"] = torch.zeros(4)
        entries = {"weight": weight, "optimizer": optimizer}
        with raylaunch.State(entries, path=tmp_path, check_replicas=check_replicas, overhead="every_step") as state:
            for step in state.steps(total):
                momentum = optimizer.state[weight]["momentum_buffer"]
                weight.data += 1
                if step >= 2 and dist.get_rank() == 1:
                    momentum += 1
        return momentum[0].item()

    assert cluster.run("aa", train, 4) == [0, 2]
    assert cluster.run("aa", train, 6) == [0, 4]


def test_a_restart_ignores_what_a_later_run_has_written(cluster, tmp_path):
    def train(total):
        with raylaunch.State({"count": 0}, path=tmp_path) as state:
            for _ in state.steps(total):
                state["count"] += 1
        return state["count"]

    assert cluster.run("a", train, 2) == [2]
    with raylaunch.State({"count": 0}, path=tmp_path) as later:
        for _ in later.steps(5):
            later["count"] += 100
    assert cluster.run("a", train, 6) == [6]
    assert saved_count(tmp_path) == 6
