"""An object without a state dict is saved through its attributes, unless it keeps something elsewhere."""

from __future__ import annotations

import collections
import functools
import io
import logging
import random
import tempfile
import threading
import types

import pytest
import ray
import torch
from torch import nn
from torch.utils.data import DataLoader

import raylaunch
from raylaunch import StateError
from tests.helpers.recipes import assert_resumes_exactly, batches_of
from tests.unit.state.loops import IGNORE_LOOP_WARNINGS

pytestmark = IGNORE_LOOP_WARNINGS


class Meter:
    def __init__(self):
        self.window = collections.deque(maxlen=3)
        self.__total = 0.0

    def update(self, value):
        self.window.append(value)
        self.__total += value

    @functools.cached_property
    def total(self):
        return self.__total


class Controller:
    __slots__ = ("generator", "meter", "scale")

    def __init__(self, meter):
        self.meter = meter
        self.scale = torch.ones(1)
        self.generator = random.Random(0)


def nested_objects(training):
    meter = Meter()
    controller = Controller(meter)
    progress = types.SimpleNamespace(steps=0)
    with training.state(controller=controller, meters=[meter], progress=progress) as state:
        for batch in batches_of(state):
            meter.update(batch.sum().item())
            controller.scale *= 1 + controller.generator.random() / sum(controller.meter.window)
            progress.steps += 1
            progress.latest = Meter()
            progress.latest.update(progress.steps)
            training.step(batch * controller.scale)
    return meter.total, progress.steps, progress.latest.total


def a_deleted_attribute(training):
    meter = Meter()
    totals = [meter.total]
    with training.state(meter=meter, totals=totals) as state:
        for batch in batches_of(state):
            meter.update(1)
            totals.append(meter.total)
            del meter.total
            training.step(batch)
    return totals


def an_object_that_holds_the_training(training):
    scheduler = torch.optim.lr_scheduler.ExponentialLR(training.optimizer, 0.9)
    holder = types.SimpleNamespace(scheduler=scheduler, optimizer=training.optimizer, model=training.model)
    with raylaunch.State({"holder": holder}) as state:
        for batch in batches_of(state):
            training.step(batch)
            scheduler.step()


def changes_above_the_inner_loop(training):
    controller = Controller(Meter())
    with training.state(controller=controller) as state:
        loader = state.loader(range(6), 2)
        for _ in state.epochs(3):
            controller.scale *= 2
            noise = controller.generator.random()
            meter = controller.meter = Meter()
            for _, batch in loader:
                meter.update(noise)
                training.step(batch * controller.scale + sum(meter.window))
    return controller.meter.total


@pytest.mark.slow
@pytest.mark.parametrize(
    "program", [nested_objects, a_deleted_attribute, an_object_that_holds_the_training, changes_above_the_inner_loop]
)
def test_a_program_with_plain_objects_resumes_exactly(tmp_path, program):
    assert_resumes_exactly(program, tmp_path, fails_at=(4, 6))


def test_another_program_reads_the_attributes(tmp_path):
    raylaunch.State({"progress": types.SimpleNamespace(best=0.5, model=nn.Linear(1, 1))}, path=tmp_path).save()
    assert raylaunch.State.peek(tmp_path).values["progress.best"] == 0.5


@pytest.mark.parametrize(
    ("make", "advice"),
    [
        (io.StringIO, "outside the entries"),
        (tempfile.NamedTemporaryFile, "outside the entries"),
        (threading.Event, "outside the entries"),
        (logging.getLogger, "outside the entries"),
        (lambda: iter(DataLoader(range(4))), "outside the entries"),
        (lambda: raylaunch.State({}).loader(range(4), 2), "outside the entries"),
        (lambda: DataLoader(range(4)), "state.loader"),
        (ray.ObjectRef.nil, r"ray\.get"),
    ],
)
def test_an_object_with_state_outside_its_attributes_is_refused(make, advice):
    value = make()
    with pytest.raises(StateError, match=rf"holder\.value.*{advice}"):
        raylaunch.State({"holder": types.SimpleNamespace(value=value)})
    getattr(value, "close", list)()
