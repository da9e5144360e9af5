"""The entries whose restoring depends on several ranks: sharded tensors, replicas, wrappers and `per_rank`."""

from __future__ import annotations

import copy
import importlib
import os

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

import raylaunch
from tests.helpers.trainings import AppState
from tests.unit.state.entries import whole
from tests.unit.state.observations import error_of, steps_in


def late_shards(path, total):
    """Train an FSDP2 model with a frozen base. Each step adds sharded tensors that a new process doesn't have."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 5).requires_grad_(False), nn.Linear(5, 2, bias=False))
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    weight = model[1].weight
    optimizer = torch.optim.SGD([weight], lr=0.1)
    average = {}
    state = raylaunch.State(
        {"model": model, "optimizer": optimizer, "average": average}, path=path, skip_frozen=["model"]
    )
    for step in state.steps(total):
        model(torch.full((2, 4), float(step))).sum().backward()
        optimizer.step()
        rows = weight.grad.square().sum(1)
        optimizer.state[weight]["rows"] = optimizer.state[weight].get("rows", 0) + rows
        optimizer.zero_grad()
        average.setdefault("weight", weight.detach().clone()).lerp_(weight.detach(), 0.1)
        if step == 1:
            state["best"] = copy.deepcopy(model.state_dict())
    assert isinstance(state["best"]["1.weight"], DTensor)
    return whole({"weight": weight, "rows": optimizer.state[weight], "average": average, "best": state["best"]})


@pytest.mark.nightly
@pytest.mark.parametrize("agents", [True, False], ids=["memory", "storage"])
def test_sharded_tensors_without_a_template_are_loaded_at_any_size(cluster, tmp_path, agents):
    path = None if agents else tmp_path / "run"
    expected = cluster.run("aa", late_shards, None, 4, agents=False)
    assert isinstance(expected[0], dict), expected
    cluster.run("aa", late_shards, path, 2, agents=agents)
    assert cluster.run("aa", late_shards, path, 4, agents=agents) == expected
    assert not [message for message in cluster.messages if "differ" in message]
    assert cluster.run("aab", late_shards, path, 4, agents=agents) == expected[:1] * 3


def test_a_sharded_tensor_is_loaded_although_the_state_has_no_mesh(cluster):
    def run(total):
        with raylaunch.State({}) as state:
            for _ in state.steps(total):
                mesh = init_device_mesh("cpu", (dist.get_world_size(),))
                state["late"] = distribute_tensor(torch.arange(6.0).view(2, 3), mesh, [Shard(1)])
        return state["late"].placements, whole(state["late"])

    expected = cluster.run("aa", run, 1)
    assert cluster.run("aaa", run, 1) == expected[:1] * 3


@pytest.mark.nightly
def test_tensor_parallelism_with_parameters_outside_of_the_plan_resumes_but_unequal_copies_are_refused(
    cluster, tmp_path
):
    def run(total, *, is_pipeline=False, path=None):
        from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

        mesh = init_device_mesh("cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("dp", "tp"))
        torch.manual_seed(mesh["tp"].get_local_rank() if is_pipeline else 0)
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 8), nn.Linear(8, 4))
        if not is_pipeline:
            parallelize_module(model, mesh["tp"], {"1": ColwiseParallel(), "2": RowwiseParallel()})
        fully_shard(model, mesh=mesh["dp"])
        optimizer = torch.optim.Adam(model.parameters(), foreach=False)
        with raylaunch.State({"model": model, "optimizer": optimizer}, path=path) as state:
            batches = state.loader(torch.arange(64.0).view(16, 4), 4, group=mesh["dp"].get_group()).endless()
            for step in state.steps(total):
                model(next(batches)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                if step == 0:
                    state["best"] = copy.deepcopy(model.state_dict())
        return whole({"last": model.state_dict(), "best": state["best"]})

    expected = cluster.run("aabb", run, 3, path=tmp_path / "run", agents=False)
    assert isinstance(expected[0], dict), expected
    cluster.run("aabb", run, 1)
    assert cluster.run("aabb", run, 3) == expected
    assert cluster.run("aa", run, 3, path=tmp_path / "run", agents=False) == expected[:2]
    assert "pipeline" in error_of(cluster.run("aa", run, 1, is_pipeline=True, agents=False))


def test_strides_are_kept_in_memory_and_between_nodes(cluster):
    def run(total):
        with raylaunch.State({}) as state:
            for _ in state.steps(total):
                state["late"] = torch.arange(24.0).view(1, 2, 3, 4).contiguous(memory_format=torch.channels_last)
        return state["late"].stride(), state["late"].tolist()

    expected = cluster.run("a", run, 1)
    assert cluster.run("ab", run, 1) == expected * 2


@pytest.mark.parametrize("agents", [True, False], ids=["snapshots", "checkpoints"])
def test_replicas_that_begin_to_differ_late_are_never_saved_as_a_mixture(cluster, tmp_path, agents):
    def local_sgd():
        counts = torch.zeros(5000, requires_grad=True)  # The ranks' values differ, but have the same sum.
        with raylaunch.State(
            {"counts": counts}, path=tmp_path / "run" if not agents else None, overhead="every_step"
        ) as state:
            for step in state.steps(10):
                counts.data[0 if step < 5 else dist.get_rank()] += 1

    assert "counts" in error_of(cluster.run("aa", local_sgd, agents=agents))
    assert steps_in(tmp_path / "run") == []


def test_the_best_weights_of_a_model_with_batch_norm_return_to_each_rank(cluster):
    def run(total):
        torch.manual_seed(dist.get_rank())
        model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.BatchNorm1d(2)))
        state = raylaunch.State({"model": model})
        for _ in state.steps(total):
            model(torch.randn(4, 2)).sum().backward()
            state["best"] = copy.deepcopy(model.state_dict())
            state["matrix"] = torch.ones(2, 2).triu().transpose(0, dist.get_rank())  # Only the strides differ.
        return whole(state["best"]), whole(state["matrix"])

    first, second = cluster.run("aa", run, 2)
    assert isinstance(first, tuple), first
    assert first[0] != second[0]
    assert cluster.run("aa", run, 2) == [first, second]
    assert cluster.run("a", run, 2) == [first]


@pytest.mark.nightly
@pytest.mark.parametrize("agents", [True, False], ids=["snapshots", "checkpoints"])
def test_best_weights_and_an_average_that_only_rank_0_keeps(cluster, tmp_path, agents):
    def run(total):
        model = nn.Linear(1, 1, bias=False)
        average = torch.optim.swa_utils.AveragedModel(model) if dist.get_rank() == 0 else None
        entries = {"model": model, "optimizer": torch.optim.SGD(model.parameters()), "average": average, "best": {}}
        with raylaunch.State(
            entries, path=None if agents else tmp_path / "run", overhead="every_step", ignore_warnings=["total"]
        ) as state:
            for step in state.steps(total):
                model.weight.data.fill_(step)
                if average is not None:
                    average.update_parameters(model)
                    if step == 1:
                        state["best"] = copy.deepcopy(model.state_dict())
        return whole(state["best"]), average and average.module.weight.item()

    best = {"weight": [[1]]}
    cluster.run("aa", run, 2, agents=agents)
    assert cluster.run("aa", run, 3, agents=agents) == [(best, 1), ({}, None)]
    assert cluster.run("aab", run, 5, agents=agents) == [(best, 2), (best, None), (best, None)]
    assert not [message for message in cluster.messages if "average" in message]


@pytest.mark.nightly
@pytest.mark.frameworks
def test_the_optimizer_of_deepspeed_is_refused(cluster):
    def run():
        os.environ["LOCAL_RANK"] = "0"
        importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None  # This saves a compilation.
        model = nn.Linear(4, 4)
        config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 2, "reduce_bucket_size": 1000}}
        engine, optimizer, _, _ = importlib.import_module("deepspeed").initialize(
            model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config
        )
        for entries, per_rank in (({"model": engine}, {}), ({"model": model}, {"optimizer": optimizer})):
            with pytest.raises(raylaunch.StateError, match="save_checkpoint"):
                raylaunch.State(entries, per_rank=per_rank)
        return True

    assert cluster.run("a", run, agents=False) == [True]


def test_a_model_continues_with_and_without_ddp(cluster, tmp_path):
    def run(total):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        wrapped = nn.parallel.DistributedDataParallel(model) if dist.get_world_size() > 1 else model
        for _ in raylaunch.State({"model": nn.ModuleDict({"inner": wrapped})}, path=tmp_path / "run").steps(total):
            model.weight.data += 1
        return model.weight.item()

    assert cluster.run("aa", run, 2, agents=False) == [2, 2]
    assert cluster.run("a", run, 3, agents=False) == [3]


@pytest.mark.nightly
def test_a_zero_optimizer_is_refused_until_it_is_in_per_rank(cluster):
    def run(total, place="per_rank"):
        from torch.distributed.optim import ZeroRedundancyOptimizer

        torch.manual_seed(0)
        model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)))
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        arguments = {"entries": {"model": model, "scheduler": scheduler}, "per_rank": {}}
        arguments[place]["optimizer"] = optimizer
        for _ in raylaunch.State(**arguments).steps(total):
            model(torch.randn(2, 4)).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        return whole(model.state_dict())

    assert "per_rank" in error_of(cluster.run("aa", run, 1, "entries", agents=False))
    expected = cluster.run("aa", run, 5, agents=False)
    assert isinstance(expected[0], dict), expected
    cluster.run("aa", run, 2)
    assert cluster.run("aa", run, 5) == expected


def test_a_run_that_can_outgrow_its_global_batch_is_refused_only_at_its_start(cluster):
    def run(size):
        with raylaunch.State({}) as state:
            batches = state.loader(range(40), global_batch_size=size).endless()
            return [len(next(batches)) for _ in state.steps(1)]

    cluster.elastic = True
    assert "can grow to 8 ranks" in error_of(cluster.run("a", run, 7))
    assert cluster.run("a", run, 7) == [[7]]  # This is the run's second generation.


def test_per_rank_in_an_elastic_run_is_announced_at_the_start_and_reset_at_a_resize(cluster):
    def run(total, ignored=("resize", "total")):
        with raylaunch.State({"shared": 0}, per_rank={"own": 0}, ignore_warnings=ignored) as state:
            for _ in state.steps(total):
                state["shared"] += 1
                state["own"] += 1
        return state["shared"], state["own"]

    cluster.elastic = True
    assert 'ignore_warnings=["resize"]' in error_of(cluster.run("a", run, 2, ()))
    for ranks, total, expected in (("a", 2, (2, 2)), ("aa", 3, (3, 1))):
        assert set(cluster.run(ranks, run, total)) == {expected}
    assert any("per_rank" in message for message in cluster.messages)


def test_training_in_per_rank_is_never_reset_by_a_resize(cluster, tmp_path):
    path = tmp_path / "run"

    def run(kind, total):
        expert = nn.Linear(1, 1).requires_grad_(kind != "unfrozen later")
        entries = {}
        per_rank = {"own": expert}
        if kind == "tensor":
            per_rank = {"own": [torch.zeros(1, requires_grad=dist.get_rank() == 1)]}
        elif kind == "wrapper":
            per_rank = {"own": AppState(expert)}
        elif kind == "optimizer":
            entries = {"model": expert}
            per_rank = {"own": torch.optim.Adam(expert.parameters())}
        with raylaunch.State(entries, per_rank=per_rank, path=path, keep=1, ignore_warnings=["resize"]) as state:
            for _ in state.steps(total):
                expert.requires_grad_(True)
        return state.step

    cluster.elastic = True
    for kind in ("module", "tensor", "wrapper", "optimizer"):
        assert "fixed size" in error_of(cluster.run("aa", run, kind, 1))
    assert not path.exists()

    assert cluster.run("aa", run, "unfrozen later", 1) == [1, 1]
    checkpoints = list(path.iterdir())
    assert "2 ranks" in error_of(cluster.run("a", run, "unfrozen later", 2))
    cluster.elastic = False
    assert "2 ranks" in error_of(cluster.run("b", run, "module", 2))
    assert list(path.iterdir()) == checkpoints
