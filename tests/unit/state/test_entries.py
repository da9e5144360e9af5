"""State restores every entry exactly and in place, or it says that it can't. These tests need only one process.

Each training in `TRAININGS` builds its objects and returns its entries, a function that makes one step, and a function
that returns the result from the program's own references.
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import enum
import functools
import math
import random
import subprocess
import sys
import threading
import types
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import nn

import raylaunch
from raylaunch import StateError
from tests.unit.state.entries import Holder, adapted_model, descend, tied_model
from tests.unit.state.observations import said

pytestmark = pytest.mark.filterwarnings("ignore:TypedStorage is deprecated")  # in torch 2.9

STEPS = 8


class Training(NamedTuple):
    entries: dict[str, Any]
    step: Any
    result: Any
    options: dict[str, Any] = {}  # noqa: RUF012


def train(build, path, total=STEPS):
    """Build a training run as a new process would, continue it until `total`, and return its result."""
    torch.manual_seed(0)
    training = build()
    with raylaunch.State(training.entries, path=path, **training.options) as state:
        for step in state.steps(total):
            training.step(step, state)
    return plain(training.result(state))


def plain(value):
    """Return a value that is equal for two results only if their bits, dtypes and strides are equal."""
    if isinstance(value, torch.Tensor):
        return value.dtype, value.stride(), value.requires_grad, value.tolist()
    if isinstance(value, np.ndarray):
        return value.dtype, value.tolist()
    if isinstance(value, nn.Module | torch.optim.Optimizer):
        return plain(value.state_dict())
    if isinstance(value, dict):
        return type(value).__name__, [(name, plain(item)) for name, item in value.items()]
    if isinstance(value, list | tuple | collections.deque):
        return type(value).__name__, [plain(item) for item in value]
    return value


TRAININGS = []


def training(build):
    TRAININGS.append(build)
    return build


@training
def objects_in_containers():
    model = nn.Linear(4, 4)
    optimizers = [torch.optim.Muon([model.weight], lr=0.05), torch.optim.AdamW([model.bias], lr=0.05)]
    schedulers = tuple(torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8) for optimizer in optimizers)

    def step(*_):
        descend(model, *optimizers)
        for scheduler in schedulers:
            scheduler.step()

    entries = {"optimizers": optimizers, "all": {"models": {"student": model}, "schedulers": schedulers}}
    return Training(entries, step, lambda state: (model, optimizers, state["optimizers"] is optimizers))


class Progress(dict):
    def __init__(self, total):
        super().__init__(count=0)
        self.total = total


@dataclasses.dataclass(slots=True)
class Stopper:
    bad: int = 0
    history: list = dataclasses.field(default_factory=list)
    activation: type = nn.GELU


class Record(NamedTuple):
    step: int
    value: torch.Tensor


class Losses(list):
    __slots__ = ("__total", "unset")

    def __init__(self):
        self.__total = 0

    def add(self, loss):
        self.__total += loss
        self.append(self.__total)


@training
def a_container_with_a_private_slot():
    losses = Losses()
    return Training({"losses": losses}, lambda step, _: losses.add(step + 1), lambda _: list(losses))


@training
def standard_containers():
    recent = collections.deque(maxlen=3)
    progress = Progress(0)
    stopper = Stopper()
    by_parity = collections.defaultdict(list)
    counts = collections.Counter()
    seen = set()
    array = np.zeros(2)

    def step(step, state):
        recent.append(step)
        progress["count"] += 1
        progress.total += step
        stopper.bad += 1
        stopper.history.append(Record(step, torch.rand(1)))
        by_parity[step % 2].append(step)
        counts[step % 3, "key"] += 1
        seen.add(step)
        array[:] += step
        if step == 1:
            state["late"] = [collections.deque(maxlen=2), collections.defaultdict(int), Progress(5), Stopper()]
        if step > 1:
            state["late"][0].append(step)
            state["late"][1][step] += state["late"][2].total + state["late"][3].bad

    entries = {"a": recent, "b": progress, "c": stopper, "d": by_parity, "e": counts, "f": seen, "g": array}
    own = (recent, progress, stopper.history, by_parity, counts, seen, array)
    return Training(entries, step, lambda state: (own, progress.total, stopper.bad, state["late"][:2]))


@training
def random_generators():
    generators = [np.random.default_rng(0), np.random.RandomState(0), random.Random(0)]
    torch_generator = torch.Generator().manual_seed(0)
    drawn = []

    def step(*_):
        drawn.extend(generator.random() for generator in generators)
        drawn.append(torch.rand(1, generator=torch_generator).item())

    return Training({"generators": [*generators, torch_generator], "drawn": drawn}, step, lambda _: drawn)


@training
def local_classes():
    class Phase(enum.Enum):
        WARM_UP = 0
        MAIN = 1

    @dataclasses.dataclass(frozen=True)
    class Stage:
        phase: Phase

    stages = [Stage(Phase.WARM_UP), Stage(Phase.MAIN)]

    def step(step, state):
        if step == 1:
            state["stage"] = stages[1]
            state["by_phase"][Phase.MAIN] = step

    def result(state):
        return state["stage"] == stages[1], stages[0].phase is Phase.WARM_UP, state["by_phase"][Phase.MAIN]

    return Training({"stage": stages[0], "by_phase": {}}, step, result)


@training
def channels_last_with_a_fused_optimizer():
    model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.Conv2d(4, 2, 1)).to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02, fused=True)

    def step(step, state):
        descend(model, optimizer, shape=(2, 3, 5, 5))
        if step == 1:
            state["copy"] = model[0].weight.detach().clone()

    return Training({"model": model, "optimizer": optimizer}, step, lambda state: (model, optimizer, state["copy"]))


class MasterWeights(torch.optim.Optimizer):
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state.setdefault("kind", "master")
            state.setdefault("master", parameter.detach().float()).sub_(parameter.grad, alpha=1e-3)
            parameter.data.copy_(state["master"])


@training
def fp32_master_weights():
    model = nn.Linear(4, 4, dtype=torch.bfloat16)
    optimizer = MasterWeights(model.parameters(), {})
    return Training({"model": model, "optimizer": optimizer}, lambda *_: descend(model, optimizer), lambda _: optimizer)


@training
def references_into_an_optimizer():
    model = nn.Linear(4, 4)
    rate = torch.tensor(0.1)
    optimizer = torch.optim.SGD(model.parameters(), lr=rate, momentum=0.9)
    group = optimizer.param_groups[0]

    def step(step, _):
        rate.mul_(0.9)
        group["momentum"] = 0.1 * (step + 1)
        descend(model, optimizer)

    return Training({"model": model, "optimizer": optimizer}, step, lambda _: model)


@training
def parameters_in_any_order():
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    parameters = list(model.named_parameters())
    random.SystemRandom().shuffle(parameters)
    optimizer = torch.optim.Adagrad(parameters, lr=0.1)
    return Training({"optimizer": optimizer, "model": model}, lambda *_: descend(model, optimizer), lambda _: model)


class WarmUp(torch.optim.lr_scheduler.LRScheduler):
    """Like many schedulers in the wild, it has another scheduler, and so the optimizer, in its state dict."""

    def __init__(self, optimizer, after):
        self.after = after
        self.optimizer = optimizer
        self.steps = 0

    def step(self):
        self.steps += 1
        if self.steps > 1:
            self.after.step()


@training
def a_scheduler_inside_a_state_dict():
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = WarmUp(optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5))

    def step(*_):
        descend(model, optimizer)
        scheduler.step()

    return Training({"model": model, "optimizer": optimizer, "scheduler": scheduler}, step, lambda _: model)


@training
def replaced_objects_are_left_alone():
    """The initial values are the model's own tensors and a view of the data. Restoring must not write into these."""
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    data = torch.arange(float(STEPS))

    def step(step, state):
        descend(model, optimizer)
        state["batch"] = data[step : step + 1]
        if step == 1:
            state["best"] = copy.deepcopy(model.state_dict())

    entries = {"best": model.state_dict(), "model": model, "optimizer": optimizer, "batch": data[:1]}
    return Training(entries, step, lambda state: (model, data, state["best"], state["batch"]))


@training
def swapped_buffers_and_late_tensors():
    first = torch.zeros(2)
    second = torch.ones(2)
    buffers = [first, second]
    average = {}

    def step(step, _):
        buffers.reverse()
        buffers[0] += step
        if step >= 2:
            average.setdefault("value", nn.Parameter(torch.zeros(2))).data.lerp_(first, 0.1)

    return Training({"buffers": buffers, "average": average}, step, lambda _: (first, second, average))


@training
def a_teacher_that_begins_as_an_alias():
    student = nn.Linear(4, 4)
    teacher = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(student.parameters(), lr=0.1)
    pairs = list(zip(teacher.parameters(), student.parameters(), strict=True))
    for average, parameter in pairs:
        average.data = parameter.data

    def step(*_):
        descend(student, optimizer)
        for average, parameter in pairs:
            average.data = 0.9 * average.data + 0.1 * parameter.data

    entries = {"teacher": teacher, "student": student, "optimizer": optimizer}
    return Training(entries, step, lambda _: (student, teacher))


@training
def buffers_that_are_assigned():
    model = nn.Module()
    zeros = torch.zeros(1)
    for name, value in (("first", zeros), ("second", zeros), ("late", None), ("integer", torch.tensor(0))):
        model.register_buffer(name, value)

    def step(step, _):
        model.first = model.first + 1
        model.second = torch.cat([model.second, model.first])
        model.late = torch.ones(2) if model.late is None else model.late + step
        model.integer = 0.9 * model.integer + 1

    return Training({"model": nn.Sequential(model)}, step, lambda _: model)


class Namespace(dict):
    def __init__(self, **items):
        super().__init__(items)
        self.__dict__ = self


@training
def entries_that_are_also_in_a_state_dict():
    history = []
    generator = np.random.default_rng(0)
    holder = Holder(history=history, generator=generator, counters=Namespace(steps=0))

    def step(*_):
        holder.counters.steps += 1
        holder.history.append(generator.random())

    entries = {"holder": holder, "history": history, "generator": generator}
    return Training(entries, step, lambda _: (history, holder.counters))


@training
def tied_weights_and_constant_infinities():
    model = tied_model()
    model.mask = nn.Parameter(torch.tensor([0, -math.inf]), requires_grad=False)
    model.register_buffer("limit", torch.tensor(math.inf))
    optimizer = torch.optim.Adam(model.parameters())
    return Training({"model": model, "optimizer": optimizer}, lambda *_: descend(model, optimizer), lambda _: model)


@training
def a_frozen_base():
    model = adapted_model()
    optimizer = torch.optim.Adam(model[1].parameters())
    entries = {"model": model, "optimizer": optimizer}
    return Training(entries, lambda *_: descend(model, optimizer), lambda _: model, {"skip_frozen": ["model"]})


@pytest.mark.slow
@pytest.mark.parametrize("build", TRAININGS, ids=lambda build: build.__name__)
def test_a_resumed_training_equals_the_undisturbed_one(tmp_path, caplog, build):
    expected = train(build, tmp_path / "undisturbed")
    for total in (3, 5):
        train(build, tmp_path / "resumed", total)
    assert train(build, tmp_path / "resumed") == expected
    assert said(caplog) == []


SCRIPT = """
import enum, sys, raylaunch
class Phase(enum.Enum):
    WARM_UP = 0
class Progress(dict):
    pass
progress = Progress(count=0)
with raylaunch.State({"progress": progress}, path=sys.argv[1]) as state:
    for step in state.steps(int(sys.argv[2])):
        progress["count"] += 1
        if step == 0:
            state["phase"] = Phase.WARM_UP
print(progress["count"], state["phase"] is Phase.WARM_UP)
"""


@pytest.mark.nightly
def test_the_classes_of_a_script_are_those_of_the_new_process(tmp_path):
    for total in ("3", "6"):
        printed = subprocess.check_output([sys.executable, "-c", SCRIPT, tmp_path, total], text=True)
    assert printed.split() == ["6", "True"]


@pytest.mark.slow
@pytest.mark.parametrize("build", TRAININGS, ids=lambda build: build.__name__)
def test_entries_that_are_added_before_the_loop_are_restored_or_refused(tmp_path, caplog, build):
    def train_with_late_entries(total):
        torch.manual_seed(0)
        training = build()
        (first_name, first_value), *late_entries = training.entries.items()
        with raylaunch.State({first_name: first_value}, path=tmp_path / "resumed", **training.options) as state:
            for name, value in late_entries:
                state[name] = value
            for step in state.steps(total):
                training.step(step, state)
        return plain(training.result(state))

    if build in (parameters_in_any_order, entries_that_are_also_in_a_state_dict):
        with pytest.raises(StateError, match="constructor"):
            train_with_late_entries(3)
        return
    train_with_late_entries(3)
    assert train_with_late_entries(STEPS) == train(build, tmp_path / "undisturbed")
    assert said(caplog) == []


# -- what is refused -------------------------------------------------------------------------------------------------


class TensorSubclass(torch.Tensor):
    pass


def contains_itself():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    "make",
    [
        lambda: types.SimpleNamespace(bad=threading.Lock()),
        threading.Lock,
        lambda: np.array([[], [1]], dtype=object),
        lambda: {nn.Parameter(torch.ones(1)): 0},
        lambda: torch.ones(1).as_subclass(TensorSubclass),
        lambda: torch.ones(1).to_sparse(),
        lambda: nn.LazyLinear(1),
        lambda: [].append,
        contains_itself,
    ],
)
def test_a_value_that_cannot_be_restored_in_place_is_refused_at_once(make):
    with pytest.raises(StateError, match=r"outer\.inner"):
        raylaunch.State({"outer": {"inner": make()}})


def local_class():
    @dataclasses.dataclass
    class Local:
        pass

    return Local()


@pytest.mark.parametrize("make", [lambda: nn.Linear(1, 1), threading.Lock, local_class])
def test_a_late_value_that_a_new_process_cannot_restore_is_refused_before_it_is_saved(tmp_path, make):
    late = []
    with pytest.raises(StateError, match=r"late\.0"):
        train(lambda: Training({"late": late}, lambda *_: late.append(make()), None), tmp_path)
    assert list(tmp_path.glob("step-*")) == []


@pytest.mark.filterwarnings("ignore:.set_vital. is deprecated")  # torchdata 0.11 calls it
def test_a_stateful_loader_is_refused_until_it_is_in_per_rank():
    from torchdata.stateful_dataloader import StatefulDataLoader

    loader = StatefulDataLoader(range(4))
    with pytest.raises(StateError, match="per_rank"):
        raylaunch.State({"data": [loader]})
    raylaunch.State({}, per_rank={"data": [loader]})


def test_an_iterable_object_is_no_loader(tmp_path):
    class Schedules(Holder):
        def __iter__(self):
            return iter(self.rates)

    raylaunch.State({"schedules": Schedules(rates=[1])}, path=tmp_path).save()
    assert list(raylaunch.State({"schedules": Schedules(rates=[])}, path=tmp_path)["schedules"]) == [1]


def test_an_entry_that_cannot_be_pickled_is_named():
    with pytest.raises(StateError, match="'second'"):
        raylaunch.State({"first": Holder(), "second": Holder(lock=threading.Lock())})


def test_objects_that_swap_their_places_are_refused(tmp_path):
    models = [nn.Linear(1, 1), nn.Linear(1, 1)]
    with pytest.raises(StateError, match=r"models\.1"):
        train(lambda: Training({"models": models}, lambda *_: models.reverse(), None), tmp_path, 1)


# -- what is reported ------------------------------------------------------------------------------------------------


class Forgetful:
    def __init__(self):
        self.count = 0
        self.average = torch.zeros(5000)

    def state_dict(self):
        return {"count": self.count, "average": self.average.clone()}

    def load_state_dict(self, state):
        self.average = state["average"].flip(0)


def test_an_object_that_loads_something_else_is_reported(tmp_path, caplog):
    def build():
        forgetful = Forgetful()

        def step(*_):
            forgetful.count += 1
            forgetful.average[0] += 1

        return Training({"forgetful": forgetful}, step, lambda _: None)

    train(build, tmp_path, 2)
    train(build, tmp_path, 3)
    (message,) = said(caplog)
    assert "forgetful.count" in message
    assert "forgetful.average" in message


@pytest.mark.parametrize("is_ignored", [False, True])
@pytest.mark.parametrize("mistake", ["optimizer", "scheduler", "gradients"])
def test_an_inner_optimizer_hides_no_mistake(tmp_path, caplog, mistake, is_ignored):
    model = nn.Linear(4, 4)
    optimizer = torch.optim.Adam(model.parameters())
    objects = {"model": model, "optimizer": optimizer, "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1)}
    entries = {name: value for name, value in objects.items() if name != mistake}
    errors = []
    try:
        for _ in raylaunch.State(entries, path=tmp_path, ignore_warnings=[mistake] if is_ignored else []).steps(4):
            learner = copy.deepcopy(model)
            descend(learner, torch.optim.Adam(learner.parameters()))
            model(torch.ones(4)).sum().backward()
            if mistake != "gradients":
                optimizer.step()
                objects["scheduler"].step()
    except StateError as error:
        errors.append(str(error))
    names_mistake = [f'ignore_warnings=["{mistake}"]' in message for message in [*errors, *said(caplog)]]
    assert names_mistake == ([] if is_ignored else [True])


def test_a_trained_parameter_that_is_in_no_entry_is_refused(tmp_path):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.Adam([*model.parameters(), nn.Parameter(torch.ones(1))])
    with pytest.raises(StateError, match="adam trains a parameter that is in no entry"):
        list(raylaunch.State({"model": model, "adam": optimizer}, path=tmp_path).steps(0))


@pytest.mark.parametrize(
    ("before", "after", "fact"),
    [
        (Holder, type("Other", (Holder,), {}), "Other"),
    ],
    ids=["class"],
)
def test_an_entry_that_the_program_has_changed_is_reported(tmp_path, caplog, before, after, fact):
    train(lambda: Training({"entry": before()}, print, lambda _: None), tmp_path, 1)
    raylaunch.State({"entry": after()}, path=tmp_path)
    (message,) = said(caplog)
    assert fact in message


@pytest.mark.parametrize("change", ["group", "removal"])
def test_a_change_of_structure_gets_one_warning(tmp_path, caplog, change):
    def build():
        model = adapted_model()
        optimizer = torch.optim.SGD(model[1].parameters(), lr=0.1)

        def step(step, _):
            if step == 1 and change == "removal":
                model[0].bias = None
            elif step == 1:
                optimizer.add_param_group({"params": model[0].parameters()})

        return Training({"model": model, "optimizer": optimizer}, step, lambda _: None, {"save_interval_seconds": 0})

    train(build, tmp_path)
    assert len([message for message in said(caplog) if "new process" in message]) == 1


def test_freezing_and_unfreezing_in_the_loop_are_restored(tmp_path):
    def build():
        model = adapted_model()
        optimizer = torch.optim.Adam(model.parameters())

        def step(_, state):
            if state.step == 2:
                model[0].requires_grad_(True)
                model[1].bias.requires_grad_(False)
            descend(model, optimizer)

        return Training({"model": model, "optimizer": optimizer}, step, lambda _: model, {"skip_frozen": ["model"]})

    expected = train(build, tmp_path / "undisturbed")
    for total in (4, 4, 6):
        train(build, tmp_path / "resumed", total)
    assert train(build, tmp_path / "resumed") == expected


def widen(model):
    model[0].weight.data = torch.cat([model[0].weight.data, torch.rand(1, 4)])
    model[1].weight.data = torch.cat([model[1].weight.data, torch.rand(4, 1)], dim=1)


CHANGES = {
    "tie to the first": lambda model: setattr(model[1], "weight", model[0].weight),
    "tie to the second": lambda model: setattr(model[0], "weight", model[1].weight),
    "dtype": nn.Module.double,
    "tie and dtype": lambda model: setattr(model.double()[1], "weight", model[0].weight),
    "shape": widen,
    "shared module": lambda model: model.add_module("1", model[0]),
}


def changing_training(change, width=4):
    model = nn.Sequential(nn.Linear(4, width, bias=False), nn.Linear(width, 4, bias=False))
    optimizer = torch.optim.Adam([{"params": model[0].parameters()}, {"params": model[1].parameters(), "lr": 0.1}])

    def step(step, _):
        if step == 2:
            change(model)
            optimizer.state.clear()
        descend(model, optimizer)

    return Training({"model": model, "optimizer": optimizer}, step, lambda _: [model, optimizer])


@pytest.mark.parametrize("name", CHANGES)
def test_a_changed_structure_is_refused_and_never_saved(tmp_path, name):
    build = functools.partial(changing_training, CHANGES[name])
    train(build, tmp_path, total=2)
    with pytest.raises(StateError, match=r"model\.\d\.weight"):
        train(build, tmp_path)
    assert raylaunch.State.peek(tmp_path).step == 2

    edited = build()
    CHANGES[name](edited.entries["model"])
    with pytest.raises(StateError, match=r"model\.\d\.weight"):
        train(lambda: edited, tmp_path)


def test_the_set_up_may_cast_and_tie_after_the_state_but_not_resize(tmp_path):
    def run(change, total):
        model = changing_training(None).entries["model"]
        with raylaunch.State({"model": model}, path=tmp_path / change) as state:
            CHANGES[change](model)
            return list(state.steps(total))

    assert [run("tie and dtype", total) for total in (1, 2)] == [[0], [1]]
    with pytest.raises(StateError, match="shape"):
        run("shape", 0)


def test_a_parameter_outside_of_a_module_keeps_its_shape(tmp_path):
    scale = nn.Parameter(torch.ones(2))
    training = Training({"scale": scale}, lambda *_: setattr(scale, "data", torch.ones(3)), lambda _: None)
    raylaunch.State(training.entries, path=tmp_path).save()
    for message in ("shape of scale", "scale had the shape"):
        with pytest.raises(StateError, match=message):
            train(lambda: training, tmp_path)


def test_a_replaced_module_is_reported(tmp_path, caplog):
    train(lambda: changing_training(lambda model: model.add_module("1", nn.Linear(4, 4, bias=False))), tmp_path)
    assert ["new process" in message for message in said(caplog)] == [True]


# -- wrappers, and frozen parameters ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_another_memory_format_and_a_compiled_model_continue_a_training(tmp_path):
    compiled = functools.partial(torch.compile, backend="eager")

    def build(*, changed):
        model = nn.Sequential(nn.Conv2d(3, 4, 3))
        model.to(memory_format=torch.channels_last if changed else torch.contiguous_format)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.02, fused=True)
        wrapped = compiled(nn.Sequential(compiled(model[0]))) if changed else model
        return Training(
            {"model": wrapped, "optimizer": optimizer},
            lambda *_: descend(model, optimizer, shape=(2, 3, 5, 5)),
            lambda _: model[0].weight.flatten().tolist(),
        )

    expected = train(lambda: build(changed=False), tmp_path / "undisturbed")
    train(lambda: build(changed=False), tmp_path / "resumed", 4)
    assert train(lambda: build(changed=True), tmp_path / "resumed")[1] == pytest.approx(expected[1], abs=1e-5)


def checkpoint_bytes(path) -> int:
    return sum(file.stat().st_size for file in path.rglob("*.distcp"))


def test_skip_frozen_leaves_the_base_out(tmp_path, caplog):
    def build(**options):
        model = nn.Sequential(nn.Linear(500, 500).requires_grad_(False), nn.Linear(500, 1))
        return Training({"model": model}, lambda *_: None, lambda _: None, {"keep": 1, **options})

    train(build, tmp_path, 1)
    train(build, tmp_path, 2)
    assert said(caplog) == []
    earlier_bytes = checkpoint_bytes(tmp_path)  # The checkpoint that completes a training stays.
    assert earlier_bytes > 2e6
    train(lambda: build(skip_frozen=["model"]), tmp_path, 3)
    assert 0 < checkpoint_bytes(tmp_path) - earlier_bytes < 1e5


def test_tied_weights_are_stored_once(tmp_path):
    model = nn.Sequential(nn.Linear(500, 500), nn.Linear(500, 500))
    model[1].weight = model[0].weight
    train(lambda: Training({"model": model}, lambda *_: None, lambda _: None), tmp_path, 1)
    assert 1e6 < checkpoint_bytes(tmp_path) < 1.1e6


def test_a_skipped_parameter_that_changes_is_an_error(tmp_path):
    def build(*, changes):
        model = adapted_model()
        if changes == "before loading":
            model[0].weight[0, 0] += 1

        def step(*_):
            if changes == "in a step":
                model[0].weight.data[0, 0] += 1

        return Training({"model": model}, step, lambda _: None, {"skip_frozen": ["model"]})

    train(lambda: build(changes=""), tmp_path, 2)
    for changes in ("before loading", "in a step"):
        with pytest.raises(StateError, match=r"model\.0\.weight"):
            train(lambda: build(changes=changes), tmp_path)  # noqa: B023


@pytest.mark.parametrize("skip_frozen", [[], ["model"]])
def test_a_quantized_layer_may_cast_its_frozen_bias(tmp_path, monkeypatch, skip_frozen):
    # bitsandbytes isn't a dependency of the tests, so the loop casts the bias as that library's forward pass does.
    library = types.SimpleNamespace(Linear4bit=nn.Linear, Linear8bitLt=nn.Linear)
    monkeypatch.setitem(sys.modules, "bitsandbytes.nn", library)

    def run():
        torch.manual_seed(0)
        model = nn.Linear(2, 2).requires_grad_(False)
        with raylaunch.State({"model": model}, path=tmp_path, skip_frozen=skip_frozen) as state:
            for _ in state.steps(2):
                model.bias.data = model.bias.data.bfloat16()
        return model.bias.dtype, model.bias.tolist()

    expected = run()
    assert run() == expected
