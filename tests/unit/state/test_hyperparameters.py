"""Which training does a new run continue? Late schedulers, changed hyperparameters, and objects that State lacks."""

from __future__ import annotations

import contextlib
import sys
import types

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import lr_scheduler as schedules

import raylaunch
from raylaunch import StateError
from tests.helpers.tiers import mostly_nightly
from tests.unit.state.entries import Holder
from tests.unit.state.observations import said

SCHEDULES = {
    "cosine": schedules.CosineAnnealingLR,
    "one cycle": lambda optimizer, total: schedules.OneCycleLR(optimizer, 0.1, total_steps=total),
    "lambda": lambda optimizer, total: schedules.LambdaLR(optimizer, lambda step: 1 - step / total),
    "milestones": lambda optimizer, total: schedules.MultiStepLR(optimizer, [total - 2]),
    "sequential": lambda optimizer, total: schedules.SequentialLR(optimizer, phases(optimizer, total), [2]),
    "chained": lambda optimizer, total: schedules.ChainedScheduler(phases(optimizer, total)),
}


def phases(optimizer, total):
    return [schedules.LinearLR(optimizer, total_iters=2), schedules.CosineAnnealingLR(optimizer, total)]


def train(path, total, *, schedule=None, rate=0.1, is_late=False, fails_at=None, **options):
    """Return the rate, the momentum and the optimizer's step count in each step."""
    weight = nn.Parameter(torch.ones(1))
    optimizer = torch.optim.Adam([weight], lr=rate)
    entries = {"weight": weight, "optimizer": optimizer}
    if schedule is not None and not is_late:
        entries["scheduler"] = schedule(optimizer, total)
    values = []
    with contextlib.suppress(InterruptedError), raylaunch.State(entries, path=path, **options) as state:
        if is_late:
            state["scheduler"] = schedule(optimizer, total)
        for step in state.steps(total):
            if step == fails_at:
                raise InterruptedError
            weight.grad = torch.ones(1)
            optimizer.step()
            group = optimizer.param_groups[0]
            values.append((float(group["lr"]), group["betas"][0], int(optimizer.state[weight]["step"])))
            if schedule is not None:
                state["scheduler"].step(*[1.0] * isinstance(state["scheduler"], schedules.ReduceLROnPlateau))
            if step + 1 == fails_at:
                state.save()
    return values


@pytest.mark.slow
@pytest.mark.parametrize("is_late", [False, True], ids=["initial", "late"])
@pytest.mark.parametrize("name", mostly_nightly(SCHEDULES))
def test_a_schedule_resumes_and_is_extended_only_on_request(tmp_path, caplog, name, is_late):
    options = {"schedule": SCHEDULES[name], "is_late": is_late}
    path = tmp_path / "run"
    assert train(path, 8, fails_at=5, **options) + train(path, 8, **options) == train(tmp_path / "8", 8, **options)
    assert said(caplog) == []

    if name != "lambda":  # Code isn't compared.
        with pytest.raises(StateError, match=r'scheduler.*another path.*"program".*"saved"'):
            train(path, 16, **options)
    extension = train(path, 16, fails_at=11, hyperparameter_policy="program", **options) + train(path, 16, **options)
    assert extension == train(tmp_path / "16", 16, **options)[8:]


@pytest.mark.parametrize("convert", [float, torch.tensor])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"schedule": SCHEDULES["cosine"], "is_late": True},
        {"schedule": lambda optimizer, _: schedules.ReduceLROnPlateau(optimizer)},
    ],
    ids=["constant", "cosine", "plateau"],
)
def test_a_changed_rate_is_an_error_until_the_user_chooses(tmp_path, options, convert):
    def run(name, rate, **more):
        return train(tmp_path / name, 8, rate=convert(rate), **options, **more)

    run("run", 0.5, fails_at=2)
    with pytest.raises(StateError, match=r"0\.25 .* 0\.5"):
        run("run", 0.25)
    assert run("run", 0.25, fails_at=4, hyperparameter_policy="saved") == run("old", 0.5)[2:4]
    assert run("run", 0.25, hyperparameter_policy="program") == run("new", 0.25)[4:]


@pytest.mark.nightly
def test_a_rate_that_follows_the_world_size_needs_a_policy_in_a_new_run(cluster, tmp_path):
    def run(total, policy):
        return train(tmp_path / "run", total, rate=0.1 * dist.get_world_size(), hyperparameter_policy=policy)[-1][0]

    train(tmp_path / "run", 1, rate=0.1)
    assert "hyperparameters have changed" in str(cluster.run("aa", run, 2, "error"))
    assert set(cluster.run("aa", run, 2, "error")) == {0.1}  # This is a restart.


def test_a_choice_that_is_impossible_is_refused(tmp_path):
    def with_two_schedulers(total):
        optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))])
        entries = {"optimizer": optimizer, "schedulers": phases(optimizer, total)}
        raylaunch.State(entries, path=tmp_path / "two", hyperparameter_policy="program").save()

    with_two_schedulers(4)
    with pytest.raises(StateError, match=r"State\.load"):
        with_two_schedulers(8)


@pytest.mark.parametrize("policy", ["error", "saved", "program"])
def test_a_resume_does_not_call_the_function_of_a_schedule(tmp_path, caplog, policy):
    calls = []

    def schedule(optimizer, _total):
        return schedules.LambdaLR(optimizer, lambda step: calls.append(step) or 1 / len(calls))

    train(tmp_path, 4, schedule=schedule, fails_at=2)
    train(tmp_path, 4, schedule=schedule, hyperparameter_policy=policy)
    assert calls == [0, 1, 2, 0, 3, 4]
    assert said(caplog) == []


@pytest.mark.parametrize("is_late", [False, True], ids=["initial", "late"])
@pytest.mark.parametrize("saved", [None, {}, (), 0], ids=repr)
def test_a_scheduler_without_a_state(tmp_path, caplog, saved, is_late):
    class Halving:
        def __init__(self, optimizer, _total):
            self.optimizer = optimizer

        def step(self):
            self.optimizer.param_groups[0]["lr"] /= 2

        def state_dict(self):
            return saved

        def load_state_dict(self, state):
            assert state == saved

    options = {"schedule": Halving, "is_late": is_late}
    path = tmp_path / "run"
    assert train(path, 4, fails_at=2, **options) + train(path, 4, **options) == train(tmp_path / "4", 4, **options)
    assert said(caplog) == []
    with pytest.raises(StateError, match=r"State\.load"):
        train(path, 8, rate=0.2, hyperparameter_policy="program", **options)


def test_other_saved_values_win_without_a_comparison(tmp_path, caplog):
    for started_at in (1, 2):
        config = {"started_at": started_at}
        with raylaunch.State({"config": config}, path=tmp_path) as state:
            state.save()
    assert config == {"started_at": 1}
    assert said(caplog) == []


class Decay(Holder):
    def step(self):
        self.optimizer.param_groups[0]["lr"] -= 0.1 / self.total


def test_a_hand_written_schedule_is_never_extended_at_a_rate_of_zero(tmp_path):
    options = {"schedule": lambda optimizer, total: Decay(optimizer=optimizer, total=total)}
    train(tmp_path, 4, **options)
    with pytest.raises(StateError, match=r"State\.load"):
        train(tmp_path, 8, hyperparameter_policy="program", **options)


def test_a_late_object_that_is_missing_or_new_is_an_error(tmp_path):
    late = {"schedule": SCHEDULES["cosine"], "is_late": True}
    for name, before, after in (("missing", late, {}), ("new", {}, late)):
        train(tmp_path / name, 8, fails_at=4, **before)
        with pytest.raises(StateError, match="scheduler"):
            train(tmp_path / name, 8, **after)
    with pytest.raises(StateError, match="optimizer"):
        raylaunch.State({}, path=tmp_path / "missing").save()
    assert len(train(tmp_path / "missing", 8, **late)) == 4


def test_a_late_number_is_restored_unless_the_program_has_read_it(tmp_path):
    for total in (2, 5):
        with raylaunch.State({}, per_rank={"own": None}, path=tmp_path) as state:
            state["steps"] = 0
            state["own"] = own = torch.zeros(1)
            state["starts"] = state["starts"] + 1 if "starts" in state else 1
            for _ in state.steps(total):
                state["steps"] += 1
                own += 1
    assert (state["steps"], own.item(), state["starts"]) == (5, 5, 2)


def test_a_restored_object_cannot_be_replaced_before_the_loop():
    state = raylaunch.State({"holder": Holder()})
    with pytest.raises(StateError, match="holder"):
        state["holder"] = Holder()


@pytest.mark.parametrize("omitted", ["SGD", "ReduceLROnPlateau", None])
def test_an_optimizer_or_a_scheduler_in_no_entry_is_refused(tmp_path, caplog, omitted):
    model = nn.Linear(1, 1)
    model.optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    objects = [model, model.optimizer, schedules.ReduceLROnPlateau(model.optimizer)]
    wrapper = Holder(objects=[value for value in objects if type(value).__name__ != omitted])
    with pytest.raises(StateError, match=omitted) if omitted else contextlib.nullcontext():
        for _ in raylaunch.State({"wrapper": wrapper}, path=tmp_path).steps(3):
            model(torch.ones(1)).backward()
            model.optimizer.step()
            model.optimizer.zero_grad()
    assert said(caplog) == []


def test_a_late_scheduler_does_not_mistake_restored_items_for_the_programs(tmp_path):
    def run(total, *, eps, **options):
        weight = nn.Parameter(torch.ones(1))
        optimizer = torch.optim.Adam([{"params": [weight], "k": 0}], eps=eps)
        with raylaunch.State({"weight": weight, "optimizer": optimizer}, path=tmp_path, **options) as state:
            state["scheduler"] = schedules.StepLR(optimizer, 1)
            for _ in state.steps(total):
                optimizer.param_groups[0]["k"] += 1  # Prodigy counts its steps in this way.
        return optimizer.param_groups[0]["k"], optimizer.param_groups[0]["eps"]

    run(2, eps=0.1)
    assert run(4, eps=0.1) == (4, 0.1)
    with pytest.raises(StateError, match="eps"):
        run(6, eps=0.2)
    assert run(6, eps=0.2, hyperparameter_policy="program") == (6, 0.2)


def test_accelerates_wrapper_does_not_hide_another_class(tmp_path):
    class AcceleratedOptimizer(torch.optim.Optimizer):
        def __init__(self, optimizer):
            vars(self).update(vars(optimizer), optimizer=optimizer)

    def run(optimizer_class):
        optimizer = optimizer_class([nn.Parameter(torch.ones(1))])
        raylaunch.State({"optimizer": AcceleratedOptimizer(optimizer)}, path=tmp_path).save()

    run(torch.optim.Adam)
    with pytest.raises(StateError, match="class is 'RAdam'"):
        run(torch.optim.RAdam)


@pytest.mark.parametrize("t_in_epochs", [True, False])
def test_a_schedule_of_timm_is_extended(tmp_path, monkeypatch, t_in_epochs):
    class Scheduler:
        """timm itself would need torchvision."""

        def __init__(self, optimizer, total):
            self.optimizer = optimizer
            self.t_initial = total
            self.t_in_epochs = t_in_epochs

        def state_dict(self):
            return {"t_initial": self.t_initial, "t_in_epochs": t_in_epochs}

        def load_state_dict(self, state):
            vars(self).update(state)

        def step_update(self, step):
            if not t_in_epochs:
                self.optimizer.param_groups[0]["lr"] = 1 - step / 2 / self.t_initial

        def step(self, epoch):
            if t_in_epochs:
                self.optimizer.param_groups[0]["lr"] = 1 - epoch / self.t_initial

    def rates(name, total):
        optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))])
        scheduler = Scheduler(optimizer, total)
        entries = {"optimizer": optimizer, "scheduler": scheduler}
        with raylaunch.State(entries, path=tmp_path / name, hyperparameter_policy="program") as state:
            loader = state.loader(range(2), global_batch_size=1)
            for epoch in state.epochs(total):
                for _ in loader:
                    yield optimizer.param_groups[0]["lr"]
                    scheduler.step_update(state.step + 1)
                scheduler.step(epoch + 1)

    monkeypatch.setitem(sys.modules, "timm.scheduler.scheduler", types.SimpleNamespace(Scheduler=Scheduler))
    list(rates("extended", total=2))
    assert list(rates("extended", total=4)) == list(rates("long", total=4))[4:]
