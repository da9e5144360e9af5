"""Code between the State and its loop must not overwrite the weights, because a resume runs that code again."""

import contextlib
import copy
import os
import signal

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import raylaunch
from raylaunch import StateError
from raylaunch._internal.core.protocol.commands import Notify
from raylaunch._internal.core.protocol.control_page import write_notice
from raylaunch.state._run import run_link
from tests.helpers.forked_ranks import become_a_rank
from tests.unit.state.observations import error_of

REFUSAL = r"model\.\d\.(weight|bias) has changed between the creation of the State and its loop"


def become_a_new_process():
    run_link._totals_by_path.clear()


def network(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3), nn.Linear(3, 1))


def take_step(model, optimizer):
    optimizer.zero_grad()
    model(torch.arange(12).view(4, 3).to(model[0].weight.dtype)).square().mean().backward()
    optimizer.step()


def train(path, set_up, *, above=lambda model: None, pause_at=None, is_later_stage=False, **options):
    if not is_later_stage:
        become_a_new_process()
    model = network(seed=0)
    above(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with raylaunch.State({"model": model, "optimizer": optimizer, "is_loaded": False}, path=path, **options) as state:
        set_up(state, model)
        for step in state.steps(4):
            take_step(model, optimizer)
            if step == pause_at:
                state.pause()
    return model.state_dict()


def assert_resumes_exactly(tmp_path, set_up, **options):
    expected = train(tmp_path / "undisturbed", set_up, **options)
    with contextlib.suppress(raylaunch.PlannedExit):
        train(tmp_path / "paused", set_up, pause_at=1, **options)
    assert [checkpoint.step for checkpoint in raylaunch.State.checkpoints(tmp_path / "paused")] == [2]
    torch.testing.assert_close(train(tmp_path / "paused", set_up, **options), expected, rtol=0, atol=0)


def load(model):
    model.load_state_dict(network(seed=1).state_dict())


def load_always(state, model):
    load(model)


def load_and_print_the_step(state, model):
    load(state["model"])
    print(f"beginning at step {state.step}")


def reset_the_head(state, model):
    model[3].reset_parameters()


def initialize_through_data(state, model):
    model[0].weight.data.normal_()


def warm_up(state, model):
    take_step(model, torch.optim.SGD(model.parameters(), lr=0.01))


@pytest.mark.parametrize(
    "set_up", [load_always, load_and_print_the_step, reset_the_head, initialize_through_data, warm_up]
)
def test_overwriting_is_refused_at_each_start(tmp_path, set_up):
    for _ in range(2):
        with pytest.raises(StateError, match=REFUSAL):
            train(tmp_path, set_up)


def test_a_late_entry_is_checked_too(tmp_path):
    become_a_new_process()
    with raylaunch.State({}, path=tmp_path) as state:
        state["model"] = network(seed=0)
        load(state["model"])
        with pytest.raises(StateError, match=REFUSAL):
            next(state.steps(1))


def test_the_advice_works(tmp_path):
    assert_resumes_exactly(tmp_path, lambda state, model: None, above=load)


def load_unless_trained(state, model):
    if model[1].num_batches_tracked == 0:
        load(model)


def test_a_later_stage_with_its_own_condition_is_not_refused(tmp_path):
    expected = train(tmp_path / "first", load_at_step_0)
    torch.testing.assert_close(train(tmp_path / "second", load_unless_trained, is_later_stage=True), expected)


def test_a_program_with_its_own_condition_can_accept_the_change(tmp_path):
    with pytest.raises(StateError, match=r'ignore_warnings=\["initial_weights"\]'):
        train(tmp_path / "refused", load_unless_trained)
    assert_resumes_exactly(tmp_path, load_unless_trained, ignore_warnings=["initial_weights"])


def load_at_step_0(state, model):
    if state.step == 0:
        load(model)


def load_once_by_an_entry(state, model):
    if not state["is_loaded"]:
        load(model)
        state["is_loaded"] = True


def search_for_a_rate(state, model):
    weights = copy.deepcopy(model.state_dict())
    warm_up(state, model)
    model.load_state_dict(weights)


def evaluate(state, model):
    model.eval()(torch.ones(2, 3))
    model.train()


def load_and_freeze_a_layer(state, model):
    model[0].load_state_dict(network(seed=1)[0].state_dict())
    model[0].requires_grad_(False)


@pytest.mark.parametrize(
    "set_up", [load_at_step_0, load_once_by_an_entry, search_for_a_rate, evaluate, load_and_freeze_a_layer]
)
def test_a_set_up_that_keeps_the_restored_weights_is_accepted(tmp_path, set_up):
    assert_resumes_exactly(tmp_path, set_up)


def test_a_cast_is_accepted(tmp_path):
    assert train(tmp_path, lambda state, model: model.double())["0.weight"].dtype is torch.float64


def test_a_program_without_a_loop_may_convert_weights(tmp_path):
    model = network(seed=0)
    with raylaunch.State({"model": model}, path=tmp_path) as state:
        load(model)
        assert state.step == 0
        state.save()
    converted = network(seed=2)
    raylaunch.State.load(tmp_path, {"model": converted})
    torch.testing.assert_close(converted.state_dict(), model.state_dict())


def wrap_below_the_state():
    model = network(seed=dist.get_rank())
    with raylaunch.State({"model": model}) as state:
        DistributedDataParallel(model)
        return list(state.steps(1))


def overwrite_shards():
    model = fully_shard(network(seed=0))
    with raylaunch.State({"model": model}) as state:
        nn.init.zeros_(model[0].weight)
        return list(state.steps(1))


def test_ddp_may_copy_the_weights_of_rank_0(cluster):
    assert cluster.run("ab", wrap_below_the_state) == [[0], [0]]


def test_overwritten_shards_are_refused(cluster):
    assert "model.0.weight has changed" in error_of(cluster.run("ab", overwrite_shards))


def scale_once(path, interruption=None):
    become_a_rank()
    model = network(seed=0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with raylaunch.State({"model": model, "optimizer": optimizer}, path=path, save_interval_seconds=0) as state:
        if state.step == 0:
            model[3].weight.data *= 0.5
        if interruption == "stop":
            notice = Notify(workers=(), generation=1, number=1, reason="", leaves=True, stops_run=True)
            write_notice(raylaunch.get_context()._control_page, notice)
        for _ in state.steps(3):
            if interruption == "kill":
                state._loop._saver.wait_briefly()
                os.kill(os.getpid(), signal.SIGKILL)
            take_step(model, optimizer)
    return model[3].weight.tolist()


@pytest.mark.parametrize("interruption", ["kill", "stop"])
def test_code_for_step_0_takes_effect_once_if_the_first_step_never_ends(cluster, tmp_path, interruption):
    for result in cluster.run("ab", scale_once, tmp_path / "run", interruption):
        assert result is None or isinstance(result, raylaunch.PlannedExit)
    resumed = cluster.run("ab", scale_once, tmp_path / "run")
    assert resumed == cluster.run("ab", scale_once, tmp_path / "undisturbed")
