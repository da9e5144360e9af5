"""After its first steps, State ends a job only for a certain mistake. Each correct program has a mistaken sibling."""

from __future__ import annotations

import contextlib

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, StepLR

import raylaunch
from raylaunch import StateError
from raylaunch._internal.core.protocol.events import StateAction
from tests.helpers.divided_optimizer import DividedMomentum
from tests.helpers.tiers import mostly_nightly
from tests.unit.state.observations import error_of, said


def new_entries():
    torch.manual_seed(0)
    model = nn.Linear(1, 1)
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)}


def update(entries):
    entries["model"](torch.ones(1)).square().sum().backward()
    entries["optimizer"].step()
    entries["optimizer"].zero_grad()


# -- steps that are left early -----------------------------------------------------------------------------------------


def batches_of_each_step(state, style, micro_batch_size):
    """Yield each step's pairs of a batch and its weight. The steps 0 and 7 begin with a NaN."""
    data = torch.linspace(0, 1, 80)[:, None]
    data[[0, 56]] = torch.nan
    first = state.loader(range(80), 8) if style == "further loader" else None
    loader = state.loader(data, 8, micro_batch_size=micro_batch_size, shuffle=False)

    def pairs(batches):
        return ((next(batches), 1 / loader.batches_per_step) for _ in range(loader.batches_per_step))

    if style == "endless":
        batches = loader.endless()
        yield from (pairs(batches) for _ in state.steps(20))
    elif style == "steps":
        yield from (batches for _ in state.epochs(2) for _, batches in loader.steps())
    else:
        for _ in state.epochs(2):
            batches = (batch for _, batch in loader)
            yield from (pairs(batches) for _ in first)


def skip_bad_steps(style, micro_batch_size, *, response="skip", path=None, pause_at=None):
    entries = new_entries()
    model, optimizer = entries.values()
    with contextlib.suppress(raylaunch.PlannedExit), raylaunch.State(entries, path=path) as state:
        for pairs in batches_of_each_step(state, style, micro_batch_size):
            for batch, weight in pairs:
                loss = (model(batch) - 1).square().mean()
                if not loss.isfinite():
                    break
                (loss * weight).backward()
            if response == "partial update" and state.step == 7:
                model(torch.ones(1)).backward()
            gradient = torch.zeros(1, 1) if model.weight.grad is None else model.weight.grad
            model.bias.grad = None
            is_bad = loss.isnan().float()
            if dist.is_initialized():
                dist.all_reduce(is_bad)
                dist.all_reduce(gradient.div_(dist.get_world_size()))
            if response != "skip" or not is_bad:
                optimizer.step()
            optimizer.zero_grad()
            if state.step == pause_at:
                state.pause()
        return model.weight.item()


@pytest.mark.parametrize("style", mostly_nightly(["steps", "endless", "further loader"], first_tier=1))
def test_a_step_may_leave_its_batches_if_no_update_uses_them(tmp_path, caplog, style):
    expected = skip_bad_steps(style, 8)
    divided = skip_bad_steps(style, 2)
    assert divided == pytest.approx(expected)
    assert skip_bad_steps(style, 2, response="update without gradients") == divided
    assert said(caplog) == []
    if style != "further loader":  # Such a loader is ahead of the test's generator after a resume.
        assert skip_bad_steps(style, 2, path=tmp_path, pause_at=7) is None
        assert skip_bad_steps(style, 2, path=tmp_path) == divided
    with pytest.raises(StateError, match=r"ended early|middle of a global batch"):
        skip_bad_steps(style, 2, response="partial update")


def test_one_rank_may_leave_its_batches_while_the_other_finishes_them(cluster):
    def run():
        return [skip_bad_steps(style, 1) for style in ("steps", "endless")]

    assert cluster.run("aa", run, agents=False) == [pytest.approx([skip_bad_steps("steps", 8)] * 2)] * 2


@pytest.mark.parametrize("short_step", [0, 7])
def test_a_program_that_updates_by_hand_is_judged_by_its_first_step(short_step):
    def first_samples():
        with raylaunch.State({}) as state:
            batches = state.loader(range(40), 2, micro_batch_size=1, shuffle=False).endless()
            taken = [[next(batches).item() for _ in range(1 if step == short_step else 2)] for step in state.steps(9)]
        return [samples[0] for samples in taken]

    if short_step:
        assert first_samples() == list(range(0, 18, 2))
    else:
        with pytest.raises(StateError, match="middle of a global batch"):
            first_samples()


def test_a_skipped_step_after_a_resize_is_no_change_of_the_steps_size(cluster, tmp_path):
    def run(total):
        entries = new_entries()
        with raylaunch.State(entries, path=tmp_path / "run") as state:
            batches = state.loader(range(99), 2).endless()
            for step in state.steps(total):
                next(batches)
                if step != 2:
                    next(batches)
                    update(entries)
        return state.step

    assert cluster.run("a", run, 2, agents=False) == [2]
    assert cluster.run("aa", run, 6, agents=False) == [6, 6]


def test_an_update_that_a_shrink_would_put_inside_a_step_is_announced_at_the_start(cluster):
    def run(*, accumulates):
        with raylaunch.State({}) as state:
            loader = state.loader(range(16), 8, micro_batch_size=4)
            batches = loader.endless()
            for _ in state.steps(1):
                for _ in range(loader.batches_per_step if accumulates else 1):
                    next(batches)

    cluster.elastic = True
    assert cluster.run("aa", lambda: [run(accumulates=True), run(accumulates=False)]) == [[None, None]] * 2
    assert len([message for message in cluster.messages if "after a shrink" in message]) == 1


# -- objects in no entry -----------------------------------------------------------------------------------------------


def train_epochs(state, entries, *, total=3, prologue=lambda: None, epilogue=lambda: None):
    with state:
        loader = state.loader(range(8), 1)
        for _ in state.epochs(total):
            prologue()
            for _ in loader:
                update(entries)
            epilogue()
    return state.step


@pytest.mark.parametrize("leftover", ["rate finder", "rate finder of a stateless optimizer", "earlier cell"])
def test_a_leftover_scheduler_is_refused_only_if_it_steps(caplog, leftover):
    def run(*, steps_on):
        entries = new_entries()
        if "stateless" in leftover:
            entries["optimizer"] = torch.optim.SGD(entries["model"].parameters())
        scheduler = ExponentialLR(entries["optimizer"], 1.1)
        if leftover == "earlier cell":
            entries["scheduler"] = StepLR(entries["optimizer"], 1)
        else:
            update(entries)
            scheduler.step()
        state = raylaunch.State({"model": entries["model"]} if "stateless" in leftover else entries)
        return train_epochs(state, entries, epilogue=scheduler.step if steps_on else lambda: None)

    assert (run(steps_on=False), said(caplog)) == (24, [])
    with pytest.raises(StateError, match="ExponentialLR is in no entry"):
        run(steps_on=True)


def test_a_forgotten_scheduler_of_the_epochs_is_refused_in_the_first_steps_and_not_in_a_resume(tmp_path):
    entries = new_entries()
    scheduler = StepLR(entries["optimizer"], 1)
    state = raylaunch.State(entries, path=tmp_path)
    with pytest.raises(StateError, match="StepLR is in no entry"):
        train_epochs(state, entries, epilogue=scheduler.step)
    assert state.step <= 2

    train_epochs(raylaunch.State(entries, path=tmp_path, ignore_warnings=["scheduler"]), entries, total=1)
    assert train_epochs(raylaunch.State(entries, path=tmp_path), entries, epilogue=scheduler.step) == 24


def test_a_parameter_in_no_entry_is_refused_only_when_it_is_unfrozen():
    entries = new_entries()
    backbone = nn.Linear(1, 1).requires_grad_(False)
    entries["optimizer"].add_param_group({"params": backbone.parameters()})
    assert train_epochs(raylaunch.State(entries), entries) == 24
    with pytest.raises(StateError, match="trains a parameter that is in no entry"):
        train_epochs(raylaunch.State(entries), entries, epilogue=backbone.requires_grad_)


def test_the_optimizer_may_be_in_another_state_of_the_same_loop():
    entries = new_entries()
    with raylaunch.State(entries) as first, raylaunch.State({"count": 0}) as second:
        for _ in zip(first.steps(6), second.steps(6), strict=True):
            update(entries)
    assert (first.step, second.step) == (6, 6)


# -- changes that a resume couldn't load -------------------------------------------------------------------------------


@pytest.mark.parametrize("knowledge", [None, "peek", "step"])
def test_a_switched_class_is_refused_at_the_switch_unless_the_set_up_knows_the_progress(tmp_path, knowledge):
    def run(total):
        model = new_entries()["model"]
        saved = raylaunch.State.peek(tmp_path) if knowledge == "peek" else None
        with raylaunch.State({"model": model}, path=tmp_path) as state:
            is_switched = saved is not None or (knowledge == "step" and state.step > 7)
            state["optimizer"] = (torch.optim.RMSprop if is_switched else torch.optim.Adam)(model.parameters())
            for step in state.steps(total):
                if step == 7:
                    state["optimizer"] = torch.optim.RMSprop(model.parameters())
                update(state)
        return state.step

    if knowledge:
        assert run(20) == 20
    else:
        with pytest.raises(StateError, match="create a RMSprop before the loop"):
            run(20)
        assert 8 <= raylaunch.State.checkpoints(tmp_path)[-1].step <= 10


CHANGES = {
    "layer": lambda entries: entries["model"].add_module("added", nn.Linear(1, 1)),
    "layer with only buffers": lambda entries: entries["model"].add_module("added", nn.BatchNorm1d(1, affine=False)),
    "group": lambda entries: entries["optimizer"].add_param_group({"params": entries["head"].parameters()}),
    "harmless layer": lambda entries: entries["model"].add_module("added", nn.Dropout()),
    "harmless buffer": lambda entries: setattr(entries["model"], "cache", torch.ones(1)),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_structure_above_the_inner_loop_is_refused_in_the_first_epoch(tmp_path, change):
    entries = new_entries() | {"head": nn.Linear(1, 1)}
    entries["model"].register_buffer("cache", None)
    state = raylaunch.State(entries, path=tmp_path)
    is_harmless = change.startswith("harmless")
    with contextlib.nullcontext() if is_harmless else pytest.raises(StateError, match="changed the structure"):
        train_epochs(state, entries, prologue=lambda: CHANGES[change](entries))
    assert [checkpoint.step for checkpoint in raylaunch.State.checkpoints(tmp_path)] == ([24] if is_harmless else [])


# -- mistakes that don't make the next step wrong ----------------------------------------------------------------------


def test_a_late_save_without_a_path_only_warns(caplog):
    with raylaunch.State({}) as state:
        for step in state.steps(20):
            if step % 10 == 9:
                state.save()
    assert (state.step, ["no path" in message for message in said(caplog)]) == (20, [True])


def test_a_later_epoch_may_skip_the_loader(tmp_path):
    def run(skipped_epochs, *, pause_in=None):
        with contextlib.suppress(raylaunch.PlannedExit), raylaunch.State({"seen": []}, path=tmp_path) as state:
            loader = state.loader(range(2), 1)
            for epoch in state.epochs(5):
                state["seen"].append(0 if epoch in skipped_epochs else len(list(loader)))
                if epoch == 1:
                    state.save()
                if epoch == pause_in:
                    state.pause()
            return state["seen"]

    with pytest.raises(StateError, match="epoch 0 hasn't iterated"):
        run([0])
    assert run([2, 4], pause_in=2) is None
    assert raylaunch.State.peek(tmp_path).step == 4
    assert run([2, 4]) == [2, 2, 0, 2, 0]
    assert run([]) == [2, 2, 0, 2, 0]


def test_a_resume_does_not_test_the_sampler_again(tmp_path):
    class Sampler:
        draws = 0
        varies = False

        def __iter__(self):
            self.draws += 1
            return iter([self.draws % 2] if self.varies else [0])

    def run(total, *, varies):
        Sampler.varies = varies
        with raylaunch.State({}, path=tmp_path) as state:
            loader = state.loader(range(2), 1, sampler=Sampler())
            return [len(list(loader)) for _ in state.epochs(total)]

    with pytest.raises(StateError, match="two orders"):
        run(1, varies=True)
    assert run(1, varies=False) == [1]
    assert run(2, varies=True) == [1]


def test_a_restart_does_not_repeat_the_checks_of_the_first_start(cluster):
    def run():
        entries = new_entries()
        with raylaunch.State(entries, per_rank={"count": 0}) as state:
            for _ in range(30):
                update(entries)
            state.save()
            return len(list(state.steps(2)))

    cluster.elastic = True
    assert "per_rank" in error_of(cluster.run("a", run))
    assert cluster.run("a", run) == [2]


@pytest.mark.parametrize("first_update", [0, 8])
def test_an_optimizer_that_proves_to_be_divided_late_fixes_the_size(cluster, tmp_path, first_update):
    def run():
        model = nn.ParameterList(torch.ones(2, 2) for _ in range(2))
        optimizer = DividedMomentum(model.parameters())
        entries = {"model": model, "optimizer": optimizer}
        with raylaunch.State(entries, path=tmp_path / "run", overhead="every_step") as state:
            for step in state.steps(12):
                if step >= first_update:
                    sum(weight.square().sum() for weight in model).backward()
                    optimizer.step()
                    optimizer.zero_grad()
        return state.step

    cluster.elastic = True
    if first_update == 0:
        assert "fixed size" in error_of(cluster.run("aa", run))
        return
    for _ in ("first start", "requeued job"):
        cluster.generation = 0
        for file in tmp_path.glob("store-*"):
            file.unlink()
        assert cluster.run("aa", run) == [12, 12]
        assert [event.action for event in cluster.events].count(StateAction.NEEDS_FIXED_SIZE) == 1
