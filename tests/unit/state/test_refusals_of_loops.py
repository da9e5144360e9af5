"""A loop with a mistake gives the right result or a refusal, and a caught exception doesn't complete it."""

import contextlib

import numpy as np
import pytest
import torch

import raylaunch
from raylaunch import StateError


def progress_bar(iterable):
    with contextlib.nullcontext():
        for item in iterable:  # noqa: UP028
            yield item


def interrupt(step):
    if step == 5:
        raise KeyboardInterrupt


def in_a_call(steps):
    for step in steps:
        interrupt(step)


def in_a_progress_bar(steps):
    for step in progress_bar(steps):
        with contextlib.nullcontext():
            interrupt(step)


def with_a_finally_clause(steps):
    for step in steps:
        try:
            interrupt(step)
        finally:
            step += 1


def in_the_data(steps):
    for _ in zip(steps, map(interrupt, range(9)), strict=False):
        pass


def in_a_generator(steps):
    def losses():
        for step in steps:
            yield interrupt(step)

    list(losses())


@pytest.mark.parametrize("loop", [in_a_call, in_a_progress_bar, with_a_finally_clause, in_the_data, in_a_generator])
def test_a_caught_exception_saves_no_half_step_and_leaves_the_loop_incomplete(tmp_path, loop):
    with raylaunch.State({}, path=tmp_path) as state, contextlib.suppress(KeyboardInterrupt):
        loop(state.steps(9))
    with raylaunch.State({}, path=tmp_path) as state:
        assert list(state.steps(9)) == list(range(9))


@pytest.mark.parametrize(
    "loop",
    [
        lambda steps: [interrupt(step) for step in steps],
        lambda steps: {step: interrupt(step) for step in progress_bar(steps)},
        lambda steps: any(interrupt(step) for step in steps),
    ],
)
def test_a_new_run_does_not_skip_a_comprehension_that_an_exception_has_left(tmp_path, loop):
    with raylaunch.State({}, path=tmp_path) as state, contextlib.suppress(KeyboardInterrupt):
        loop(state.steps(9))
    try:
        with raylaunch.State({}, path=tmp_path) as state:
            outcome = str(list(state.steps(9)))
    except StateError as error:  # Before Python 3.12, each comprehension has its own frame, which hides the exception.
        outcome = str(error)
    assert outcome == str(list(range(9))) or "larger total than 9" in outcome


def test_a_resumed_program_may_skip_the_finished_loop_and_go_on_updating(tmp_path):
    def run():
        weight = torch.nn.Parameter(torch.zeros(()))
        weight.grad = torch.ones(())
        optimizer = torch.optim.SGD([weight], lr=1.0)
        with raylaunch.State({"weight": weight, "optimizer": optimizer}, path=tmp_path) as state:
            if state.step < 2:
                for _ in state.steps(2):
                    optimizer.step()
            for _ in range(30):
                optimizer.step()
        return weight.item()

    assert run() == -32
    assert run() == -32


def test_a_break_after_a_handled_exception_completes_the_loop(tmp_path):
    errors = []
    with raylaunch.State({}, path=tmp_path) as state:
        for step in progress_bar(state.steps(9)):
            try:
                interrupt(step)
            except KeyboardInterrupt as error:
                errors.append(error)
            if step == 6:
                break
    with raylaunch.State({}, path=tmp_path) as state:
        assert list(state.steps(9)) == []


def test_a_new_run_does_not_skip_a_loop_whose_end_was_not_seen(tmp_path):
    with raylaunch.State({}, path=tmp_path) as state:
        steps = state.steps(3)
        assert [next(steps), next(steps)] == [0, 1]
    with pytest.raises(StateError, match="larger total than 3"), raylaunch.State({}, path=tmp_path) as state:
        list(state.steps(3))
    for total, ignored, expected in [(3, ["break"], []), (4, [], [1, 2, 3]), (4, [], [])]:
        with raylaunch.State({}, path=tmp_path, ignore_warnings=ignored) as state:
            assert list(state.steps(total)) == expected


def test_a_resume_undoes_the_repeated_changes_above_the_inner_loop(tmp_path):
    def run(path, pause_at=None):
        weight = torch.nn.Parameter(torch.zeros(()))
        optimizer = torch.optim.SGD([weight], lr=1.0)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        entries = {"weight": weight, "optimizer": optimizer, "scheduler": scheduler, "epochs": []}
        with raylaunch.State({**entries, "rates": [], "count": 0, "sum": torch.zeros(())}, path=path) as state:
            loader = state.loader(range(4), 1)
            for epoch in state.epochs(2):
                if epoch:
                    scheduler.step()
                state["epochs"].append(epoch)
                state["rates"] = rates = []
                state["count"] = 0
                state["sum"].zero_()
                for _ in loader:
                    weight.grad = torch.ones(())
                    optimizer.step()
                    rates.append(optimizer.param_groups[0]["lr"])
                    state["count"] += 1
                    state["sum"] += 1
                    if state.step == pause_at:
                        state.pause()
        return weight.item(), scheduler.last_epoch, state["epochs"], state["rates"], state["count"], state["sum"].item()

    with pytest.raises(raylaunch.PlannedExit):
        run(tmp_path, pause_at=5)
    assert run(tmp_path) == (-6.0, 1, [0, 1], [0.5] * 4, 4, 4.0)


@pytest.mark.parametrize("zeros", [torch.zeros, np.zeros])
def test_a_resume_undoes_the_reset_of_a_large_table(tmp_path, zeros):
    def run(pause_at=None):
        table = zeros((1000, 1000))
        with raylaunch.State({"table": table}, path=tmp_path) as state:
            loader = state.loader(range(4), 1)
            for _ in state.epochs(1):
                table[:] = 0
                for _ in loader:
                    table += 1
                    if state.step == pause_at:
                        state.pause()
        return float(table.mean())

    with pytest.raises(raylaunch.PlannedExit):
        run(pause_at=1)
    assert run() == 4


def test_a_resume_undoes_the_reset_of_a_metric_and_of_an_array(tmp_path):
    def run(pause_at=None):
        metric = torch.nn.Module()
        metric.register_buffer("total", torch.zeros(()))
        counts = np.zeros(2)
        with raylaunch.State({"metric": metric, "counts": counts, "log": {}}, path=tmp_path) as state:
            loader = state.loader(range(4), 1)
            for _ in state.epochs(1):
                metric.total.zero_()
                counts.fill(0)
                state["log"][f"epoch {len(state['log'])}"] = 0
                for _ in loader:
                    metric.total += 1
                    counts += 1
                    if state.step == pause_at:
                        state.pause()
        return metric.total.item(), counts.tolist(), state["log"]

    with pytest.raises(raylaunch.PlannedExit):
        run(pause_at=1)
    assert run() == (4, [4, 4], {"epoch 0": 0})


def test_gradients_that_are_accumulated_across_steps_are_refused():
    def run(**options):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with raylaunch.State({"model": model, "optimizer": optimizer}, **options) as state:
            for step in state.steps(8):
                model(torch.ones(1)).backward()
                if step % 2:
                    optimizer.step()
                    optimizer.zero_grad()
        return state.step

    with pytest.raises(StateError, match="gradients of an earlier step"):
        run()
    assert run(ignore_warnings=["gradients"]) == 8


def train_with_scaler(*, steps_per_update, overflows, zeroes_first):
    """Like a GAN, the program trains two models, and the second loss also leaves gradients in the first model."""
    models = torch.nn.ModuleList([torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)])
    optimizers = [torch.optim.SGD(model.parameters()) for model in models]
    scaler = torch.amp.GradScaler("cpu")
    with raylaunch.State({"models": models, "optimizers": optimizers, "scaler": scaler}) as state:
        for step in state.steps(30):
            factor = torch.inf if step < overflows * steps_per_update else 1
            has_update = (step + 1) % steps_per_update == 0
            for index in (1, 0):
                if zeroes_first and step % steps_per_update == 0:
                    optimizers[index].zero_grad()
                scaler.scale(models[0](models[1](torch.ones(1))) * factor).backward()
                if has_update:
                    scaler.step(optimizers[index])
            if has_update:
                scaler.update()
                if not zeroes_first:
                    models.zero_grad()
    return state.step


@pytest.mark.parametrize("zeroes_first", [False, True])
@pytest.mark.parametrize("overflows", [0, 6])
def test_only_accumulation_is_refused_beside_a_scaler(caplog, overflows, zeroes_first):
    assert train_with_scaler(steps_per_update=1, overflows=overflows, zeroes_first=zeroes_first) == 30
    assert "gradients" not in caplog.text
    with pytest.raises(StateError, match="gradients of an earlier step"):
        train_with_scaler(steps_per_update=2, overflows=overflows, zeroes_first=zeroes_first)


def test_save_without_a_path_is_refused():
    with pytest.raises(StateError, match="no path"), raylaunch.State({}) as state:
        state.save()
    with raylaunch.State({}, ignore_warnings=["save"]) as state:
        state.save()


def test_a_late_mistake_of_one_rank_is_saved_and_refused_on_all_ranks(cluster, tmp_path):
    def program():
        with pytest.raises(StateError, match="gradients"), raylaunch.State({}, path=tmp_path) as state:  # noqa: PT012
            for step in state.steps(99):
                if step == 9 and torch.distributed.get_rank() == 1:
                    state._messages.refuse_mistake("gradients", "a mistake", harmless_if="it is none")
        return raylaunch.State.peek(tmp_path).step

    assert cluster.run("aa", program, agents=False) == [11, 11]
