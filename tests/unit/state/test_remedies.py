"""A user who receives a message of State, and follows its advice, gets a training run that resumes exactly.

test_recipes.py has the remedies that only change the form of a program.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import math
import shutil

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR
from torch.utils.data import WeightedRandomSampler

import raylaunch
from raylaunch import StateError
from tests.helpers.recipes import assert_resumes_exactly, attempt, batches_of, values_of
from tests.helpers.tiers import mostly_nightly
from tests.unit.state.loops import IGNORE_LOOP_WARNINGS
from tests.unit.state.observations import said

pytestmark = [pytest.mark.slow, *IGNORE_LOOP_WARNINGS]


def train(training, state=None, after_step=lambda: None):
    state = state or training.state()
    with state:
        for batch in batches_of(state):
            training.step(batch)
            after_step()


@contextlib.contextmanager
def gives_advice(caplog, keyword):
    """Require an error or a warning that contains the keyword."""
    errors = []
    try:
        yield
    except (StateError, raylaunch.NotFiniteError) as error:
        errors.append(str(error))
    assert keyword in " ".join([*errors, *said(caplog)])
    caplog.clear()


# -- messages in the first run ---------------------------------------------------------------------------------------

MISTAKES = []


def mistake(keyword):
    """Register a program that receives a message with this keyword, unless the program follows the advice."""
    return lambda program: MISTAKES.append(pytest.param(program, keyword, id=program.__name__))


@mistake('state["optimizer"]')
def add_the_optimizer(training, follows_advice):
    state = raylaunch.State({"model": training.model})
    if follows_advice:
        state["optimizer"] = training.optimizer
    train(training, state)


@mistake('state["scheduler"]')
def add_the_scheduler(training, follows_advice):
    state = training.state()
    scheduler = LambdaLR(training.optimizer, lambda step: 0.9**step)
    if follows_advice:
        state["scheduler"] = scheduler
    train(training, state, after_step=scheduler.step)


@mistake("in no entry")
def add_the_trained_parameter(training, follows_advice):
    first, _, last = training.model.module
    train(training, training.state(model=first, last=last if follows_advice else None))


@mistake("final object")
def give_the_state_only_the_final_object(training, follows_advice):
    state = training.state(optimizer=None) if follows_advice else training.state()
    training.optimizer = torch.optim.Adam(training.model.parameters())
    state["optimizer"] = training.optimizer
    train(training, state)


@mistake("both entries")
def pass_both_entries_to_the_constructor(training, follows_advice):
    training.optimizer = torch.optim.Adam(training.model.named_parameters())
    state = training.state(optimizer=training.optimizer, model=training.model if follows_advice else None)
    state["model"] = training.model
    train(training, state)


@mistake("parameter groups")
def create_all_groups_before_the_state(training, follows_advice):
    first, _, last = training.model.module
    first.weight.requires_grad_(False)
    training.optimizer = torch.optim.Adam(last.parameters())
    if follows_advice:
        training.optimizer.add_param_group({"params": first.parameters()})
    state = training.state(optimizer=training.optimizer)

    def unfreeze():
        if state.step == 2:
            first.requires_grad_(True)
            if not follows_advice:
                training.optimizer.add_param_group({"params": first.parameters()})

    train(training, state, after_step=unfreeze)


@mistake("from skip_frozen")
def remove_a_teacher_from_skip_frozen(training, follows_advice):
    student = training.model.module[0]
    teacher = copy.deepcopy(student).requires_grad_(False)
    state = raylaunch.State({**training.entries, "teacher": teacher}, skip_frozen=[] if follows_advice else ["teacher"])
    train(training, state, after_step=lambda: teacher.weight.lerp_(student.weight.data, 0.5))
    return values_of(teacher.state_dict())


@mistake("buffer")
def keep_an_infinity_in_a_buffer_or_set_it_before_the_state(training, follows_advice):
    model = training.model
    model.early_mask = nn.Parameter(torch.tensor([-math.inf]))
    model.late_mask = nn.Buffer(torch.zeros(1)) if follows_advice else nn.Parameter(torch.zeros(1))
    train(training, after_step=lambda: model.late_mask.data.fill_(-math.inf))


@mistake("state.loader")
def pass_a_random_sampler_to_the_states_loader(training, follows_advice):
    from torchdata.stateful_dataloader import StatefulDataLoader

    sampler = WeightedRandomSampler([1, 2] * 3, num_samples=6, replacement=False)
    per_rank = None if follows_advice else {"loader": StatefulDataLoader(range(6), batch_size=2, sampler=sampler)}
    with training.state(per_rank=per_rank) as state:
        batches = state.loader(range(6), global_batch_size=2, sampler=sampler).endless()
        for _ in state.steps(9):
            training.step(next(batches))


@pytest.mark.parametrize(("program", "keyword"), mostly_nightly(MISTAKES, first_tier=3))
def test_a_corrected_mistake(tmp_path, caplog, program, keyword):
    with gives_advice(caplog, keyword):
        attempt(functools.partial(program, follows_advice=False), tmp_path)
    assert_resumes_exactly(functools.partial(program, follows_advice=True), tmp_path)
    assert said(caplog) == []


# -- messages about an edited program, whose advice is to undo the edit ----------------------------------------------


def editable(training, edit=None):
    model = training.model
    model.table = nn.Parameter(torch.full([1], 2.0 if edit == "original weights" else 1.0), requires_grad=False)
    model.extra = nn.Parameter(torch.ones(4))
    if edit == "separate parameters":
        model.extra = model.module[0].bias
    if edit == "all of its groups":
        training.optimizer.add_param_group({"params": [model.extra]})
    scheduler_class = torch.optim.lr_scheduler.MultiplicativeLR if edit == "undo the change" else LambdaLR
    scheduler = scheduler_class(training.optimizer, lambda step: 0.9**step)
    helpers = [] if edit == "Add it to State" else [nn.Linear(1, 1)]

    state = raylaunch.State({**training.entries, "helpers": helpers}, skip_frozen=["model"])
    if edit != "state['scheduler']":
        state["scheduler"] = scheduler
    train(training, state, after_step=scheduler.step)


@pytest.mark.parametrize(
    "keyword",
    mostly_nightly(
        [
            "original weights",
            "separate parameters",
            "all of its groups",
            "undo the change",
            "Add it to State",
            "state['scheduler']",
        ]
    ),
)
def test_a_refused_edit_leaves_the_training_intact(tmp_path, caplog, keyword):
    attempt(editable, tmp_path / "disturbed", fails_at=4)
    with gives_advice(caplog, keyword):
        attempt(functools.partial(editable, edit=keyword), tmp_path / "disturbed")
    assert raylaunch.State.peek(tmp_path / "disturbed/run").step == 4
    assert_resumes_exactly(editable, tmp_path, fails_at=[7])


# -- messages that lead to a changed training ------------------------------------------------------------------------


def test_load_the_model_and_train_with_another_optimizer_in_a_new_directory(tmp_path, caplog):
    def first_program(training):
        training.optimizer = torch.optim.Adam(training.model.parameters())
        train(training, training.state(optimizer=training.optimizer))

    def program(training):
        raylaunch.State.load(tmp_path / "run", {"model": training.model})
        initial_weights = values_of(training.model.state_dict())
        training.optimizer = torch.optim.RAdam(training.model.parameters())
        train(training, training.state(optimizer=training.optimizer))
        return initial_weights

    _, _, weights = attempt(first_program, tmp_path)
    with gives_advice(caplog, "State.load"):
        attempt(program, tmp_path)
    assert assert_resumes_exactly(program, tmp_path) == weights


def test_continue_with_the_saved_hyperparameters(tmp_path, caplog):
    def program(training, decay=0.9, **options):
        scheduler = ExponentialLR(training.optimizer, decay)
        state = raylaunch.State({**training.entries, "scheduler": scheduler}, **options)
        train(training, state, after_step=scheduler.step)

    attempt(program, tmp_path, fails_at=4)
    with gives_advice(caplog, '"saved"'):
        attempt(functools.partial(program, decay=0.5), tmp_path)
    advised = functools.partial(program, decay=0.5, hyperparameter_policy="saved")
    attempt(advised, tmp_path, fails_at=7)
    assert attempt(advised, tmp_path) == attempt(program, tmp_path / "undisturbed")


@pytest.mark.parametrize("transfer", ["copy", "link"])
def test_continue_from_a_chosen_checkpoint_in_an_empty_directory(tmp_path, caplog, transfer):
    attempt(train, tmp_path, fails_at=4)
    (checkpoint,) = (marker.parent for marker in tmp_path.glob("run/*/.committed"))
    with gives_advice(caplog, "empty directory"):
        raylaunch.State({}, path=checkpoint)

    target = tmp_path / "disturbed/run" / checkpoint.name
    target.parent.mkdir(parents=True)
    if transfer == "copy":
        shutil.copytree(checkpoint, target)
    else:
        target.symlink_to(checkpoint)
    assert raylaunch.State.peek(target.parent).step == 4
    assert_resumes_exactly(train, tmp_path, fails_at=[7])


def test_move_the_newest_checkpoint_away(tmp_path):
    for step in (4, 5):
        attempt(train, tmp_path / "disturbed", fails_at=step)
    max(tmp_path.glob("disturbed/run/*/.committed")).parent.rename(tmp_path / "elsewhere")
    assert raylaunch.State.peek(tmp_path / "disturbed/run").step == 4
    assert_resumes_exactly(train, tmp_path, fails_at=[7])
