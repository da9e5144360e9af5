"""Code between the State and its loop takes effect only once, although a resume runs that code again."""

import contextlib
import copy
import os
import signal
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import raylaunch
from raylaunch._internal.core.protocol.commands import Notify
from raylaunch._internal.core.protocol.control_page import write_notice
from raylaunch.state._entries import restore
from raylaunch.state._loop.replay import entries as replayed_entries
from raylaunch.state._run import run_link
from tests.helpers.forked_ranks import become_a_rank
from tests.helpers.tiers import mostly_nightly
from tests.unit.state.observations import said


def become_a_new_process():
    run_link._totals_by_path.clear()


def network(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3), nn.Linear(3, 1))


def take_step(model, optimizer):
    optimizer.zero_grad()
    model(torch.arange(12.0).view(4, 3).sin()).square().mean().backward()
    optimizer.step()


def train(path, set_up=lambda job: None, *, total=4, pause_at=None, in_epochs=False, is_next_stage=False, **options):
    if not is_next_stage:
        become_a_new_process()
    model = network(seed=0)
    job = SimpleNamespace(model=model, average=copy.deepcopy(model), scheduler=None)
    job.optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
    entries = {"model": model, "average": job.average, "optimizer": job.optimizer}
    entries |= {"count": 0, "losses": [], "noise": np.random.default_rng(0)}
    with raylaunch.State(entries, path=path, **options) as state:
        job.state = state
        loader = state.loader(range(total), 1) if in_epochs else None
        set_up(job)
        for _ in state.epochs(1) if in_epochs else [None]:
            for step in (index for index, _ in loader) if in_epochs else state.steps(total):
                take_step(model, job.optimizer)
                job.average[0].weight.data.lerp_(model[0].weight.data, 0.5)
                state["count"] += 1
                state["losses"].append(state["noise"].random())
                if job.scheduler is not None:
                    job.scheduler.step()
                if step == pause_at:
                    state.pause()
    rate = float(job.optimizer.param_groups[0]["lr"])
    values = {name: state[name] for name in ("count", "losses")}
    return {"model": model.state_dict(), "average": job.average.state_dict(), "rate": rate, **values}


def pause(path, set_up=lambda job: None, **options):
    with pytest.raises(raylaunch.PlannedExit):
        train(path, set_up, **{"pause_at": 1, **options})


def assert_equal(result, expected):
    torch.testing.assert_close(result, expected, rtol=0, atol=0)


def assert_resumes_exactly(tmp_path, set_up, **options):
    expected = train(tmp_path / "undisturbed", set_up, **options)
    pause(tmp_path / "paused", set_up, **options)
    assert_equal(train(tmp_path / "paused", set_up, **options), expected)
    assert_equal(train(tmp_path / "paused", set_up, **options), expected)  # The finished program runs again.


def reports(caplog):
    return [message for message in said(caplog) if "between the State and its loop" in message]


def in_turn(*functions):
    def set_up(job):
        for function in functions:
            function(job)

    set_up.__name__ = "-".join(function.__name__ for function in functions)
    return set_up


def load(job):
    job.model.load_state_dict(network(seed=1).state_dict())


def save(job):
    job.state.save()


def print_the_step(job):
    print(f"beginning at step {job.state.step}")


def initialize_through_data(job):
    job.model[0].weight.data.normal_()


def synchronize_the_average(job):
    job.average.load_state_dict(job.model.state_dict())


def warm_up(job):
    take_step(job.model, job.optimizer)


def find_a_rate(job):
    weights, moments = copy.deepcopy((job.model.state_dict(), job.optimizer.state_dict()))
    warm_up(job)
    rate = job.model[3].bias.abs().item() / 100
    job.model.load_state_dict(weights)
    job.optimizer.load_state_dict(moments)
    job.optimizer.param_groups[0]["lr"] = rate


def reset_plain_entries(job):
    job.state["count"] = 0
    job.state["losses"].clear()
    job.state["noise"].random()


def tie(job):
    job.model[2].weight = job.model[0].weight


def add_a_scheduler(job):
    job.scheduler = job.state["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(job.optimizer, gamma=0.5)


def lower_the_rate(job):
    job.optimizer.param_groups[0]["lr"] = 2**-12


def load_at_step_0(job):
    if job.state.step == 0:
        load(job)


def evaluate(job):
    job.model.eval()(torch.ones(2, 3))
    job.model.train()


def freeze_a_layer(job):
    job.model[0].requires_grad_(False)


@pytest.mark.parametrize(
    "set_up",
    mostly_nightly(
        [in_turn(add_a_scheduler, save), load_at_step_0, evaluate, freeze_a_layer, add_a_scheduler, save], first_tier=2
    ),
)
@pytest.mark.slow
def test_a_set_up_that_changes_no_restored_value_gets_no_message(tmp_path, caplog, set_up):
    assert_resumes_exactly(tmp_path, set_up)
    assert reports(caplog) == []


@pytest.mark.parametrize("in_epochs", [False, pytest.param(True, marks=pytest.mark.nightly)])
@pytest.mark.parametrize(
    "set_up",
    mostly_nightly(
        [
            in_turn(print_the_step, load, synchronize_the_average),
            in_turn(find_a_rate, reset_plain_entries),
            in_turn(load, save),
            in_turn(add_a_scheduler, warm_up, save, load),
            initialize_through_data,
            synchronize_the_average,
            warm_up,
            in_turn(load, add_a_scheduler),
            in_turn(warm_up, add_a_scheduler),
            in_turn(add_a_scheduler, lower_the_rate),
            in_turn(save, load),
            in_turn(print_the_step, warm_up, synchronize_the_average, save, save),
        ],
        first_tier=4,
    ),
)
@pytest.mark.slow
def test_a_change_takes_effect_once(tmp_path, caplog, set_up, in_epochs):
    assert_resumes_exactly(tmp_path, set_up, in_epochs=in_epochs)
    assert reports(caplog)


@pytest.mark.parametrize("change", [nn.Module.double, lambda model: tie(SimpleNamespace(model=model))])
def test_the_set_up_may_cast_and_tie_parameters(tmp_path, change):
    for total in (1, 2):
        become_a_new_process()
        model = network(seed=0)
        with raylaunch.State({"model": model}, path=tmp_path) as state:
            change(model)
            nn.init.zeros_(model[0].weight)
            for _ in state.steps(total):
                model[0].weight.data += 1
    assert model[0].weight.unique().tolist() == [2]


@pytest.mark.parametrize("draws", [False, True])
def test_a_generator_of_torch_counts_as_changed_only_after_a_draw(tmp_path, caplog, draws):
    numbers = []
    for total in (1, 2):
        become_a_new_process()
        generator = torch.Generator().manual_seed(0)
        with raylaunch.State({"generator": generator}, path=tmp_path) as state:
            ballast = [torch.ones(1) for _ in range(1000)]  # The next tensors get other addresses.
            if draws and total == 2:
                torch.rand(len(ballast), generator=generator)
            numbers += [torch.rand((), generator=generator).item() for _ in state.steps(total)]
    assert numbers == torch.rand(2, generator=generator.manual_seed(0)).tolist()
    assert len(reports(caplog)) == draws


def test_a_late_entry_begins_from_its_saved_value(tmp_path):
    for _ in range(2):
        become_a_new_process()
        with raylaunch.State({}, path=tmp_path) as state:
            state["model"] = network(seed=0)
            state["history"] = history = []
            nn.init.ones_(state["model"][0].weight)
            history.append("set-up")
            for _ in state.steps(1):
                nn.init.zeros_(state["model"][0].weight)
                history.append("step")
    assert not state["model"][0].weight.any()
    assert history == ["set-up", "step"]


@pytest.mark.parametrize("before", [print_the_step, add_a_scheduler, save])
@pytest.mark.slow
def test_a_rate_that_is_lowered_by_hand_needs_a_save(tmp_path, caplog, before):
    for name in ("unsaved", "saved"):
        pause(tmp_path / name, before)
    decay = 0.25 if before is add_a_scheduler else 1

    assert train(tmp_path / "unsaved", in_turn(before, lower_the_rate))["rate"] == 0.01 * decay**2
    (message,) = reports(caplog)
    assert "'optimizer'" in message
    assert "state.save()" in message
    assert train(tmp_path / "saved", in_turn(before, lower_the_rate, save, load))["rate"] == 2**-12 * decay


def test_the_program_s_hyperparameters_outlast_a_warm_up(tmp_path):
    def add_another_scheduler(job):
        job.scheduler = job.state["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(job.optimizer, gamma=0.25)

    pause(tmp_path, add_a_scheduler)
    result = train(tmp_path, in_turn(warm_up, add_another_scheduler), hyperparameter_policy="program")
    assert result["rate"] == 0.01 * 0.25**4


def test_weights_that_a_later_job_saves_are_kept_once(tmp_path):
    def replace_weights(path, *later_set_ups):
        pause(path)
        pause(path, in_turn(load, save), pause_at=2)
        return train(path, *later_set_ups)

    result = replace_weights(tmp_path / "repeated", in_turn(load, save))
    assert_equal(result, replace_weights(tmp_path / "once"))
    assert result["model"]["1.num_batches_tracked"] == 2


def test_a_program_can_declare_that_it_saves_other_weights_only_once(tmp_path, caplog):
    pause(tmp_path, save)
    pause(tmp_path, in_turn(load, save), pause_at=2)
    assert 'ignore_warnings=["initial_weights"]' in reports(caplog)[0]
    result = train(tmp_path, in_turn(load, save), ignore_warnings=["initial_weights"])
    assert result["model"]["1.num_batches_tracked"] == 1


def test_a_pause_above_the_loop_keeps_no_change(tmp_path):
    pause(tmp_path / "paused", load)
    pause(tmp_path / "paused", in_turn(load, lambda job: job.state.pause()))
    assert_equal(train(tmp_path / "paused", load), train(tmp_path / "undisturbed", load))


@pytest.mark.parametrize("last", [load, in_turn(load, save)])
def test_an_earlier_job_that_deletes_the_loaded_checkpoint_is_named(tmp_path, last):
    first = in_turn(load, save)

    def let_the_earlier_job_save(job):
        pause(tmp_path / "run", first, pause_at=2, keep=1)

    pause(tmp_path / "run", first, keep=1)
    with pytest.raises(raylaunch.CheckpointError, match=r"has been deleted since it was loaded.*An earlier job"):
        train(tmp_path / "run", in_turn(let_the_earlier_job_save, last))
    assert_equal(train(tmp_path / "run", first), train(tmp_path / "undisturbed", first))


def test_changed_weights_are_read_from_s3_again(tmp_path, bucket, monkeypatch):
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    pause(bucket.path, load)
    assert_equal(train(bucket.path, load), train(tmp_path, load))


def test_an_average_may_be_swapped_in_above_a_loop_that_only_loads(tmp_path):
    trained = train(tmp_path)
    swapped = train(tmp_path, lambda job: job.model.load_state_dict(job.average.state_dict()), total=0)
    assert_equal(swapped["model"], trained["average"])
    assert_equal(train(tmp_path), trained)


def test_the_next_stage_on_a_path_keeps_its_changes(tmp_path):
    def train_stages(path, pause_at=None):
        train(path, total=2)
        return train(path, in_turn(load, lower_the_rate), total=5, pause_at=pause_at, is_next_stage=True)

    expected = train_stages(tmp_path / "undisturbed")
    assert (expected["model"]["1.num_batches_tracked"], expected["rate"]) == (3, 2**-12)
    with contextlib.suppress(raylaunch.PlannedExit):
        train_stages(tmp_path / "paused", pause_at=3)
    assert_equal(train_stages(tmp_path / "paused"), expected)


def test_a_program_without_a_loop_may_convert_weights(tmp_path):
    for seed in (1, 2):
        model = network(seed=0)
        with raylaunch.State({"model": model}, path=tmp_path) as state:
            model.load_state_dict(network(seed).state_dict())
            state.save()
    raylaunch.State.load(tmp_path, {"model": model})
    assert_equal(model.state_dict(), network(seed=2).state_dict())


def test_a_resume_reads_its_tensors_once_more_and_a_first_start_never(tmp_path, monkeypatch):
    """On a GPU, each checksum makes the host wait."""
    keys = []

    def checksum_all(tensors):
        keys.extend(tensors)
        return restore.checksum_all(tensors)

    monkeypatch.setattr(replayed_entries, "checksum_all", checksum_all)
    pause(tmp_path, add_a_scheduler)
    assert keys == []
    train(tmp_path, add_a_scheduler)
    assert len(keys) == len(set(keys)) > 0


def wrap_below_the_state():
    model = network(seed=dist.get_rank())
    with raylaunch.State({"model": model}) as state:
        DistributedDataParallel(model)
        return list(state.steps(1))


def test_ddp_may_copy_the_weights_of_rank_0(cluster):
    assert cluster.run("ab", wrap_below_the_state) == [[0], [0]]


def overwrite_shards(path, saves, is_killed):
    model = fully_shard(network(seed=0))
    own = torch.zeros(2)
    with raylaunch.State({"model": model, "own": own}, path=path, overhead="every_step") as state:
        if saves:  # The second snapshot could take over the memory of the loaded snapshot.
            state.save()
            state.save()
        nn.init.zeros_(model[0].weight)
        if dist.get_rank() == 0:
            own.zero_()
            state["log"] = log = []
            log.append("set-up")
        for step in state.steps(6):
            if is_killed and step == 4:
                state._loop._saver.wait_briefly()
                os.kill(os.getpid(), signal.SIGKILL)
            model[0].weight.data += 1
            own += 1
    assert dist.get_rank() > 0 or log == ["set-up"]
    return state._loop.status.resumed_step > 0, model[0].weight.full_tensor().mean().item(), own.tolist()


@pytest.mark.parametrize(
    ("nodes", "saves"),
    [("ab", True), *(pytest.param(nodes, False, marks=pytest.mark.nightly) for nodes in ("a", "ab"))],
)
def test_overwritten_shards_are_read_from_the_snapshot_again(cluster, tmp_path, nodes, saves):
    cluster.run("ab", overwrite_shards, tmp_path / "run", saves, True)
    results = cluster.run(nodes, overwrite_shards, tmp_path / "run", saves, False)
    assert results == [(True, 6.0, [6.0, 6.0])] * len(nodes)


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


def scale_and_save(path, is_killed):
    become_a_rank()
    weights = torch.ones(1)
    with raylaunch.State({"weights": weights}, path=path) as state:
        weights *= 0.5
        state.save()
        for _ in state.steps(3):
            if is_killed:
                os.kill(os.getpid(), signal.SIGKILL)
            weights += 1
    return weights.item()


def test_a_saved_change_takes_effect_once_if_the_nodes_are_lost_in_the_first_step(cluster, tmp_path):
    cluster.run("ab", scale_and_save, tmp_path / "run", True)
    cluster.lose("ab")
    assert cluster.run("cd", scale_and_save, tmp_path / "run", False) == [3.5] * 2


def halve_the_rate_in_each_stage(path, totals, kill_at=None):
    for total in totals:
        with raylaunch.State({"rate": 1.0}, path=path, overhead="every_step") as state:
            state["rate"] *= 0.5
            state.save()
            for step in state.steps(total):
                if step == kill_at:
                    state._loop._saver.wait_briefly()
                    os.kill(os.getpid(), signal.SIGKILL)
    return state["rate"]


@pytest.mark.parametrize(("totals", "kill_at"), [([4], 2), ([4, 8], 2), ([4, 8], 6)], ids=str)
def test_a_restart_does_not_lower_a_saved_rate_again(cluster, tmp_path, totals, kill_at):
    cluster.run("ab", halve_the_rate_in_each_stage, tmp_path / "run", totals, kill_at)
    assert cluster.run("ab", halve_the_rate_in_each_stage, tmp_path / "run", totals) == [0.5 ** len(totals)] * 2
