"""A State refuses a program that trains in a plain loop, and stays silent about correct programs that look similar."""

import copy
import gc
import weakref

import pytest
import torch

import raylaunch
from raylaunch.state._driven import DrivenState
from tests.helpers.recipes import Training
from tests.unit.state.observations import said


def train(training, steps):
    for step in steps:
        training.step(torch.tensor([step]))


@pytest.mark.parametrize("entry", ["model", "optimizer"])
def test_a_plain_range_is_refused_early_even_after_another_state(tmp_path, entry):
    training = Training()
    with training.state() as state:
        train(training, state.steps(2))
    with raylaunch.State({entry: training.entries[entry]}, path=tmp_path):
        train(training, range(20))
        with pytest.raises(raylaunch.StateError, match=r"state\.steps"):
            train(training, range(1))


def slow_warm_up(training, path):
    with raylaunch.State(training.entries, path=path, save_interval_seconds=0) as state:
        if state.step == 0:  # A resume must not repeat these updates.
            train(training, range(11))
        train(training, state.steps(30))


def search_for_a_learning_rate(training, path):
    with raylaunch.State(training.entries, path=path, ignore_warnings=["loop"]) as state:
        initial = {name: copy.deepcopy(entry.state_dict()) for name, entry in training.entries.items()}
        train(training, range(100))
        for name, entry in training.entries.items():
            entry.load_state_dict(initial[name])
        train(training, state.steps(3))


def explicit_saves(training, path):
    with raylaunch.State(training.entries, path=path, save_interval_seconds=0) as state:
        train(training, range(10))
        state.save()
        train(training, range(30))


def training_after_loading(training, path):
    raylaunch.State(training.entries, path=path, save_interval_seconds=0).close()
    train(training, range(30))


def teacher_in_a_state(training, path):
    with raylaunch.State({"teacher": Training().model}, path=path, save_interval_seconds=0):
        train(training, range(30))


def two_states_with_one_loop(training, path):
    with raylaunch.State({"best": training.model}, path=path, save_interval_seconds=0), training.state() as state:
        train(training, state.steps(30))


def integration(training, path):
    with DrivenState(training.entries, restored_properties=(), program_settings={}, path=path, save_interval_seconds=0):
        train(training, range(30))


def ignored_warning(training, path):
    with raylaunch.State(training.entries, path=path, save_interval_seconds=0, ignore_warnings=["loop"]):
        train(training, range(30))


@pytest.mark.parametrize(
    "program",
    [
        slow_warm_up,
        search_for_a_learning_rate,
        explicit_saves,
        training_after_loading,
        teacher_in_a_state,
        two_states_with_one_loop,
        integration,
        ignored_warning,
    ],
)
def test_a_correct_program_gets_no_warning(tmp_path, caplog, program):
    program(Training(), tmp_path)
    assert not said(caplog)


def test_an_abandoned_state_does_not_keep_its_entries_alive():
    training = Training()
    training.state()
    model = weakref.ref(training.model)
    del training
    gc.collect()
    assert model() is None
