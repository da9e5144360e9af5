"""State refuses an average, a scaler or a plain loader that no entry saves, but accepts similar correct programs."""

from __future__ import annotations

import gc
import itertools

import pytest
import torch
from torch import nn
from torch.amp import GradScaler
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import raylaunch
from raylaunch import StateError
from tests.helpers.recipes import Training, assert_resumes_exactly, attempt, values_of
from tests.unit.state.loops import IGNORE_LOOP_WARNINGS
from tests.unit.state.observations import said

pytestmark = IGNORE_LOOP_WARNINGS
nightly = pytest.mark.nightly
BATCH = torch.arange(2)


def train(training, *, batches=(BATCH,) * 9, after_step=lambda step: None, state=None, **entries):
    state = state or training.state(**entries)
    with state:
        for step, batch in zip(state.steps(9), batches, strict=False):
            training.step(batch)
            after_step(step)


def scaled_step(training, scaler):
    scaler.scale(training.loss(BATCH)).backward()
    scaler.step(training.optimizer)
    scaler.update()
    training.optimizer.zero_grad()


def plain_loader(**options):
    return DataLoader(range(40), batch_size=2, generator=torch.Generator(), **options)


def endless(loader):
    while True:
        yield from loader


# -- mistakes --------------------------------------------------------------------------------------------------------

MISTAKES = []


def mistake(name, *marks):
    """Register a program that is refused under this name, unless it follows the advice."""

    def register(program):
        MISTAKES.append(pytest.param(program, name, id=program.__name__, marks=marks))
        return program

    return register


def train_average(training, *, follows_advice, options, steps, entry=lambda average: None):
    average = AveragedModel(training.model)
    with raylaunch.State({**training.entries, "part": entry(average)}, **options) as state:
        if follows_advice:
            state["average"] = average
        for step in state.steps(9):
            training.step(BATCH)
            if step in steps:
                average.update_parameters(training.model)
    return values_of(average.state_dict())


@mistake("average", nightly)
def an_average_of_every_step(training, **arguments):
    return train_average(training, steps=range(9), **arguments)


@mistake("average")
def an_average_that_begins_after_the_first_start(training, **arguments):
    return train_average(training, steps=range(5, 9), **arguments)


@mistake("average", nightly)
def an_average_of_every_fifth_step(training, **arguments):
    return train_average(training, steps=(0, 5), **arguments)


@mistake("average")
def an_average_whose_module_is_saved_without_its_count(training, **arguments):
    """torch overwrites an average whose count is 0, so the first update after a resume would lose the saved module."""
    return train_average(training, steps=range(9), entry=lambda average: average.module, **arguments)


def train_scaled(training, scaler, *, follows_advice, options):
    with raylaunch.State(training.entries, **options) as state:
        if follows_advice:
            state["scaler"] = scaler
        for _ in state.steps(9):
            scaled_step(training, scaler)
    return scaler.state_dict()


@mistake("scaler", nightly)
def a_scaler(training, **arguments):
    return train_scaled(training, GradScaler("cpu", growth_interval=4), **arguments)


@mistake("scaler")
def a_scaler_that_skips_the_first_updates(training, **arguments):
    steps = itertools.count()
    if not arguments["follows_advice"]:
        training.model.register_forward_hook(lambda _, __, output: output * (torch.inf if next(steps) < 6 else 1))
    return train_scaled(training, GradScaler("cpu"), **arguments)


def train_on(training, batches, *, follows_advice, options):
    with raylaunch.State(training.entries, **options) as state:
        if follows_advice:
            batches = state.loader(range(40), global_batch_size=2).endless()
        for _, batch in zip(state.steps(9), batches, strict=False):
            training.step(batch)


@mistake("plain_loader", pytest.mark.matrix)
def a_loader_in_zip(training, **arguments):
    train_on(training, plain_loader(sampler=DistributedSampler(range(40), num_replicas=1, rank=0)), **arguments)


@mistake("plain_loader", nightly)
def a_loader_in_a_generator(training, **arguments):
    train_on(training, endless(plain_loader(shuffle=True)), **arguments)


@mistake("plain_loader", nightly, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"))
def a_loader_with_workers(training, **arguments):
    train_on(training, plain_loader(num_workers=1, multiprocessing_context="fork"), **arguments)


@mistake("plain_loader")
def a_loader_of_a_stream(training, **arguments):
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(range(40))

    train_on(training, DataLoader(Stream(), batch_size=2), **arguments)


@mistake("plain_loader")
def a_loader_with_its_own_sampler(training, **arguments):
    train_on(training, DataLoader(range(40), batch_sampler=[[index, index + 1] for index in range(20)]), **arguments)


@pytest.mark.parametrize(("program", "name"), MISTAKES)
def test_an_omission_is_refused_before_anything_is_saved(tmp_path, program, name):
    with pytest.raises(StateError, match=rf'ignore_warnings=\["{name}"\]'):
        attempt(lambda training: program(training, follows_advice=False, options={}), tmp_path)
    assert not raylaunch.State.checkpoints(tmp_path / "run")


@pytest.mark.parametrize(
    "program",
    [
        an_average_that_begins_after_the_first_start,
        *(pytest.param(item, marks=nightly) for item in (a_scaler, a_loader_in_zip)),
    ],
)
def test_the_advice_gives_an_exact_resume(tmp_path, program):
    assert_resumes_exactly(lambda training: program(training, follows_advice=True, options={}), tmp_path, fails_at=[7])


@pytest.mark.parametrize(
    ("program", "name"),
    [(an_average_of_every_step, "average"), (a_scaler, "scaler"), (a_loader_in_zip, "plain_loader")],
)
def test_a_program_can_accept_an_omission(tmp_path, program, name):
    options = {"ignore_warnings": [name]}
    _, step, _ = attempt(lambda training: program(training, follows_advice=False, options=options), tmp_path)
    assert step == 9


@nightly
def test_a_program_that_skips_a_plain_loaders_batches_resumes_exactly_with_the_opt_out(tmp_path):
    def program(training):
        state = raylaunch.State(training.entries, ignore_warnings=["plain_loader"])
        train(training, state=state, batches=itertools.islice(plain_loader(), state.step, None))

    assert_resumes_exactly(program, tmp_path)


def test_a_resumed_training_is_not_refused(tmp_path):
    for total, ignored in [(2, ["average", "scaler", "plain_loader"]), (9, [])]:
        training = Training()
        average = AveragedModel(training.model)
        scaler = GradScaler("cpu")
        with raylaunch.State(training.entries, path=tmp_path, ignore_warnings=ignored) as state:
            for _ in zip(state.steps(total), plain_loader(), strict=False):
                scaled_step(training, scaler)
                average.update_parameters(training.model)
    assert state.step == 9


# -- correct programs ------------------------------------------------------------------------------------------------

CORRECT = []


def correct(*marks):
    return lambda program: CORRECT.append(pytest.param(program, id=program.__name__, marks=marks))


@correct(nightly)
def an_average_whose_module_and_count_are_entries(training):
    average = AveragedModel(training.model)
    parts = {"weights": average.module, "count": average.n_averaged}
    train(training, after_step=lambda _: average.update_parameters(training.model), **parts)
    return values_of(average.state_dict())


@correct()
def an_average_inside_a_module(training):
    average = AveragedModel(training.model)
    train(training, after_step=lambda _: average.update_parameters(training.model), both=nn.ModuleList([average]))
    return values_of(average.state_dict())


@correct()
def a_wrapper_that_reaches_its_objects_through_variables(training):
    average = AveragedModel(training.model)
    scaler = GradScaler("cpu")

    class Wrapper:
        def state_dict(self):
            return {"average": average.state_dict(), "scaler": scaler.state_dict()}

        def load_state_dict(self, values):
            average.load_state_dict(values["average"])
            scaler.load_state_dict(values["scaler"])

    with training.state(wrapper=Wrapper()) as state:
        for _ in state.steps(9):
            scaled_step(training, scaler)
            average.update_parameters(training.model)
    return values_of(average.state_dict()), scaler.state_dict()


@correct()
def leftovers_of_an_earlier_stage(training):
    average = AveragedModel(training.model)
    scaler = GradScaler("cpu")
    batches = iter(plain_loader())
    next(batches)
    scaler.scale(torch.ones(()))
    scaler.update(new_scale=8.0)
    average.update_parameters(training.model)
    unused = [AveragedModel(nn.Linear(3, 3)), GradScaler("cpu"), iter(plain_loader())]
    train(training)
    del unused


@correct()
def an_unreachable_average_in_a_cycle(training):
    gc.disable()
    try:
        cycle = [AveragedModel(training.model)]
        cycle.append(cycle)
        del cycle
        train(training)
    finally:
        gc.enable()


@correct(nightly)
def an_unused_average_of_a_refused_cell_beside_the_saved_one(training):
    averages = [AveragedModel(training.model), AveragedModel(training.model)]
    train(training, average=averages[1])


@correct(nightly)
def objects_whose_constructors_have_failed(training):
    remains = [cls.__new__(cls) for cls in (AveragedModel, GradScaler, type(iter(plain_loader())))]
    train(training)
    del remains


@correct(nightly)
def a_disabled_scaler(training):
    scaler = GradScaler("cpu", enabled=False)
    with training.state() as state:
        for _ in state.steps(9):
            scaled_step(training, scaler)


@correct(nightly)
def a_new_average_and_scaler_in_each_step(training):
    with training.state() as state:
        for _ in state.steps(9):
            average = AveragedModel(training.model)
            scaler = GradScaler("cpu")
            scaled_step(training, scaler)
            average.update_parameters(training.model)
            training.model.load_state_dict(average.module.state_dict())


@correct()
def validation_within_each_step(training):
    loader = plain_loader()
    train(training, after_step=lambda _: (list(loader), next(iter(loader))))


@correct(nightly)
def an_occasional_batch_of_a_lasting_validation_iterator(training):
    validation = iter(plain_loader())
    train(training, after_step=lambda step: step % 2 or next(validation))


@correct()
def a_lasting_validation_iterator_beside_the_states_loader(training):
    validation = iter(plain_loader())
    state = training.state()
    train(training, state=state, batches=state.loader(range(40), 2).endless(), after_step=lambda _: next(validation))


@correct(nightly, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"))
def a_whole_epoch_of_persistent_workers_in_each_step(training):
    options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
    loader = DataLoader(range(4), batch_size=2, generator=torch.Generator(), **options)
    try:
        with training.state() as state:
            for _ in state.steps(9):
                for batch in loader:
                    training.step(batch)
    finally:
        loader._iterator._shutdown_workers()  # The garbage collector would wait 5 s for the worker.


@correct()
def a_generator_with_its_position_in_per_rank(training):
    def batches(position):
        for batch in itertools.islice(plain_loader(), position["batch"], None):
            position["batch"] += 1
            yield batch

    position = {"batch": 0}
    train(training, batches=batches(position), per_rank={"position": position})


@correct(nightly, pytest.mark.filterwarnings("ignore:.*set_vital"))
def a_stateful_loader_in_per_rank(training):
    loader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(range(40), batch_size=2)
    train(training, batches=endless(loader), per_rank={"loader": loader})


@correct(nightly)
def a_loader_that_saves_a_position_for_all_ranks(training):
    class CountingLoader(DataLoader):
        count = 0

        def __iter__(self):
            for batch in itertools.islice(super().__iter__(), self.count, None):
                self.count += 1
                yield batch

    class Saved:
        def __init__(self, loader):
            self.loader = loader

        def state_dict(self):
            return {"count": self.loader.count}

        def load_state_dict(self, values):
            self.loader.count = values["count"]

    loader = CountingLoader(range(40), batch_size=2, generator=torch.Generator())
    train(training, batches=endless(loader), position=Saved(loader))


@correct()
def a_sampler_that_begins_at_the_states_step(training):
    state = raylaunch.State(training.entries, ignore_warnings=["plain_loader"])
    train(training, state=state, batches=plain_loader(sampler=range(2 * state.step, 40)))


@correct()
def a_stream_in_per_rank(training):
    class Stream(IterableDataset):
        count = 0

        def __iter__(self):
            while True:
                self.count += 1
                yield self.count

        def state_dict(self):
            return {"count": self.count}

        def load_state_dict(self, values):
            self.count = values["count"]

    stream = Stream()
    train(training, batches=DataLoader(stream, batch_size=2, generator=torch.Generator()), per_rank={"stream": stream})


@pytest.mark.parametrize("program", CORRECT)
def test_a_correct_program_causes_no_message(tmp_path, caplog, program):
    _, step, _ = attempt(program, tmp_path)
    assert (step, said(caplog)) == (9, [])


@nightly
@pytest.mark.parametrize("program", CORRECT)
def test_a_correct_program_resumes_exactly(tmp_path, program):
    assert_resumes_exactly(program, tmp_path)


@nightly
def test_all_ranks_refuse_before_the_spoiled_steps_are_saved(cluster, tmp_path):
    def program():
        training = Training()
        state = raylaunch.State(training.entries, path=tmp_path / "run", check_replicas=False)
        with pytest.raises(StateError, match="plain_loader"):
            train(training, state=state, batches=plain_loader())
        return len(raylaunch.State.checkpoints(tmp_path / "run"))

    assert cluster.run("aa", program) == [0, 0]


@nightly
def test_another_open_state_may_save_the_average(tmp_path):
    training = Training()
    average = AveragedModel(training.model)
    with raylaunch.State({"average": average}, path=tmp_path / "average") as second_state:
        state = raylaunch.State(training.entries, path=tmp_path / "model")
        train(training, state=state, after_step=lambda _: average.update_parameters(training.model))
        second_state.save()
    assert state.step == 9

    state = raylaunch.State(training.entries, path=tmp_path / "second stage")
    with pytest.raises(StateError, match="AveragedModel"):
        train(training, state=state, after_step=lambda _: average.update_parameters(training.model))
