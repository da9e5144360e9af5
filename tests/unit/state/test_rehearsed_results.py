"""`check_resume` compares what the user gets, and leaves the files of a real training alone."""

from __future__ import annotations

import ast
import logging
import os
import re
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import raylaunch
from raylaunch.testing import check_resume
from tests.unit.state.rehearsals import Average, Regression

pytestmark = pytest.mark.usefixtures("forked_rehearsals")


class Meter:
    def __init__(self):
        self.values = []

    def state_dict(self):
        return {"values": self.values}


class Unreadable:
    def state_dict(self):
        raise NotImplementedError


@dataclass
class Result:
    model: nn.Module
    seconds: float
    directory: Path
    last_losses: list
    logger: logging.Logger


def train_with_everything_around():
    started_at = time.perf_counter()
    training = Regression()
    teacher = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)).eval().requires_grad_(False)
    average = Average(training.module[0].weight)
    metric = Meter()
    clock = Meter()
    _unreadable = Unreadable()
    losses = []
    directory = Path(tempfile.mkdtemp(dir="."))
    with raylaunch.State({**training.entries, "average": average}) as state:
        for step in state.steps(8):
            losses.append(training.step(teacher(torch.randn(8, 4))))
            average.update(training.module[0].weight)
            clock.values = [time.perf_counter()]
            if step % 2:
                metric.values = [training.module(training.data).mean().item()]
                torch.save({"model": training.module.state_dict(), "time": time.time()}, directory / f"{step}.pt")
    save_file(average.state_dict(), directory / "average.safetensors")
    return Result(training.module, time.perf_counter() - started_at, directory, losses[-2:], logging.getLogger("train"))


@pytest.mark.parametrize("num_workers", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_durations_paths_metrics_and_a_teacher_pass(num_workers):
    check_resume(train_with_everything_around, num_workers=num_workers)


def train_and_forget(finish):
    training = Regression()
    shadow = training.module[0].weight.detach().clone()
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(6):
            training.step()
            shadow.lerp_(training.module[0].weight.detach(), 0.1)
    return finish(shadow)


def export_beside_a_file_of_the_same_name(shadow):
    for name, tensor in [("average", shadow), ("other", torch.ones(1))]:
        os.makedirs(name, exist_ok=True)
        save_file({"weight": tensor}, f"{name}/model.safetensors")


def export_to_an_open_file(shadow):
    with open("average.pt", "wb") as file:
        torch.save([shadow], file)


@pytest.mark.parametrize(
    ("finish", "name"),
    [
        (lambda shadow: (time.time(), {"norm": shadow.norm().item()}), "return.1.norm"),
        (export_beside_a_file_of_the_same_name, "export.model.safetensors"),
        pytest.param(lambda shadow: torch.save(shadow, "average.pt"), "export.average.pt", marks=pytest.mark.nightly),
        pytest.param(export_to_an_open_file, "export.average.pt", marks=pytest.mark.nightly),
        pytest.param(lambda shadow: shadow.numpy(), "return", marks=pytest.mark.nightly),
    ],
)
def test_a_forgotten_tensor_is_found_in_the_result(finish, name):
    with pytest.raises(AssertionError, match=re.escape(f"ignore_entries=['{name}']")):
        check_resume(train_and_forget, args=(finish,), num_workers=1)


def train_with_a_history():
    training = Regression()
    meter = Meter()
    with raylaunch.State(training.entries) as state:
        for _ in state.steps(6):
            meter.values.append(training.step())
    return {"losses": meter.values, "model": training.module}


def test_the_message_names_an_object_and_the_argument_that_accepts_it():
    with pytest.raises(AssertionError, match="Meter is in no entry") as raised:
        check_resume(train_with_a_history, num_workers=1)
    names = ast.literal_eval(re.search(r"ignore_entries=(\[.*?\])", str(raised.value))[1])
    assert sorted(names) == ["object.Meter", "return.losses"]
    check_resume(train_with_a_history, num_workers=1, ignore_entries=names)


def write_in_every_way(shadow):
    torch.save(shadow, "saved")
    save_file({"shadow": shadow}, "tensors")
    with open("opened", "wb") as file:
        torch.save(shadow, file)
    Path("text").write_text("{}")
    torch.save(shadow, "new")
    os.replace("new", "replaced")


def test_the_files_of_a_real_training_stay_and_their_exports_are_compared(tmp_path):
    names = {"saved", "tensors", "opened", "text", "replaced"}
    for name in names:
        (tmp_path / name).write_text("real")
    with pytest.raises(AssertionError, match=r"export\.saved.*export\.tensors.*export\.opened"):
        check_resume(train_and_forget, args=(write_in_every_way,), num_workers=1)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == dict.fromkeys(names, "real")


def play(*, is_restored=True):
    """The environment's observations differ in every process."""
    training = Regression()
    environment = torch.Generator().manual_seed(os.getpid())
    with raylaunch.State(training.entries, path="real") as state:
        if not is_restored:
            state["history"] = History()
        for _ in state.steps(6):
            training.step(torch.randn(8, 4, generator=environment))
            if not is_restored:
                state["history"].count += 1


class History:
    count = 0

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, values):
        """Load nothing."""


def test_a_program_that_cannot_be_exact_passes_as_the_message_advises(tmp_path):
    with pytest.raises(AssertionError, match=r"already differ.*exact=False"):
        check_resume(play, num_workers=1)
    check_resume(play, num_workers=1, exact=False)
    assert not list(tmp_path.iterdir())


@pytest.mark.nightly
def test_a_program_that_cannot_be_exact_passes_a_resize():
    check_resume(play, num_workers=1, resume_with=2, exact=False)


def test_an_entry_that_is_not_restored_is_found_without_exact_steps():
    with pytest.raises(AssertionError, match=r"history\.count"):
        check_resume(play, kwargs={"is_restored": False}, num_workers=1, exact=False)


@pytest.mark.parametrize("options", [{"resume_with": 0}, {"resume_with": (1, 2)}, {"exact": "no"}])
def test_a_wrong_argument_is_refused(options):
    with pytest.raises(raylaunch.ConfigError, match=next(iter(options))):
        check_resume(play, **options)


@pytest.mark.parametrize("exact", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_a_program_may_save_above_and_inside_its_loop(tmp_path, exact):
    def train(path):
        with raylaunch.State({"rate": 1.0, "sum": 0.0}, path=path) as state:
            state["rate"] *= 0.5
            state.save()
            for _ in state.steps(6):
                state["sum"] += state["rate"]
                state.save()

    check_resume(train, args=[tmp_path / "real"], exact=exact)
    assert not (tmp_path / "real").exists()
